"""How a route of steps names its flow: by the first job's id, or by that job's unique key."""

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.broker.api.message import LookupRequest, MessageId
from falconq_cluster.server.broker.api.steps import KeyJobs
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.gateway.declarations import MESSAGE_ID_PATTERN, Text
from falconq_cluster.server.gateway.http.audit import acts_on
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.routes.jobs.by_id import PARTITION_KEY, read_message_id
from falconq_cluster.server.machine.commands.append import UNIQUE_KEY_CHARS_MAX

BY_KEY = "-"
FIRST_JOB = Text(
    name="id",
    text="The job's id, or `-` together with `uniqueKey`.",
    is_required=True,
    pattern=f"^(-|{MESSAGE_ID_PATTERN})$",
    example="9.0",
)
UNIQUE_KEY = Text(
    name="uniqueKey",
    text="With the id `-`, the job is the latest one with this unique key. An answer or a cancellation goes to the "
    "flow that holds the key.",
)


async def first_job(service: Broker, request: Request, consumer: str | None = None, wait_ms: int = 0) -> LookupRequest:
    """Returns the lookup of the job with the request's id, or of its key's latest job. Raises: FalconQError."""
    key = await _named_key(service, request)
    job_id = read_message_id(request.variable("id")) if key is None else key.stopping or key.latest
    return _lookup(service, request, job_id, consumer, wait_ms)


async def live_flow(service: Broker, request: Request) -> tuple[LookupRequest, KeyJobs | None]:
    """Works like `first_job`, but prefers the flow that holds the key. It also returns the jobs of that key."""
    key = await _named_key(service, request)
    job_id = read_message_id(request.variable("id")) if key is None else key.holder or key.stopping or key.latest
    return _lookup(service, request, job_id, None, 0), key


async def _named_key(service: Broker, request: Request) -> KeyJobs | None:
    key = request.parameters.text(UNIQUE_KEY)
    if (request.variable("id") == BY_KEY) != (key is not None):
        raise bad_field("uniqueKey", "name the job by its id, or by the id '-' and the parameter 'uniqueKey'")
    if key is None:
        return None
    if not 1 <= len(key) <= UNIQUE_KEY_CHARS_MAX:
        raise bad_field("uniqueKey", f"parameter 'uniqueKey' must have 1 to {UNIQUE_KEY_CHARS_MAX} characters")
    return await service.unique_jobs(request.topic, key, request.parameters.text(PARTITION_KEY), request.deadline_ms)


def _lookup(service: Broker, request: Request, job_id: MessageId, consumer: str | None, wait_ms: int) -> LookupRequest:
    if request.variable("id") == BY_KEY:
        acts_on(id=str(job_id))
    return LookupRequest(
        topic=request.topic,
        id=service.steps.kept_id(request.topic, job_id),
        consumer=consumer,
        partition_key=request.parameters.text(PARTITION_KEY),
        deadline_ms=request.deadline_ms,
        wait_ms=wait_ms,
        wait=request.wait,
        token_quota=request.caller.token_quota,
    )
