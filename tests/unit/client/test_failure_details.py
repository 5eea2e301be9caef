"""A failure carries the frames that its reader needs."""

import json

import msgspec
import pytest

from falconq_cluster.client import Completion, RejectMessage
from falconq_cluster.client.answers import Settled
from falconq_cluster.client.tracebacks import TRACEBACK_BYTES_MAX, traceback_of
from falconq_cluster.client.workers.leasing.leases import Leases, Source
from falconq_cluster.testing import as_result, make_job

LIBRARY = {}
SOURCE = "def descend(depth):\n    return descend(depth - 1) if depth else connect()\ndef connect():\n    raise OSError"
exec(compile(SOURCE, "/venv/site-packages/library.py", "exec"), LIBRARY)


def raised_by(function):
    with pytest.raises(Exception) as caught:
        function()
    return caught.value


def charge():
    LIBRARY["descend"](100)


def test_a_deep_library_does_not_push_the_frames_of_the_application_out():
    text = traceback_of(raised_by(charge))
    assert len(text.encode()) <= TRACEBACK_BYTES_MAX
    assert 'in charge\n    LIBRARY["descend"](100)\n  ... ' in text
    assert text.endswith("in connect")


def test_the_cause_of_an_error_is_shown_too():
    def wrap():
        raise RejectMessage("no") from raised_by(charge)

    def group():
        raise ExceptionGroup("tasks", [raised_by(charge)])

    for function in (wrap, group):
        text = traceback_of(raised_by(function))
        assert len(text.encode()) <= TRACEBACK_BYTES_MAX
        assert text.index("in charge") < text.index("OSError") < text.index(f"in {function.__name__}")


def test_a_worker_with_many_unsent_results_is_congested_until_they_are_sent():
    leases, ids = Leases(30_000), list(map(str, range(20)))
    leases.hold(Source("t", "c"), ids)
    for each in ids:
        leases.finish_with(Completion(each, "x" * 60_000))
    assert leases.is_congested
    while request := leases.next_request():
        assert len(request.call.body) < 300_000
        leases.complete(request, Settled(len(request.outcomes)))
    assert (len(leases), leases.is_congested) == (0, False)


def test_a_result_can_be_checked_without_a_node():
    job = make_job(1)
    job.set_result((1, 2))
    assert (as_result(job.result), as_result(job.result, set[int])) == ([1, 2], {1, 2})
    with pytest.raises(TypeError):
        as_result(object())


def test_a_result_that_a_node_would_not_store_fails_its_check():
    circular, deepest = [], json.loads("[" * 61 + "]" * 61)
    circular.append(circular)
    for value, reason in (
        ("x" * 65_535, "too large"),
        ([deepest], "nested"),
        (circular, "contains itself"),
        (msgspec.Raw(b'[{"a":1,"a":2}]'), "more than once"),
    ):
        with pytest.raises(ValueError, match=reason):
            as_result(value)
    assert (as_result(deepest), len(as_result("x" * 65_534))) == (deepest, 65_534)
    assert as_result("x" * 70_000, bytes_max=100_000) == "x" * 70_000
