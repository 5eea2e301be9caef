"""The client passes on the trace that a program is in, and continues that of a message."""

import json
from collections.abc import Iterator

import pytest
from opentelemetry import context, trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

from falconq_cluster.client import tracing
from falconq_cluster.client.answers import Message
from falconq_cluster.client.calls.messages import NewMessage, publish, publish_lines
from falconq_cluster.client.producers.accumulator import Collected
from falconq_cluster.client.tracing import in_trace_of_message
from tests.unit.client.script import Script, reply

TRACE, SPAN = 0x0AF7651916CD43DD8448EB211C80319C, 0xB7AD6B7169203331
NAMED = f"00-{TRACE:032x}-{SPAN:016x}-01"


@pytest.fixture
def in_span() -> Iterator[None]:
    span = NonRecordingSpan(SpanContext(TRACE, SPAN, is_remote=False, trace_flags=TraceFlags(1)))
    token = context.attach(trace.set_span_in_context(span))
    yield
    context.detach(token)


def sent_headers(script: Script) -> list[str | None]:
    return [send.call.headers.get("traceparent") for send in script.sent]


def test_a_call_names_the_span_that_it_is_made_in(in_span: None):
    script = Script()
    script.play(publish("t", 1), [reply({"topic": "t"})])
    assert sent_headers(script) == [NAMED]


def test_outside_of_a_span_nothing_is_named():
    script = Script()
    script.play(publish("t", 1), [reply({"topic": "t"})])
    assert sent_headers(script) == [None]


def test_without_the_library_nothing_is_named(in_span: None, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(tracing, "HAS_TRACES", False)
    script = Script()
    script.play(publish("t", 1), [reply({"topic": "t"})])
    assert sent_headers(script) == [None]
    assert in_trace_of_message(print, lambda: ("t", "c"), is_async=False) is print


def test_each_message_of_a_producer_names_its_own_span_and_their_common_request_none(in_span: None):
    collected = Collected()
    collected.add(NewMessage(1))
    collected.add(NewMessage(2, headers={"traceparent": "own", "a": "b"}))
    lines = [json.loads(line)["headers"] for _, line in collected.take()]
    assert lines == [{"traceparent": NAMED}, {"traceparent": "own", "a": "b"}]
    script = Script()
    script.play(publish_lines("t", b"{}", key="k"), [reply()])
    assert sent_headers(script) == [None]


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_handler_runs_in_the_trace_of_its_message(is_async: bool):
    seen: list[int] = []

    def handle(_: Message) -> None:
        seen.append(trace.get_current_span().get_span_context().trace_id)

    async def handle_async(message: Message) -> None:
        handle(message)

    handler = in_trace_of_message(handle_async if is_async else handle, lambda: ("t", "c"), is_async=is_async)
    for headers in ({"traceparent": NAMED}, {"a": "b"}, None):
        ended = handler(Message("1.0", 1, "low", 0, 0, "-", headers=headers))
        if is_async:
            await ended
    assert seen == [TRACE, 0, 0]
