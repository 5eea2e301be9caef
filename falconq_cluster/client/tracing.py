"""Propagates OpenTelemetry traces from a program to the nodes, and from messages to their handlers.

Rules:
- Nothing is added if OpenTelemetry is not installed or there is no current span.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from falconq_cluster.client.answers import Message

try:
    from opentelemetry import trace
    from opentelemetry.context import get_current
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:  # OpenTelemetry is optional.
    HAS_TRACES = False
else:
    HAS_TRACES = True

TRACEPARENT = "traceparent"
Handle = Callable[[Any], Any]


def trace_headers() -> Mapping[str, str]:
    """Returns the headers that identify the current span, or none if there is no span."""
    found: dict[str, str] = {}
    if HAS_TRACES and get_current() and trace.get_current_span().get_span_context().is_valid:
        TraceContextTextMapPropagator().inject(found)
    return found


def in_trace_of_message(handle: Handle, source: Callable[[], tuple[str, str]], *, is_async: bool) -> Handle:
    """Wraps the handler in a span that continues the message's trace, if the message has one.

    `source` returns the topic and the consumer, which a worker may learn only after its start.
    """
    if not HAS_TRACES:
        return handle

    def handled(message: Message) -> Any:
        if message.headers is None or TRACEPARENT not in message.headers:
            return handle(message)
        if is_async:
            return awaited(message)
        with _processing(message, *source()):
            return handle(message)

    async def awaited(message: Message) -> None:
        with _processing(message, *source()):
            await handle(message)

    return handled


@contextmanager
def _processing(message: Message, topic: str, consumer: str) -> Iterator[None]:
    """Starts a span that follows the semantic conventions for messaging."""
    attributes = {
        "messaging.system": "falconq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": topic,
        "messaging.consumer.group.name": consumer,
        "messaging.message.id": message.id,
    }
    context = TraceContextTextMapPropagator().extract(message.headers or {})
    tracer = trace.get_tracer("falconq_cluster.client")
    with (
        # Without an SDK, older versions of the API start no span, and the handler would leave the message's trace.
        trace.use_span(trace.get_current_span(context)),
        tracer.start_as_current_span(f"process {topic}", context, trace.SpanKind.CONSUMER, attributes),
    ):
        yield
