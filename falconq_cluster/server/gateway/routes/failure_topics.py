"""Admits the option `onFailure` of a publish or a schedule."""

from collections.abc import Collection

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.routing import Request

ATOMIC_COUNT_MAX = 1000
"""An atomic batch is one log entry, which writes several rows for each message with `onFailure`."""
TOPICS_MAX = 100


async def admit_notices(service: Broker, request: Request, batch: PublishBatch) -> None:
    """Raises: FalconQError, unless each topic of `onFailure` in this batch can take its notices."""
    topics = batch.failure_topics
    if not topics:
        return
    count = sum(each.on_failure is not None for each in batch.options.values())
    if batch.is_atomic and count > ATOMIC_COUNT_MAX:
        raise bad_field("onFailure", f"an atomic batch has at most {ATOMIC_COUNT_MAX} messages with 'onFailure'")
    if len(topics) > TOPICS_MAX:
        raise bad_field("onFailure", f"a batch names at most {TOPICS_MAX} topics in 'onFailure'")
    await admit_failure_topics(service, request, topics, wants_work_queue=batch.wants_work_queue)


async def admit_failure_topics(
    service: Broker, request: Request, topics: Collection[str], *, wants_work_queue: bool | None
) -> None:
    """Authorises and prepares the topics of `onFailure`. Raises: FalconQError."""
    for topic in topics:
        check_may_notify(request.caller, request.topic, topic)
    await service.prepare_failure_topics(request.topic, topics, request.deadline_ms, wants_work_queue=wants_work_queue)


def check_may_notify(caller: Caller, topic: str, target: str) -> None:
    """Raises: forbidden. A notice has its job's error, so a token may not send itself one that it could not read."""
    if not caller.may(Role.PUBLISH, target):
        raise forbidden(caller, Role.PUBLISH, target)
    if caller.may(Role.CONSUME, target) and not caller.may(Role.CONSUME, topic):
        refusal = forbidden(caller, Role.CONSUME, topic)
        text = f"{refusal.message}, whose errors it would read in the topic of 'onFailure'"
        raise FalconQError("forbidden", text, details=refusal.details)
