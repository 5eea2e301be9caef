"""Turns a worker's request to reopen a question into a forward of that question's own message.

The answer that could not be read counts as none. So the copy lacks it, and runs like any unanswered question at its
timeout.
"""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import ForwardRequest, Options, PublishBatch
from falconq_cluster.server.broker.api.steps import ReopenRequest
from falconq_cluster.server.broker.delivery.lease_ids import read_lease_id
from falconq_cluster.server.broker.delivery.results import check_home, known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.format.flow_rows import QuestionRow
from falconq_cluster.server.machine.format.pages import member_of
from falconq_cluster.server.machine.format.records import ANSWER, read_headers, write_headers
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import own_headers
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.steps import StepViews


def reopening(engine: BrokerEngine, request: ReopenRequest, deadline_ms: int) -> ForwardRequest:
    """This node must have caught up. Raises: lease_lost, precondition_failed, topic_not_found."""
    views = engine.views()
    message = _leased_message(engine, request)
    steps = StepViews(views.jobs(engine.raft.elapsed_ms()))
    log_index, number = map(int, message.id.split("."))
    running = JobRef(request.topic, views.state.topics[request.topic].receipt_number, log_index, number)
    step = steps.published_as(running)
    flow = steps.facts(step).flow_of(step.number)
    name = dict(steps.facts(step).questions).get(member_of(step.number))
    row = None if flow is None or name is None else steps.question(flow.first, request.topic, name)
    headers = read_headers(own_headers(message.headers))
    if name is None or row is None or ANSWER not in headers:
        raise FalconQError("precondition_failed", f"job {step.id} is not the answered step of a question")
    del headers[ANSWER]

    timeout = _timeout(request, row, engine.raft.log_time_ms(), deadline_ms, is_redriven=running != step)
    batch = PublishBatch(request.topic, is_atomic=True, may_create=False)
    batch.add(message.message, message.level, message.key, write_headers(headers), timeout)
    return ForwardRequest(
        topic=request.topic,
        consumer=request.consumer,
        lease_ids=[request.lease_id],
        results=batch,
        questions=[name],
        reopened_for=request.error,
    )


def _leased_message(engine: BrokerEngine, request: ReopenRequest) -> DeliveredMessage:
    views = engine.views()
    check_home(views, request.topic)
    consumer = known_topic(views, request.topic).consumers.get(request.consumer)
    partition, offset, nonce = read_lease_id(request.lease_id)[0]
    held = None if consumer is None else consumer.in_flight.get(partition, offset)
    is_held = held is not None and held.row.nonce == nonce
    message = views.message_at(request.topic, partition, offset) if is_held else None
    if message is None:
        raise FalconQError("lease_lost", "the lease was already settled, or has expired")
    return message


def _timeout(request: ReopenRequest, row: QuestionRow, now_ms: int, deadline_ms: int, *, is_redriven: bool) -> Options:
    """The question keeps its deadline. After that, only a retry of its dead step gives it a new timeout."""
    # A step that has an answer although its question was reopened is a copy that release 0.10.0 made. It has timed out.
    left_ms = 0 if row.error else row.due_ms - now_ms
    if left_ms <= 0 and (is_redriven or not (row.due_ms or row.error)):
        return Options(delay_ms=request.timeout_ms)
    if left_ms > deadline_ms:
        return Options(due_ms=row.due_ms)
    # The machine refuses a question that is not delayed, and this due time may pass while the forward is on its way.
    return Options(delay_ms=max(left_ms, 1))
