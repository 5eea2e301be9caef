"""Which publishes ask for the reserve, and which errors are worth waiting out."""

from collections.abc import Callable
from typing import Any

import pytest

from falconq_cluster.client.calls import messages
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import CLASSES, TopicFull
from falconq_cluster.client.reserve import use_reserve
from falconq_cluster.client.workers.leasing.leases import is_transient
from falconq_cluster.client.workers.leasing.outcomes import Postpone, RejectMessage, RetryLater, detached

PUBLISHES: dict[str, Callable[[], Call[Any]]] = {
    "single": lambda: messages.publish("t", 1),
    "batch": lambda: messages.publish_batch("t", [1]),
    "bytes": lambda: messages.publish_bytes("t", [b"1"]),
    "lines": lambda: messages.publish_lines("t", b"{}", key=None),
    "unique lines": lambda: messages.publish_unique_lines("t", [b"{}"], set()),
}
NO_ROOM = ["topic_full", "quota_exceeded", "disk_low", "dedupe_full", "delayed_full", "overloaded"]
OUTAGES = ["unreachable", "no_leader", "not_ready", "shard_unavailable", "family_moving", "unknown_outcome"]
FINAL = ["lease_lost", "forbidden", "topic_not_found", "body_too_large", "bad_request", "key_reused"]


@pytest.mark.parametrize("build", PUBLISHES.values(), ids=PUBLISHES)
def test_only_a_publish_for_accepted_work_asks_for_the_reserve(build: Callable[[], Call[Any]]) -> None:
    with use_reserve():
        assert build().headers["Use-Reserve"] == "true"
    with use_reserve(("orders", "billing")), use_reserve():
        assert build().headers["Use-Reserve"] == "orders/billing"
    assert "Use-Reserve" not in build().headers


@pytest.mark.parametrize("code", NO_ROOM + OUTAGES + FINAL)
def test_a_lack_of_room_and_an_outage_are_transient_and_other_refusals_are_final(code: str) -> None:
    assert is_transient(CLASSES[code]("refused")) == (code not in FINAL)


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


def test_a_wrapped_refusal_postpones_its_job_unless_the_handler_has_chosen_or_failed_otherwise() -> None:
    full, circular = TopicFull("refused"), ValueError()
    wrapped = caused(ValueError(), ExceptionGroup("", [full, caused(OSError(), full)]))
    assert isinstance(detached(wrapped), Postpone)
    for error in (
        ExceptionGroup("", [full, ValueError()]),
        caused(RejectMessage(), full),
        caused(RetryLater(1), full),
        caused(circular, circular),
    ):
        assert not isinstance(detached(error), Postpone)


def test_a_refusal_in_the_context_of_an_error_counts_only_if_the_handler_has_caught_it() -> None:
    def publish() -> None:
        raise TopicFull("refused")

    def wrap() -> None:
        try:
            publish()
        except TopicFull:
            raise ValueError("invalid")  # noqa: B904

    def is_postponed(handle: Callable[[], object]) -> bool:
        with pytest.raises(ValueError, match="invalid") as raised:
            handle()
        return isinstance(detached(raised.value), Postpone)

    assert is_postponed(wrap)
    try:
        publish()
    except TopicFull:
        assert not is_postponed(lambda: int("x"))
