"""OpenTelemetry traces of requests. Spans are created when a request is complete, and sent to a collector.

Rules:
- A request with a `traceparent` is traced if that trace is recorded. Other requests are sampled.
- A message of a recorded trace gets a span for each delivery and settlement, even if that request is not traced.
- A log entry that carried several requests has its own span, which links to the traced ones.
- Attributes follow the semantic conventions for messaging and HTTP. All others begin with `falconq.`.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec
from multidict import MultiMapping
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    Status,
    StatusCode,
    TraceFlags,
    format_trace_id,
    set_span_in_context,
)

from falconq_cluster import __version__
from falconq_cluster.broker.api.entry_times import EntryTimes
from falconq_cluster.broker.api.messages import (
    ActionKind,
    Deliveries,
    LeaseAction,
    Message,
    lease_id,
)
from falconq_cluster.broker.api.publish import ForwardRequest, Published
from falconq_cluster.broker.delivery.lease_ids import read_lease_id
from falconq_cluster.clock import Clock
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.http.routing import PublishedBatch, Response
from falconq_cluster.gateway.parsing.publish import TRACEPARENT, read_traceparent
from falconq_cluster.gateway.telemetry.answered import AnsweredRequest, taken_of

SYSTEM = "falconq"
SEND_TIMEOUT_S = 5.0
ENTRY_OPEN_MS = 100
"""The requests of one log entry complete within a few loop iterations."""
DELIVERIES_MAX = 100
"""The limit on traced messages in one response. Each costs about 20 µs."""
LEASES_MAX = 10_000
"""The limit on traced deliveries that wait for their settlement."""
CLOCK_STEP_NS = 2_000_000
"""The wall clock is read in milliseconds, so a smaller difference does not mean that it was set."""
SETTLEMENTS = {
    ActionKind.ACK: "ack",
    ActionKind.NACK: "nack",
    ActionKind.REJECT: "reject",
    ActionKind.RELEASE: "release",
}

Attributes = Mapping[str, str | int]

_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])


def exporter_to(url: str) -> SpanExporter:
    """Returns an OTLP/HTTP exporter. It honours the `OTEL_EXPORTER_OTLP_…` variables, such as those for headers."""
    return OTLPSpanExporter(endpoint=url, timeout=SEND_TIMEOUT_S)


class Tracing:
    """The spans of one node; implements `requests.RequestTracing`."""

    def __init__(self, exporter: SpanExporter, *, ratio: float, per_second_max: int, node: str, clock: Clock) -> None:
        """`ratio` is the share of requests to trace among those that name no trace, up to `per_second_max`."""
        resource = Resource.create(
            {"service.name": SYSTEM, "service.instance.id": node, "service.version": __version__}
        )
        # Sampling is decided before a span is created.
        self._provider = TracerProvider(sampler=ALWAYS_ON, resource=resource, shutdown_on_exit=False)
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("falconq_cluster", __version__)
        self._ratio = ratio
        self._per_second_max = per_second_max
        self._second_ends_ns = self._sampled_count = self.rests_until_ns = 0
        self._clock = clock
        self._since_1970_ns = 0
        """The offset that turns a reading of the monotonic clock into wall time."""
        self._entries: dict[int, Span] = {}
        """Spans of log entries that may get further links, by index."""
        self._leased: dict[str, SpanContext] = {}
        """Deliveries of recorded traces by lease id."""

    def stop(self, within_s: float) -> None:
        """Exports the remaining spans, and blocks for at most `within_s`."""
        for index in list(self._entries):
            self._end_entry(index)
        # The shutdown would wait for an unreachable collector. A daemon thread does not keep the process alive.
        sending = threading.Thread(target=self._provider.shutdown, daemon=True)
        sending.start()
        sending.join(within_s)

    def answered(
        self, headers: MultiMapping[str], answer: Response, described: Callable[[], AnsweredRequest]
    ) -> str | None:
        """Returns the id of the request's trace, or None if it is not traced."""
        parent: SpanContext | None = None
        if TRACEPARENT.name in headers:
            parent = context_of(read_traceparent(headers.getall(TRACEPARENT.name)))
        is_traced = parent.trace_flags.sampled if parent else self._sample()
        about = answer.about
        taken = taken_of(about)
        may_settle = self._leased and (answer.settlement is not None or isinstance(about, ForwardRequest))
        if not is_traced and taken is None and not may_settle:
            return None  # Fast path: most requests are not traced.
        self._follow_clock()
        request = described()
        span = self._request_span(request, parent) if is_traced else None
        if may_settle:
            self._settle(request, span)
        for part in taken or ():
            self._deliver(request, part, span)
        return None if span is None else format_trace_id(span.trace_id)

    def _sample(self) -> bool:
        """Whether to trace a request that names no trace."""
        if random.random() >= self._ratio:  # noqa: S311 (no secret)  # nosec B311
            return False
        now_ns = self._clock.monotonic_ns()
        if now_ns >= self._second_ends_ns:
            self._second_ends_ns, self._sampled_count = now_ns + 1_000_000_000, 0
        self._sampled_count += 1
        if self._sampled_count >= self._per_second_max:
            self.rests_until_ns = self._second_ends_ns
        return self._sampled_count <= self._per_second_max

    # The request.

    def _request_span(self, request: AnsweredRequest, parent: SpanContext | None) -> SpanContext:
        answer = request.answer
        links = [Link(context) for taken in taken_of(answer.about) or () for _, _, context in _traced(taken)]
        span = self._tracer.start_span(
            f"{request.method} {request.route.pattern}",
            _under(parent),
            SpanKind.SERVER,
            _of_request(request),
            links,
            self._wall(request.started_ns),
        )
        if answer.status >= 500:  # noqa: PLR2004 (HTTP)
            span.set_attribute("error.type", str(answer.status))
            span.set_status(Status(StatusCode.ERROR))
        span.end(self._wall(request.ended_ns))
        own = span.get_span_context()
        if request.entry is not None:
            self._steps(request, request.entry, own)
        return own

    def _steps(self, request: AnsweredRequest, entry: EntryTimes, parent: SpanContext) -> None:
        """Creates a span for each stage of the request."""
        shared = self._entry_span(entry)
        shared.add_link(parent)
        index = {"falconq.log.index": entry.index}
        self._span("queue", parent, request.started_ns, entry.made_ns)
        links = [Link(shared.get_span_context())]
        replicated = self._span("replicate", parent, entry.made_ns, entry.apply_began_ns, index, links)
        if entry.sync_ended_ns:
            self._span("sync", replicated, max(entry.sync_began_ns, entry.made_ns), entry.sync_ended_ns)
        self._span("apply", parent, entry.apply_began_ns, entry.applied_ns)

    def _entry_span(self, entry: EntryTimes) -> Span:
        """The span that all traced requests of the entry share; it is the root of a trace of its own."""
        span = self._entries.get(entry.index)
        if span is None:
            span = self._tracer.start_span(
                "log entry",
                Context(),
                attributes={"falconq.log.index": entry.index},
                start_time=self._wall(entry.made_ns),
            )
            self._entries[entry.index] = span
            ended_ns = self._wall(entry.applied_ns)
            self._clock.call_later(ENTRY_OPEN_MS, lambda: self._end_entry(entry.index, ended_ns))
        return span

    def _end_entry(self, index: int, ended_ns: int | None = None) -> None:
        span = self._entries.pop(index, None)
        if span is not None:
            span.end(ended_ns)

    # Messages.

    def _deliver(self, request: AnsweredRequest, taken: Deliveries, span: SpanContext | None) -> None:
        began_ns = request.started_ns if request.entry is None else request.entry.made_ns
        links = [] if span is None else [Link(span)]
        for message, lease, context in _traced(taken):
            attributes = _named(taken.topic, "deliver", taken.consumer) | _of_message(message)
            delivered = self._span(f"deliver {taken.topic}", context, began_ns, request.ended_ns, attributes, links)
            if lease is not None:
                self._leased[lease] = delivered
                if len(self._leased) > LEASES_MAX:
                    del self._leased[next(iter(self._leased))]

    def _settle(self, request: AnsweredRequest, span: SpanContext | None) -> None:
        topic, consumer = request.variables["topic"], request.variables["consumer"]
        actions, failed = _actions_of(request.answer)
        links = [] if span is None else [Link(span)]
        for kind, lease in _leases_in(actions):
            name = SETTLEMENTS.get(kind)
            delivered = None if name is None or lease in failed else self._leased.pop(lease, None)
            if name is not None and delivered is not None:
                attributes = _named(topic, name, consumer) | {"messaging.operation.type": "settle"}
                times = request.started_ns, _settled_ns(request)
                self._span(f"{name} {topic}", delivered, *times, attributes, links)

    # Spans.

    def _span(
        self,
        name: str,
        parent: SpanContext,
        began_ns: int,
        ended_ns: int,
        attributes: Attributes | None = None,
        links: Sequence[Link] = (),
    ) -> SpanContext:
        span = self._tracer.start_span(name, _under(parent), SpanKind.INTERNAL, attributes, links, self._wall(began_ns))
        span.end(self._wall(ended_ns))
        return span.get_span_context()

    def _wall(self, reading_ns: int) -> int:
        return reading_ns + self._since_1970_ns

    def _follow_clock(self) -> None:
        now_ns = self._clock.wall_ms() * 1_000_000 - self._clock.monotonic_ns()
        if abs(now_ns - self._since_1970_ns) > CLOCK_STEP_NS:
            self._since_1970_ns = now_ns


def context_of(traceparent: str | None) -> SpanContext | None:
    """The span that a valid `traceparent` names."""
    if traceparent is None:
        return None
    _, trace_id, span_id, flags = traceparent.split("-")[:4]
    return SpanContext(int(trace_id, 16), int(span_id, 16), is_remote=True, trace_flags=TraceFlags(int(flags, 16)))


def _under(parent: SpanContext | None) -> Context:
    return Context() if parent is None else set_span_in_context(NonRecordingSpan(parent), Context())


def _traced(taken: Deliveries) -> Iterator[tuple[Message, str | None, SpanContext]]:
    """Yields the message, lease id and parent span of each message of a recorded trace, up to a limit."""
    count = 0
    for message in taken.messages:
        if message.headers is None or b'"traceparent"' not in message.headers:
            continue
        named = _headers_decoder.decode(message.headers).get(TRACEPARENT.name)
        context = context_of(None if named is None else read_traceparent((named,)))
        if context is not None and context.trace_flags.sampled:
            yield message, message.lease_id, context
            count += 1
            if count == DELIVERIES_MAX:
                return


def _actions_of(answer: Response) -> tuple[Sequence[LeaseAction], set[str]]:
    """Returns the request's actions on leases, and the ids for which they failed."""
    if isinstance(answer.about, ForwardRequest):
        return [LeaseAction(kind=ActionKind.ACK, lease_id=each) for each in answer.about.lease_ids], set()
    assert answer.settlement is not None
    asked, settled = answer.settlement
    failed = {action.lease_id for action in settled.failed}
    return [action for action in asked.actions if "-" not in action.lease_id or action.lease_id not in failed], failed


def _settled_ns(request: AnsweredRequest) -> int:
    """Returns when the settlement ended. A pull may wait for messages so long that this time is forgotten."""
    if not request.may_have_waited:
        return request.ended_ns
    return max(request.started_ns, 0 if request.settled_entry is None else request.settled_entry.applied_ns)


def _leases_in(actions: Sequence[LeaseAction]) -> Iterator[tuple[ActionKind, str]]:
    """Yields the action and id of each single lease. An id for a range leaves out leases that are also named singly."""
    named = {action.lease_id for action in actions}
    for action in actions:
        if "-" not in action.lease_id:
            yield action.kind, action.lease_id
            continue
        with suppress(FalconQError):  # An invalid id was refused, so it has no span.
            ids = (lease_id(*lease) for lease in read_lease_id(action.lease_id))
            yield from ((action.kind, each) for each in ids if each not in named)


def _of_request(request: AnsweredRequest) -> dict[str, str | int]:
    path = request.route.pattern
    for name, value in request.shown_variables.items():
        path = path.replace(f"{{{name}}}", value)
    found: dict[str, str | int] = {
        "http.request.method": request.method,
        "http.route": request.route.pattern,
        "http.response.status_code": request.answer.status,
        "url.path": path,
    }
    about, variables = request.answer.about, request.variables
    if "topic" in variables:
        name = "publish" if isinstance(about, Published | PublishedBatch) else request.operation.id
        found |= _named(variables["topic"], name, variables.get("consumer"))
    if isinstance(about, Published):
        found["messaging.operation.type"] = "send"
        if about.id is not None:
            found["messaging.message.id"] = about.id
        if about.partition is not None:
            found["messaging.destination.partition.id"] = str(about.partition)
    elif isinstance(about, PublishedBatch):
        found["messaging.operation.type"] = "send"
        found["messaging.batch.message_count"] = about.count
    elif taken := taken_of(about):
        found["messaging.operation.type"] = "receive"
        if taken[0].consumer is not None:
            found["messaging.consumer.group.name"] = taken[0].consumer
        found["messaging.batch.message_count"] = sum(each.count for each in taken)
    elif isinstance(about, ForwardRequest):
        found["messaging.operation.type"] = "settle"
    elif request.answer.settlement is not None:
        found["messaging.operation.type"] = "settle"
        found["messaging.batch.message_count"] = request.answer.settlement[1].ok_count
    return found


def _named(topic: str, operation: str, consumer: str | None) -> dict[str, str | int]:
    names: dict[str, str | int] = {
        "messaging.system": SYSTEM,
        "messaging.destination.name": topic,
        "messaging.operation.name": operation,
    }
    return names if consumer is None else names | {"messaging.consumer.group.name": consumer}


def _of_message(message: Message) -> dict[str, str | int]:
    found: dict[str, str | int] = {
        "messaging.message.id": message.id,
        "messaging.destination.partition.id": str(message.partition),
        "falconq.priority": message.priority,
    }
    return found | ({"falconq.delivery_count": message.delivery_count} if message.delivery_count else {})
