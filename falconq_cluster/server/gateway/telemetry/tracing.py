"""OpenTelemetry traces of requests. Spans are created when a request is complete, and sent to a collector.

Rules:
- A request with a `traceparent` is traced if that header has the `sampled` flag. Of the others, a random share is.
- A message whose own `traceparent` has that flag gets a span for each delivery and settlement, even if the pull or
  acknowledgement is not traced.
- A log entry that carried several requests has its own span, which links to the traced ones.
- Attributes follow the semantic conventions for messaging and HTTP. All others begin with `falconq.`.
"""

import random
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import msgspec
from opentelemetry.context import Context
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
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
    TraceState,
    format_trace_id,
    set_span_in_context,
)

from falconq_cluster import __version__
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries, Message, lease_id
from falconq_cluster.server.broker.api.entry_times import EntryTimes
from falconq_cluster.server.broker.api.publish import ForwardRequest, Published
from falconq_cluster.server.broker.api.response import PublishedBatch, Response
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction
from falconq_cluster.server.broker.delivery.lease_ids import read_lease_id
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.parsing.publish import TRACEPARENT, TRACESTATE, read_traceparent, read_tracestate
from falconq_cluster.server.gateway.telemetry.completed import CompletedRequest, taken_of

SYSTEM = "falconq"
ENTRY_OPEN_MS = 100
"""How long a log entry's span stays open, so that links to the spans of its requests can be added.

Those requests complete within a few loop iterations.
"""
DELIVERIES_MAX = 100
"""The limit on traced messages in one response. Each costs about 20 µs."""
LEASES_MAX = 10_000
"""The spans of at most this many deliveries are remembered, so that their settlements can become child spans."""
CLOCK_STEP_NS = 2_000_000
"""The offset from the monotonic to the wall clock is updated only if it has changed by more than this.

Smaller changes are noise, because the wall clock is read in whole ms.
"""
SETTLEMENTS = {
    ActionKind.ACK: "ack",
    ActionKind.NACK: "nack",
    ActionKind.REJECT: "reject",
    ActionKind.RELEASE: "release",
    ActionKind.CRASH: "crash",
}

STATE_MEMBERS_MAX = 32
_STATE_MEMBER = re.compile(
    r"(?:[a-z][a-z0-9_*/-]{0,255}|[a-z0-9][a-z0-9_*/-]{0,240}@[a-z][a-z0-9_*/-]{0,13})=[ -+\--<>-~]{1,256}"
)
"""One member of a `tracestate` (W3C Trace Context, section 3.3.1)."""

Attributes = Mapping[str, str | int]

_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])


class Tracing:
    """The spans of one node; implements `requests.RequestTracing`."""

    def __init__(
        self,
        exporter: SpanExporter,
        *,
        ratio: float,
        per_second_max: int,
        node: str,
        clock: Clock,
        shard: str = FIRST_SHARD,
        has_tls: bool = False,
    ) -> None:
        """`ratio` is the share of requests to trace among those that name no trace, up to `per_second_max`."""
        instance = node if shard == FIRST_SHARD else f"{shard}/{node}"
        own = {"service.instance.id": instance, "service.version": __version__, "falconq.shard": shard}
        named = OTELResourceDetector().detect().attributes.get("service.name", SYSTEM)
        resource = Resource.create({"service.name": named, **own})
        self._ids, self._scheme = _Ids(), "https" if has_tls else "http"
        # The provider records every span, because this class decides on sampling before it creates one.
        self._provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False, id_generator=self._ids)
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
        """The span of each traced delivery that is not settled yet, by lease id."""

    def stop(self, within_s: float) -> None:
        """Exports the remaining spans, and blocks for at most `within_s`."""
        for index in list(self._entries):
            self._end_entry(index)
        # The shutdown would wait for an unreachable collector. A daemon thread does not keep the process alive.
        sending = threading.Thread(target=self._provider.shutdown, daemon=True)
        sending.start()
        sending.join(within_s)

    def begin(self, request: Request) -> str:
        """Decides now whether a request is traced. Returns the `traceparent` that its span will have, or ""."""
        parent = _parent_of(request)
        if not (parent.trace_flags.sampled if parent else self._sample()):
            return ""
        trace_id = parent.trace_id if parent else self._ids.generate_trace_id()
        return f"00-{trace_id:032x}-{self._ids.generate_span_id():016x}-01"

    def end(self, request: Request, response: Response, described: Callable[[], CompletedRequest]) -> str | None:
        """Returns the id of the request's trace, or None if it is not traced."""
        own = context_of((self.begin(request) if request.span is None else request.span) or None)
        about = response.about
        taken = taken_of(about)
        may_settle = self._leased and (response.settlements or isinstance(about, ForwardRequest))
        if own is None and taken is None and not may_settle:
            return None  # Fast path: most requests are not traced.
        self._follow_clock()
        completed = described()
        span = None if own is None else self._request_span(completed, own)
        if may_settle:
            for named, actions, failed in _actions_of(response):
                self._settle(completed, span, named, actions, failed)
        for part in taken or ():
            self._deliver(completed, part, span)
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

    def _request_span(self, completed: CompletedRequest, ids: SpanContext) -> SpanContext:
        response, request = completed.response, completed.request
        links = [Link(context) for taken in taken_of(response.about) or () for _, _, context in _traced(taken)]
        name, attributes = (
            f"{request.method} {request.route.pattern}",
            _of_request(completed) | {"url.scheme": self._scheme},
        )
        parent, started_ns = _under(_parent_of(request)), self._wall(completed.started_ns)
        with self._ids.chosen(ids):
            span = self._tracer.start_span(name, parent, SpanKind.SERVER, attributes, links, started_ns)
        if response.status >= 500:  # noqa: PLR2004 (HTTP)
            span.set_attribute("error.type", str(response.status))
            span.set_status(Status(StatusCode.ERROR))
        span.end(self._wall(completed.ended_ns))
        own = span.get_span_context()
        if completed.entry is not None:
            self._steps(completed, completed.entry, own)
        return own

    def _steps(self, completed: CompletedRequest, entry: EntryTimes, parent: SpanContext) -> None:
        """Creates a span for each stage of the request."""
        shared = self._entry_span(entry)
        shared.add_link(parent)
        index = {"falconq.log.index": entry.index}
        self._span("queue", parent, completed.started_ns, entry.made_ns)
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

    def _deliver(self, completed: CompletedRequest, taken: Deliveries, span: SpanContext | None) -> None:
        began_ns = completed.started_ns if completed.entry is None else completed.entry.made_ns
        links = [] if span is None else [Link(span)]
        for message, lease, context in _traced(taken):
            attributes = _named(taken.topic, "deliver", taken.consumer) | _of_message(completed.request, message)
            delivered = self._span(f"deliver {taken.topic}", context, began_ns, completed.ended_ns, attributes, links)
            if lease is not None:
                self._leased[lease] = delivered
                if len(self._leased) > LEASES_MAX:
                    del self._leased[next(iter(self._leased))]

    def _settle(
        self,
        completed: CompletedRequest,
        span: SpanContext | None,
        named: tuple[str, str],
        actions: Sequence[LeaseAction],
        failed: set[str],
    ) -> None:
        topic, consumer = named
        links = [] if span is None else [Link(span)]
        for kind, lease in _leases_in(actions):
            name = SETTLEMENTS.get(kind)
            delivered = None if name is None or lease in failed else self._leased.pop(lease, None)
            if name is not None and delivered is not None:
                attributes = _named(topic, name, consumer) | {"messaging.operation.type": "settle"}
                times = completed.started_ns, _settled_ns(completed)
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


class _Ids(RandomIdGenerator):
    """Lets a span use ids that were chosen earlier.

    Spans are created when their request is complete, but a relaying node must send its span's id before that.
    """

    _chosen: SpanContext | None = None

    @contextmanager
    def chosen(self, ids: SpanContext) -> Iterator[None]:
        """Gives these ids to the span that starts in the block."""
        self._chosen = ids
        try:
            yield
        finally:
            self._chosen = None

    def generate_trace_id(self) -> int:
        return super().generate_trace_id() if self._chosen is None else self._chosen.trace_id

    def generate_span_id(self) -> int:
        return super().generate_span_id() if self._chosen is None else self._chosen.span_id


def _parent_of(request: Request) -> SpanContext | None:
    """Returns the span of the node that has relayed the request, or else that of its client."""
    headers, relays = request.all_headers, request.hop and request.hop.traceparent
    if not relays and TRACEPARENT.name not in headers:
        return None
    traceparent = read_traceparent((relays,) if relays else headers.getall(TRACEPARENT.name))
    return context_of(traceparent, read_tracestate(headers.getall(TRACESTATE.name, ())))


def context_of(traceparent: str | None, tracestate: str | None = None) -> SpanContext | None:
    """The span that a valid `traceparent` names."""
    if traceparent is None:
        return None
    _, trace_id, span_id, flags = traceparent.split("-")[:4]
    state, ids = _state_of(tracestate) if tracestate else None, (int(trace_id, 16), int(span_id, 16))
    return SpanContext(*ids, is_remote=True, trace_flags=TraceFlags(int(flags, 16)), trace_state=state)


def _state_of(header: str) -> TraceState | None:
    """Parses a `tracestate`, or returns None if it is invalid. The library's parser would log the client's text."""
    members = [member for each in header.split(",") if (member := each.strip(" \t"))]
    pairs = dict(member.partition("=")[::2] for member in members if _STATE_MEMBER.fullmatch(member))
    return TraceState(list(pairs.items())) if len(pairs) == len(members) <= STATE_MEMBERS_MAX else None


def _under(parent: SpanContext | None) -> Context:
    return Context() if parent is None else set_span_in_context(NonRecordingSpan(parent), Context())


def _traced(taken: Deliveries) -> Iterator[tuple[Message, str | None, SpanContext]]:
    """Yields the message, lease id and parent span of each message of a recorded trace, up to a limit."""
    count = 0
    for message in taken.messages:
        if message.headers is None or b'"traceparent"' not in message.headers:
            continue
        headers = _headers_decoder.decode(message.headers)
        context = context_of(read_traceparent((headers.get(TRACEPARENT.name, ""),)), headers.get(TRACESTATE.name))
        if context is not None and context.trace_flags.sampled:
            yield message, message.lease_id, context
            count += 1
            if count == DELIVERIES_MAX:
                return


def _actions_of(response: Response) -> Iterator[tuple[tuple[str, str], Sequence[LeaseAction], set[str]]]:
    """Yields each topic and consumer with the request's actions on its leases, and the ids for which those failed."""
    if isinstance(about := response.about, ForwardRequest):
        acks = [LeaseAction(kind=ActionKind.ACK, lease_id=each) for each in about.lease_ids]
        yield (about.topic, about.consumer), acks, set()
    for asked, settled in response.settlements:
        failed = {action.lease_id for action in settled.failed}
        actions = [each for each in asked.actions if "-" not in each.lease_id or each.lease_id not in failed]
        yield (asked.topic, asked.consumer), actions, failed


def _settled_ns(completed: CompletedRequest) -> int:
    """Returns the time at which the request's settlement ended.

    In a long poll, that is when the settlement's log entry was applied, or the request's start if the entry's times are
    no longer known.
    """
    if not completed.may_have_waited:
        return completed.ended_ns
    return max(completed.started_ns, 0 if completed.settled_entry is None else completed.settled_entry.applied_ns)


def _leases_in(actions: Sequence[LeaseAction]) -> Iterator[tuple[ActionKind, str]]:
    """Yields (kind of action, lease id) for each single lease.

    An id that stands for a range of leases is expanded, without the leases that `actions` also names singly.
    """
    named = {action.lease_id for action in actions}
    for action in actions:
        if "-" not in action.lease_id:
            yield action.kind, action.lease_id
            continue
        with suppress(FalconQError):  # An invalid id was refused, so it has no span.
            ids = (lease_id(*lease) for lease in read_lease_id(action.lease_id))
            yield from ((action.kind, each) for each in ids if each not in named)


def _of_request(completed: CompletedRequest) -> dict[str, str | int]:
    path = completed.request.route.pattern
    for name, value in completed.shown_variables.items():
        path = path.replace(f"{{{name}}}", value)
    found: dict[str, str | int] = {
        "http.request.method": completed.request.method,
        "http.route": completed.request.route.pattern,
        "http.response.status_code": completed.response.status,
        "url.path": path,
    }
    about, variables = completed.response.about, completed.request.variables
    if "topic" in variables:
        name = "publish" if isinstance(about, Published | PublishedBatch) else completed.request.operation.id
        found |= _named(variables["topic"], name, variables.get("consumer"))
    if isinstance(about, Published):
        found["messaging.operation.type"] = "send"
        if about.id is not None:
            found["messaging.message.id"] = completed.request.message_id(about.id)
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
    elif settlements := completed.response.settlements:
        found["messaging.operation.type"] = "settle"
        found["messaging.batch.message_count"] = sum(settled.ok_count for _, settled in settlements)
    return found


def _named(topic: str, operation: str, consumer: str | None) -> dict[str, str | int]:
    names: dict[str, str | int] = {
        "messaging.system": SYSTEM,
        "messaging.destination.name": topic,
        "messaging.operation.name": operation,
    }
    return names if consumer is None else names | {"messaging.consumer.group.name": consumer}


def _of_message(request: Request, message: Message) -> dict[str, str | int]:
    found: dict[str, str | int] = {
        "messaging.message.id": request.message_id(message.id, message.headers),
        "messaging.destination.partition.id": str(message.partition),
        "falconq.priority": message.priority,
    }
    return found | ({"falconq.delivery_count": message.delivery_count} if message.delivery_count else {})
