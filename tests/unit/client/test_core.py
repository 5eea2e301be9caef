"""Batches, event streams and outcomes of a worker, without any connection."""

import inspect
import json
import subprocess
import sys
from annotationlib import Format
from decimal import Decimal

import msgspec
import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.answers import Message
from falconq_cluster.client.calls.event_stream import Following
from falconq_cluster.client.calls.messages import NewMessage
from falconq_cluster.client.calls.reading import reader
from falconq_cluster.client.connections.exchange import Reply
from falconq_cluster.client.errors import BodyTooLarge, NoLeader, ProblemError, UnknownPriority
from falconq_cluster.client.producers.accumulator import COUNT_MAX, Collected, Reports, deliver
from falconq_cluster.client.workers.leasing.outcomes import Outcomes, RejectMessage, RetryLater

NOT_IN_THE_CLIENTS_PACKAGE = {"aiohttp", "plyvel_next", "pysyncobj", "prometheus_client", "pydantic", "typer", "uvloop"}


def loaded_by(module: str) -> set[str]:
    program = f"import sys, {module}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    return set(done.stdout.split())


def test_importing_the_client_pulls_in_no_module_of_the_server() -> None:
    loaded = loaded_by("falconq_cluster.client")
    assert "falconq_cluster.client.async_client" in loaded
    assert not loaded & {"falconq_cluster.server", "falconq_cluster.cli", "falconq_cluster.outbox"}
    assert not loaded & NOT_IN_THE_CLIENTS_PACKAGE


def test_reading_a_topic_file_needs_nothing_of_the_server() -> None:
    loaded = loaded_by("falconq_cluster.client.declarations.yaml_documents")
    assert not loaded & {"falconq_cluster.server", *NOT_IN_THE_CLIENTS_PACKAGE}


def methods_of(client: type) -> dict[str, inspect.Signature]:
    """Public methods with their parameters; what they return differs. As text, two methods' `T` are equal."""
    names = (name for name in vars(client) if name[0] != "_")
    found = {name: inspect.signature(getattr(client, name), annotation_format=Format.STRING) for name in names}
    return {name: signature.replace(return_annotation=None) for name, signature in found.items()}


def test_both_clients_have_the_same_methods_with_the_same_parameters() -> None:
    asynchronous, plain = methods_of(AsyncClient), methods_of(Client)
    del asynchronous["from_env"]  # `Client` inherits it, without the option `share_requests`.
    # Only where others run meanwhile can a publisher be ahead of what is delivered.
    producer = asynchronous["producer"]
    parameters = [each for each in producer.parameters.values() if each.name != "memory_bytes_max"]
    assert asynchronous | {"producer": producer.replace(parameters=parameters)} == plain
    assert len(plain) > 30


def collected(*values: object) -> Collected:
    found = Collected()
    for value in values:
        found.add(NewMessage(value))
    return found


def test_a_message_that_is_refused_is_reported_alone_and_the_others_are_delivered() -> None:
    reported: list[tuple[object, ProblemError | None]] = []
    batch = collected("a", "b", "c").take()
    steps = deliver(
        "t", batch, Reports("t", lambda new, error: reported.append((new.message, error))), exactly_once=True
    )
    first = next(steps)
    refusal = UnknownPriority("no such level", details={"place": 1})
    second = steps.send(refusal)
    assert [json.loads(line)["message"] for line in second.body.splitlines()] == ["a", "c"]
    # Nothing was stored, so the rest is another batch.
    assert first.headers["Idempotency-Key"] != second.headers["Idempotency-Key"]
    with pytest.raises(StopIteration):
        steps.send({})
    assert reported == [("b", refusal), ("a", None), ("c", None)]


def test_a_batch_that_is_too_large_is_halved_in_its_order_and_other_errors_are_those_of_all() -> None:
    reported: list[tuple[object, bool]] = []
    batch = collected(*range(4)).take()
    steps = deliver(
        "t", batch, Reports("t", lambda new, error: reported.append((new.message, error is None))), exactly_once=True
    )
    next(steps)
    steps.send(BodyTooLarge("too large"))
    steps.send({})
    with pytest.raises(StopIteration):
        steps.send(NoLeader("none"))
    assert reported == [(0, True), (1, True), (2, False), (3, False)]


def test_a_producer_sends_a_unique_key_again_only_after_its_earlier_message_is_settled() -> None:
    batch = Collected()
    for number, key in enumerate([None, None, 7, "b", "7", None]):
        batch.add(NewMessage(number, unique_key=key))
    steps = deliver("t", batch.take(), lambda *_: None, exactly_once=True)
    calls = [next(steps), *(steps.send({}) for _ in range(3))]
    assert [[json.loads(line)["message"] for line in each.body.splitlines()] for each in calls] == [
        [0, 1],
        [2, 3],
        [4],
        [5],
    ]
    assert ["atomic" in each.target for each in calls] == [True, False, False, True]


def test_a_unique_message_is_retried_after_a_passing_error_and_its_neighbor_counts_as_stored() -> None:
    batch, reported = Collected(), []
    for key in "ab":
        batch.add(NewMessage(key, unique_key=key))
    steps = deliver(
        "t", batch.take(), Reports("t", lambda new, error: reported.append((new.message, error))), exactly_once=False
    )
    call = next(steps)
    assert "Idempotency-Key" in call.headers
    results = [{"topic": "t"}, {"code": "no_leader", "status": 503, "retryable": True}]
    with pytest.raises(NoLeader) as retried:
        call.read(Reply(200, {}, json.dumps({"results": results}).encode()))
    with pytest.raises(StopIteration):
        steps.send(retried.value)
    assert reported == [("a", None), ("b", retried.value)]


def test_a_batch_has_an_end_and_one_message_always_fits() -> None:
    many = collected(*range(COUNT_MAX + 1))
    assert many.fills_a_batch
    assert (len(many.take()), len(many.take()), many.byte_count) == (COUNT_MAX, 1, 0)
    large = collected("x" * 2_000_000, "y")
    assert (len(large.take()), len(large.take())) == (1, 1)


def test_a_failure_that_nobody_is_told_is_raised_once() -> None:
    reports = Reports("t", None)
    reports(collected(1).take(), NoLeader("none"))
    reports(collected(2).take(), None)
    with pytest.raises(NoLeader, match="1 message was not delivered"):
        reports.check()
    reports.check()


def event(number: int) -> bytes:
    message = {"id": f"{number}.0", "message": "ä", "priority": "low", "offset": number, "partitionID": 0}
    message |= {"timestamp": "2026-01-31T12:00:00.000Z", "lease": {"id": f"lease{number}", "expiresAt": "-"}}
    return f"id: {number}-ab\nevent: message\ndata: {json.dumps(message, ensure_ascii=False)}\n\n".encode()


def test_a_stream_that_breaks_anywhere_goes_on_behind_what_was_seen() -> None:
    data = b"retry: 100\n: heartbeat\n" + event(1) + event(2)
    for cut in range(len(data)):
        following = Following("t", "c", lease_ms=None, shared=False)
        assert following.connect().headers["Last-Event-ID"] == ""
        seen = [message.id for part in (data[:cut], data[cut:]) for message in following.feed(part)]
        assert seen == ["1.0", "2.0"]
        assert following.connect().headers["Last-Event-ID"] == "2-ab"
    following = Following("t", "c", lease_ms=None, shared=False)
    messages = following.feed(data)
    assert (next(messages).id, next(messages).id) == ("1.0", "2.0")
    # The second one is still in the hands of its reader.
    assert following.connect().headers["Last-Event-ID"] == "1-ab"
    assert [json.loads(call.body) for call in following.last_calls()] == [{"ack": ["lease1"]}]


@pytest.mark.parametrize(("reason", "is_over"), [("draining", False), ("replaced", True), ("deleted", True)])
def test_a_stream_is_over_when_a_node_says_so(reason: str, *, is_over: bool) -> None:
    following = Following("t", "c", lease_ms=None, shared=False)
    assert list(following.feed(f'event: goodbye\ndata: {{"reason": "{reason}"}}\n\n'.encode())) == []
    assert following.is_over is is_over


def test_how_a_handler_ends_decides_what_becomes_of_its_message() -> None:
    outcomes = Outcomes()
    ends = (None, ValueError("x"), RejectMessage("no such customer"), RetryLater(2), KeyboardInterrupt())
    for number, error in enumerate(ends):
        outcomes.add(str(number), error)
    taken = outcomes.take()
    assert (taken.ack, taken.release) == (["0"], ["4"])
    assert [(nack.id, nack.delay_ms) for nack in taken.nack] == [("1", None), ("3", 2000)]
    assert [(reject.id, reject.reason) for reject in taken.reject] == [("2", "no such customer")]
    assert not outcomes


def test_one_request_settles_as_many_leases_as_it_may() -> None:
    outcomes = Outcomes()
    for number in range(500):
        outcomes.add(str(number), None if number % 2 else ValueError())
    assert [len(outcomes.take()) for _ in range(3)] == [400, 100, 0]


@pytest.mark.parametrize(
    ("number", "read"), [("1e400", float("inf")), ("-1e400", float("-inf")), ("9" * 5000, Decimal("9" * 5000))]
)
def test_a_number_that_fits_no_usual_type_keeps_no_other_message_from_its_reader(number: str, read: object) -> None:
    """Whoever may publish chooses it."""
    rest = '"priority": "low", "offset": 0, "partitionID": 0, "timestamp": "2026-01-01T00:00:00Z"'
    text = f'[{{"id": "1.0", "message": {{"a": {number}}}, {rest}}}, {{"id": "2.0", "message": 2, {rest}}}]'
    assert [each.message for each in reader(list[Message])(text)] == [{"a": read}, 2]
    with pytest.raises(msgspec.MsgspecError):
        reader(list[Message])('[{"id": 1}]')
