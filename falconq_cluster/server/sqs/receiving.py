"""ReceiveMessage, which is a pull of the queue's consumer, and the actions that take its receipt handles."""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.deliveries import DeliveredSlice, lease_id
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.response import Settlement
from falconq_cluster.server.broker.api.settlements import ActionKind, FailedAction, LeaseAction, Settled, SettleRequest
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, ZERO_LEASE
from falconq_cluster.server.machine.commands.sqs import DELETE, FOREIGN_RECEIPT, HIDDEN_TOO_LONG, MESSAGE_GONE, Receipt
from falconq_cluster.server.machine.format import sqs_messages as stored
from falconq_cluster.server.machine.format.records import read_headers
from falconq_cluster.server.machine.operations.dead_letters import dead_letters
from falconq_cluster.server.machine.operations.dedupe import KEY_REUSED
from falconq_cluster.server.machine.operations.sqs.receipts import GONE
from falconq_cluster.server.machine.state.sqs_queues import queue_name
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.sqs_queues import QueueView
from falconq_cluster.server.sqs import message_attributes as attributes
from falconq_cluster.server.sqs.batches import ENTRIES_MAX, Outcome, batch_result, checked_entries
from falconq_cluster.server.sqs.context import RequestContext, Result
from falconq_cluster.server.sqs.errors import INVALID_HANDLE, no_such_queue
from falconq_cluster.server.sqs.names import ACCOUNT, arn_of, read_receipt, receipt_handle
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid_value, missing
from falconq_cluster.server.sqs.queue_changes import latest_queue
from falconq_cluster.server.sqs.queue_settings import VISIBILITY_S_MAX, WAIT_S_MAX
from falconq_cluster.server.sqs.requests import ReceiveMessage, SettleMessage, SettleMessageBatch, in_range
from falconq_cluster.server.sqs.sending import TRACE_HEADER, check_identifier, sequence_number

_KINDS = {DELETE: ActionKind.ACK, 0: ActionKind.NACK}
"""Maps a requested visibility timeout to its action on the lease. A timeout that is not listed extends the lease."""
_decode_text = msgspec.json.Decoder(str).decode


class Receiving:
    """Handles the actions that receive, delete and hide messages."""

    def __init__(self, service: Broker, queues: QueueService, *, wait_ms_max: int) -> None:
        self._service = service
        self._queues = queues
        self._wait_ms_max = wait_ms_max

    async def receive(self, context: RequestContext, request: ReceiveMessage) -> Result:
        count = in_range("MaxNumberOfMessages", request.max_number_of_messages, 1, ENTRIES_MAX, default=1)
        visibility_s = in_range("VisibilityTimeout", request.visibility_timeout, 0, VISIBILITY_S_MAX, default=-1)
        wait_s = in_range("WaitTimeSeconds", request.wait_time_seconds, 0, WAIT_S_MAX, default=-1)
        check_identifier("ReceiveRequestAttemptId", request.receive_request_attempt_id)
        queue = self._queues.views.queue(context.topic) or await latest_queue(self._queues, context.queue_name)
        if wait_s < 0:
            wait_s = int(queue.row.config.attributes["ReceiveMessageWaitTimeSeconds"])
        if visibility_s < 0 and not queue.row.config.visibility_ms:
            # Without a timeout, the pull uses the consumer's lease time, which is the queue's default. A default of 0
            # must be passed explicitly.
            visibility_s = 0
        wait_ms = min(wait_s * 1000, self._wait_ms_max)
        pull = PullRequest(
            topic=context.topic,
            consumer=SQS_CONSUMER,
            count=count,
            wait_ms=wait_ms,
            wait=context.wait,
            lease_ms=None if visibility_s < 0 else visibility_s * 1000 or ZERO_LEASE,
            attempt=(request.receive_request_attempt_id or "") if queue.is_fifo else "",
            may_create=False,
            waits_for_room=True,
            token_quota=context.caller.token_quota,
            has_lost_access=context.caller.has_lost_consume,
            deadline_ms=context.deadline_ms + wait_ms,
        )
        try:
            deliveries = await self._service.pull(pull)
        except FalconQError as error:
            if error.code.code == KEY_REUSED:
                raise invalid_value("ReceiveRequestAttemptId", pull.attempt, error.message) from error
            raise
        context.index, context.about = deliveries.index, deliveries
        # Read the queue again. Receipt handles contain the internal number of the topic that served the pull, and the
        # queue may have been deleted and created again meanwhile.
        latest = context.queue = self._queues.views.queue(context.topic)
        if latest is None:
            raise no_such_queue()
        messages = [
            _received(context, request, latest, delivered, message)
            for delivered in deliveries.slices
            for message in delivered.stored.messages()
        ]
        return {"Messages": messages} if messages and latest.existed_at(deliveries.index) else {}

    async def delete(self, context: RequestContext, request: SettleMessage) -> None:
        _raise_if_failed(await self._settle(context, (request,), _deletion))

    async def delete_batch(self, context: RequestContext, request: SettleMessageBatch) -> Result:
        entries = checked_entries(request.entries)
        return batch_result(entries, await self._settle(context, entries, _deletion))

    async def change_visibility(self, context: RequestContext, request: SettleMessage) -> None:
        if request.visibility_timeout is None:
            raise missing("VisibilityTimeout")
        _raise_if_failed(await self._settle(context, (request,), _change))

    async def change_visibility_batch(self, context: RequestContext, request: SettleMessageBatch) -> Result:
        entries = checked_entries(request.entries)
        return batch_result(entries, await self._settle(context, entries, _change))

    async def _settle(
        self,
        context: RequestContext,
        entries: Sequence[SettleMessage],
        read: Callable[[SettleMessage], tuple[Receipt, str]],
    ) -> list[Outcome]:
        if self._queues.views.queue(context.topic) is None:
            await latest_queue(self._queues, context.queue_name)
        outcomes: list[Outcome] = []
        receipts: dict[int, Receipt] = {}
        for index, entry in enumerate(entries):
            try:
                receipt, message_id = read(entry)
            except AwsError as error:
                outcomes.append(detached(error))
                continue
            if message_id and await self._queues.is_lost(context.topic, receipt, message_id):
                outcomes.append({} if receipt.visibility_ms == DELETE else _failure(entry, *GONE))
            else:
                receipts[index] = receipt
                outcomes.append({})
        if receipts:
            sent = list(receipts.values())
            failed, context.index = await self._queues.settle(context.topic, sent, context.deadline_ms)
            context.settlement = _settlement(context, sent, failed, context.index)
            for number, reason, text in failed:
                index = list(receipts)[number]
                outcomes[index] = _failure(entries[index], reason, text)
        return outcomes


def _failure(entry: SettleMessage, reason: str, text: str) -> AwsError:
    if reason == FOREIGN_RECEIPT:
        return AwsError(INVALID_HANDLE, text)
    if reason == MESSAGE_GONE and entry.id is not None:
        # Amazon's library for .NET ignores a batch entry's failure only if it has this code and text.
        return AwsError(INVALID_HANDLE, text.removesuffix("."))
    if reason == HIDDEN_TOO_LONG:
        return invalid_value("VisibilityTimeout", entry.visibility_timeout, text)
    return invalid_value("ReceiptHandle", entry.receipt_handle, text)


def _deletion(entry: SettleMessage) -> tuple[Receipt, str]:
    return read_receipt(entry.receipt_handle or "", DELETE)


def _change(entry: SettleMessage) -> tuple[Receipt, str]:
    # Some SDKs leave a timeout of 0 out of a batch entry.
    visibility_s = in_range("VisibilityTimeout", entry.visibility_timeout, 0, VISIBILITY_S_MAX, default=0)
    return read_receipt(entry.receipt_handle or "", visibility_s * 1000)


def _raise_if_failed(outcomes: list[Outcome]) -> None:
    if isinstance(outcomes[0], FalconQError):
        raise outcomes[0]


def message_id_of(queue: QueueView, native_id: str, headers: Mapping[str, str]) -> str:
    """Returns the id that SQS clients see. A message that was moved from another queue keeps its id."""
    kept = headers.get(stored.MESSAGE_ID)
    return attributes.as_xml_text(kept) if kept else queue.message_id(native_id)


def _settlement(
    context: RequestContext, receipts: Sequence[Receipt], failed: Sequence[tuple[int, str, str]], index: int
) -> Settlement:
    """Describes what was done with the receipts as actions on leases, for traces."""
    actions = [
        LeaseAction(
            kind=_KINDS.get(each.visibility_ms, ActionKind.EXTEND),
            lease_id=lease_id(each.partition, each.offset, each.nonce),
        )
        for each in receipts
    ]
    refused = [FailedAction(actions[number].lease_id, reason, text) for number, reason, text in failed]
    request = SettleRequest(
        topic=context.topic, consumer=SQS_CONSUMER, actions=actions, deadline_ms=context.deadline_ms
    )
    return request, Settled(ok_count=len(actions) - len(refused), failed=refused, index=index)


def _received(
    context: RequestContext,
    request: ReceiveMessage,
    queue: QueueView,
    delivered: DeliveredSlice,
    message: DeliveredMessage,
) -> Result:
    headers = read_headers(message.headers)
    body = attributes.as_xml_text(_body_of(message.message))
    result: Result = {
        "MessageId": message_id_of(queue, message.id, headers),
        "ReceiptHandle": receipt_handle(queue.number, message.partition, message.offset, delivered.nonce, message.id),
        "MD5OfBody": attributes.digest(body.encode()),
        "Body": body,
    }
    if request.attribute_names or request.message_system_attribute_names:
        wanted = {*(request.attribute_names or ()), *(request.message_system_attribute_names or ())}
        system = _system_attributes(context, queue, delivered, message, headers).items()
        if shown := {name: text for name, text in system if text and ("All" in wanted or name in wanted)}:
            result["Attributes"] = shown
    names = request.message_attribute_names
    if names and headers and (own := attributes.chosen_attributes(headers, names)):
        result["MD5OfMessageAttributes"] = attributes.digest_of(own)
        result["MessageAttributes"] = attributes.as_result(own)
    return result


def _body_of(stored_json: bytes) -> str:
    """Returns the text of a JSON string. Any other message of a native publisher shows as its JSON."""
    try:
        return _decode_text(stored_json)
    except msgspec.DecodeError, UnicodeDecodeError:
        return stored_json.decode(errors="replace")


def _system_attributes(
    context: RequestContext,
    queue: QueueView,
    delivered: DeliveredSlice,
    message: DeliveredMessage,
    headers: dict[str, str],
) -> dict[str, str]:
    """Returns all system attributes, with "" for those that the message does not have."""
    first_ms = stored.number_in(headers, stored.FIRST_RECEIVE_MS, delivered.first_ms)
    system = {
        "SenderId": ACCOUNT,
        "SentTimestamp": str(stored.number_in(headers, stored.SENT_MS, message.timestamp_ms)),
        "ApproximateFirstReceiveTimestamp": str(first_ms),
        "ApproximateReceiveCount": str(stored.number_in(headers, stored.RECEIVES, 0) + delivered.delivery_count),
        "MessageGroupId": attributes.as_xml_text(message.key or ""),
        "SequenceNumber": sequence_number(message.id) if queue.is_fifo else "",
    }
    if headers:
        source = dead_letters.source_queue_topic(headers)
        stored_texts = {
            "SenderId": headers.get(stored.SENDER, ACCOUNT),
            "MessageDeduplicationId": headers.get(stored.DEDUPLICATION_ID, ""),
            TRACE_HEADER: headers.get(stored.TRACE, ""),
            "DeadLetterQueueSourceArn": arn_of(queue_name(source), context.region) if source else "",
        }
        system |= {name: attributes.as_xml_text(text) for name, text in stored_texts.items()}
    return system
