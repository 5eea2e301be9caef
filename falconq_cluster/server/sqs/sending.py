"""SendMessage and SendMessageBatch. They validate messages and pass them to the broker's publish path."""

import re
from collections.abc import Sequence
from hashlib import sha256

import msgspec
from multidict import istr

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.auth.caller import ANYONE
from falconq_cluster.server.broker.api.publish import Options, PublishBatch, Published
from falconq_cluster.server.broker.api.response import PublishedBatch
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.publish.partitioner import NORMAL
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.gateway.parsing.publish import read_traceparent, read_tracestate
from falconq_cluster.server.machine.format import sqs_messages as stored
from falconq_cluster.server.machine.operations.sqs.fifo_delays import FIFO_KEY_PREFIX
from falconq_cluster.server.machine.views.sqs_queues import QueueView
from falconq_cluster.server.sqs import message_attributes as attributes
from falconq_cluster.server.sqs.batches import Outcome, batch_result, checked_entries
from falconq_cluster.server.sqs.context import RequestContext, Result
from falconq_cluster.server.sqs.errors import BATCH_TOO_LONG, INVALID_CONTENTS
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid, invalid_value, missing
from falconq_cluster.server.sqs.protocol.query_protocol import NOT_XML
from falconq_cluster.server.sqs.queue_changes import latest_queue
from falconq_cluster.server.sqs.queue_settings import DELAY_S_MAX, MESSAGE_BYTES_MAX
from falconq_cluster.server.sqs.requests import SendMessage, SendMessageBatch, in_range

PRIORITY = "falconq.priority"
TRACE_HEADER = "AWSTraceHeader"
TRACE_CHARS_MAX = 4096

_CHARACTERS = "#x9 | #xA | #xD | #x20 to #xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF"
_WRONG_QUEUE_TYPE = "The request include parameter that is not valid for this queue type."
_NO_DEDUPLICATION_ID = (
    "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly"
)
_IDENTIFIER = re.compile(r"[!-~]{1,128}")
_POSITION = re.compile(r"[0-9]{1,2}")
_TRACEPARENT = istr("traceparent")
_encode = msgspec.json.Encoder().encode


def check_identifier(parameter: str, value: str | None) -> None:
    """Raises: AwsError unless an optional group, deduplication or attempt id is valid."""
    if value is not None and not _IDENTIFIER.fullmatch(value):
        reason = f"{parameter} can only include alphanumeric and punctuation characters. 1 to 128 in length."
        raise invalid_value(parameter, value, reason)


def sequence_number(native_id: str) -> str:
    """Returns a number that grows with the id. It always has 20 digits, so it also sorts as text."""
    log_index, _, number = native_id.partition(".")
    return f"1{log_index:0>13}{number:0>6}"


class Sending:
    """Handles the actions that send."""

    def __init__(self, service: Broker, queues: QueueService) -> None:
        self._service = service
        self._queues = queues

    async def send(self, context: RequestContext, request: SendMessage) -> Result:
        (outcome,) = await self._send(context, (request,), is_batch=False)
        if isinstance(outcome, FalconQError):
            raise outcome
        return outcome

    async def send_batch(self, context: RequestContext, request: SendMessageBatch) -> Result:
        entries = checked_entries(request.entries)
        size = sum(map(_size_of, entries))
        if size > MESSAGE_BYTES_MAX:
            text = f"Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {size} bytes."
            raise AwsError(BATCH_TOO_LONG, text)
        outcomes = await self._send(context, entries, is_batch=True)
        context.about = PublishedBatch(len(entries))
        return batch_result(entries, outcomes)

    async def _send(self, context: RequestContext, entries: Sequence[SendMessage], *, is_batch: bool) -> list[Outcome]:
        queue = self._queues.views.queue(context.topic)
        draft = None if queue is None else _Draft(context, queue, entries, self._queues)
        if draft is None or draft.batch.errors:
            # The queue may just have been created or changed through another node.
            draft = _Draft(context, await latest_queue(self._queues, context.queue_name), entries, self._queues)
        if is_batch and draft.incomplete is not None:
            raise invalid(draft.incomplete.message)
        batch, queue = draft.batch, draft.queue
        if len(batch.errors) == len(entries):
            return list(batch.errors.values())
        context.queue = queue
        # Receivers see the trace context as two more message attributes, and may send all attributes on in a new
        # message. So add it only if every message then stays within SQS's limit of 10 attributes.
        if _TRACEPARENT in context.all_headers and all(map(_has_room_for_trace, entries)):
            batch.traceparent = read_traceparent(context.all_headers.getall("traceparent"))
            batch.tracestate = read_tracestate(context.all_headers.getall("tracestate", ()))
        if not queue.is_fifo and not queue.row.has_groups and any(batch.partition_keys):
            await self._queues.use_groups(context.topic, deadline_ms=context.deadline_ms)
        outcome = await self._service.publish(batch, account=context.caller, deadline_ms=context.deadline_ms)
        if not outcome.ranges:
            # Fail the whole request: SDKs retry that after a missing leader or a quota, but never retry single entries.
            raise outcome.errors[min(outcome.errors.keys() - batch.errors.keys())]
        if len(entries) == 1:
            return [_sent(context, queue, outcome.ranges[0].first, draft.results[0])]
        return [
            each if isinstance(each, FalconQError) else _sent(context, queue, each, result)
            for each, result in zip(outcome.each(), draft.results, strict=True)
        ]


def _sent(context: RequestContext, queue: QueueView, published: Published, result: Result) -> Result:
    assert published.id is not None, "only a producer's retry can lack an id"
    result["MessageId"] = queue.message_id(published.id)
    if queue.is_fifo:
        result["SequenceNumber"] = sequence_number(published.id)
    context.index, context.about = published.index, published
    return result


def _has_room_for_trace(entry: SendMessage) -> bool:
    return len(entry.message_attributes or ()) + 2 <= attributes.COUNT_MAX


def _size_of(entry: SendMessage) -> int:
    size = len((entry.message_body or "").encode(errors="surrogatepass"))
    return size + attributes.size_of(entry.message_attributes) if entry.message_attributes else size


class _Draft:
    """The messages of one request, as a batch for the queue's topic."""

    __slots__ = ("_call", "_queues", "batch", "incomplete", "queue", "results")

    def __init__(
        self, context: RequestContext, queue: QueueView, entries: Sequence[SendMessage], queues: QueueService
    ) -> None:
        self._call, self.queue, self._queues = context, queue, queues
        self.batch = PublishBatch(context.topic, may_create=False)
        self.results: list[Result] = []
        """The result of each entry so far, which holds its MD5 digests. It is empty for an invalid entry."""
        self.incomplete: AwsError | None = None
        """The error of a FIFO message that lacks its group or deduplication id, which fails a whole batch."""
        for entry in entries:
            try:
                self.results.append(self._add(entry))
            except AwsError as error:
                self.results.append({})
                self.batch.add_error(detached(error))

    def _add(self, entry: SendMessage) -> Result:
        context, queue, text = self._call, self.queue, entry.message_body
        if not text:
            raise missing("MessageBody")
        if not attributes.is_xml_text(text):
            raise AwsError(INVALID_CONTENTS, f"Invalid characters found. Valid unicode characters are {_CHARACTERS}")
        body, most = text.encode(), int(queue.row.config.attributes["MaximumMessageSize"])
        size = _size_of(entry) if entry.message_attributes else len(body)
        if size > most:
            verdict = "are invalid" if entry.id is None else "cannot be validated"
            raise invalid(f"One or more parameters {verdict}. Reason: Message must be shorter than {most} bytes.")
        result: Result = {"MD5OfMessageBody": attributes.digest(body)}
        headers: dict[str, str] = {}
        level = None
        if entry.message_attributes:
            own = attributes.read_attributes(entry.message_attributes)
            result["MD5OfMessageAttributes"] = attributes.digest_of(own)
            headers, level = attributes.as_headers(own), self._level(own)
        trace = context.trace_header
        if entry.message_system_attributes:
            system = attributes.read_attributes(entry.message_system_attributes)
            result["MD5OfMessageSystemAttributes"] = attributes.digest_of(system)
            trace = _trace_in(system)
        if trace and not NOT_XML.search(trace):
            headers[stored.TRACE] = trace
        if context.caller is not ANYONE:
            headers[stored.SENDER] = context.caller.name
        if entry.message_group_id is not None:
            check_identifier("MessageGroupId", entry.message_group_id)
        options = self._fifo_options(entry, body, headers) if queue.is_fifo else self._standard_options(entry)
        if options is not None and (options.delay_ms or options.due_ms):
            # Keep the time of sending in a header, because a delayed message gets its timestamp only when it becomes
            # due.
            headers[stored.SENT_MS] = str(self._queues.now_ms())
        self.batch.add(_encode(text), level, entry.message_group_id, _encode(headers) if headers else None, options)
        return result

    def _level(self, own: attributes.Attributes) -> int | str | None:
        if PRIORITY not in own:
            # A FIFO queue always uses priority 0, because a change of the topic's default priority would reorder
            # messages.
            return 0 if self.queue.is_fifo else None
        if self.queue.is_fifo:
            raise invalid(f"a FIFO queue does not take {PRIORITY}, because priorities would break its order")
        value, levels = own[PRIORITY][1], self.queue.levels
        if value in levels:
            return levels.index(value)
        if isinstance(value, str) and _POSITION.fullmatch(value) and int(value) < len(levels):
            return int(value)
        if value == NORMAL:
            return NORMAL
        raise invalid(f"{PRIORITY} must name one of the queue's levels: {', '.join(levels)}")

    def _standard_options(self, entry: SendMessage) -> Options | None:
        if entry.message_deduplication_id is not None:
            raise invalid_value("MessageDeduplicationId", entry.message_deduplication_id, _WRONG_QUEUE_TYPE)
        delay_s = in_range("DelaySeconds", entry.delay_seconds, 0, DELAY_S_MAX, self.queue.row.config.delay_ms // 1000)
        return Options(delay_ms=delay_s * 1000) if delay_s else None

    def _fifo_options(self, entry: SendMessage, body: bytes, headers: dict[str, str]) -> Options:
        row, group, identifier = self.queue.row, entry.message_group_id, entry.message_deduplication_id
        check_identifier("MessageDeduplicationId", identifier)
        if entry.delay_seconds:
            raise invalid_value("DelaySeconds", entry.delay_seconds, _WRONG_QUEUE_TYPE)
        if identifier is None and row.config.attributes["ContentBasedDeduplication"] == "true":
            identifier = sha256(body).hexdigest()
        if group is None or identifier is None:
            self.incomplete = missing("MessageGroupId") if group is None else invalid(_NO_DEDUPLICATION_ID)
            raise self.incomplete
        headers[stored.DEDUPLICATION_ID] = identifier
        if row.config.attributes["DeduplicationScope"] == "messageGroup":
            identifier = sha256(f"{group} {identifier}".encode()).hexdigest()
        # A message must not overtake earlier ones that were sent while the queue's delay was longer. This node may lag,
        # so the state machine corrects these times (machine/operations/sqs/fifo_delays.py).
        delay_ms, due_ms = row.config.delay_ms, 0
        if row.held_until_ms and self.queue.has_delayed:
            is_held = row.held_until_ms - self._queues.now_ms() > delay_ms
            delay_ms, due_ms = (0, row.held_until_ms) if is_held else (max(delay_ms, 1), 0)
        key = FIFO_KEY_PREFIX + identifier
        return Options(delay_ms=delay_ms, due_ms=due_ms, idempotency_key=key, ignores_content=True)


def _trace_in(system: attributes.Attributes) -> str:
    data_type, value = system.get(TRACE_HEADER, ("", ""))
    if len(system) > 1 or data_type != attributes.STRING or not isinstance(value, str) or len(value) > TRACE_CHARS_MAX:
        raise invalid(f"the only system attribute is {TRACE_HEADER}, a String of up to {TRACE_CHARS_MAX} characters")
    return value
