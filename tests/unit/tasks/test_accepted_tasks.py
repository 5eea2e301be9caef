"""Which errors a request for an accepted task waits out, and what it logs meanwhile."""

import pytest

from falconq_cluster.client.errors import CLASSES, ProblemError
from falconq_cluster.client.reserve import reserve_headers
from falconq_cluster.common.errors import ERROR_CODES
from falconq_cluster.tasks import accepted
from falconq_cluster.tasks.accepted import AcceptedTask, complete

TRANSIENT = [name for name, code in ERROR_CODES.items() if code.status in (429, 503, 504)] + ["unreachable"]


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(accepted, "PAUSE_S_MAX", 0.0)
    monkeypatch.setattr(accepted, "_logged_at", {})


def failing(code, count):
    """Returns a step that fails this often, and then returns whether it may use the reserve."""
    errors = [CLASSES[code]("refused")] * count

    def step():
        if errors:
            raise errors.pop()
        return bool(reserve_headers.get())

    return step


@pytest.mark.parametrize("code", TRANSIENT)
def test_a_step_outlasts_each_refusal_for_room_and_each_outage_with_one_line_in_the_log(code, caplog):
    assert complete(AcceptedTask("task"), failing(code, 1100))
    assert [code in each.getMessage() for each in caplog.records] == [True]


def test_a_long_wait_is_logged_again(caplog, monkeypatch):
    monkeypatch.setattr(accepted, "LOG_S", 0.0)
    complete(AcceptedTask("task"), failing("disk_low", 2))
    assert len(caplog.records) == 2


@pytest.mark.parametrize("code", ["body_too_large", "forbidden", "bad_request", "internal"])
def test_an_error_that_would_never_end_is_raised(code):
    with pytest.raises(ProblemError):
        complete(AcceptedTask("task"), failing(code, 1))


def test_a_step_outside_a_task_runs_once_without_the_reserve():
    assert not complete(None, failing("disk_low", 0))
    with pytest.raises(ProblemError):
        complete(None, failing("disk_low", 1))
