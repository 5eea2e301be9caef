"""The calls: every operation of the OpenAPI document and every SQS action, each with its most expensive arguments."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from bench.stalls.node import EVENT_STREAM, OTHER_SHARD
from bench.stalls.states import CONSUMER, HOUR_MS, LEASE_MS, PULLED, Topic, in_lanes

SQS = "sqs:"
"""The start of the name of an SQS action."""
ACCOUNT = "000000000000"
FEW = 10
"""Each client settles this many leases."""
WORKER = {"Worker-Info": "id=stalls; host=bench; pid=1"}
PROGRESS = "x" * 1000
STEPS = 2000
DECLARED = {"topics": {f"declared-{each}": {"partitions": 256, "consumers": {"c": {}}} for each in range(100)}}
SWEEP_S = 0.3
"""A deletion of outcomes is taken as finished once their size has not changed for this long."""
UNKNOWN_IDS = [f"{20 + 7 * each}.99999" for each in range(400)]
"""A search for these visits every level of every partition."""


class Client(NamedTuple):
    """What the request of one client is made from."""

    topic: str
    number: int
    """No other client of this call has it."""
    item: Any
    """Its share of what the call has prepared."""


Prepare = Callable[[Topic, int], Awaitable[Sequence[Any]]]
"""Returns an item for each of so many clients."""


@dataclass(frozen=True, slots=True)
class Call:
    """One way to call an operation. The query, the body, the path's variables and the headers may be functions."""

    operation: str
    detail: str = ""
    query: Any = ""
    body: Any = None
    variables: Any = field(default_factory=dict)
    headers: Any = field(default_factory=dict)
    prepare: Prepare | None = None
    refusals: Sequence[int] = ()
    """The statuses that a lone call may get in place of a success."""
    is_for_queues: bool = True
    """If SQS queues refuse the call, it goes to a plain topic beside the queue."""

    @property
    def title(self) -> str:
        return f"{self.operation} ({self.detail})" if self.detail else self.operation


def _shared(items: Sequence[Any], count: int) -> list[Sequence[Any]]:
    assert items, "nothing could be prepared"
    return [items[number % len(items) :: count] for number in range(count)]


async def _leases(topic: Topic, count: int) -> Sequence[Any]:
    await topic.publish(FEW * count, keys=FEW * count)
    return _shared(await topic.lease(FEW * count), count)


async def _all_leases(topic: Topic, count: int) -> Sequence[Any]:
    """Every client extends the same leases, as many as one request may name."""
    await topic.publish(PULLED, keys=PULLED)
    return [await topic.lease(PULLED)] * count


async def _first_tries(topic: Topic, count: int) -> Sequence[Any]:
    await topic.publish(FEW * count, keys=FEW * count)
    pull_ids = [secrets.token_hex(16) for _ in range(count)]
    path = f"{topic.consumer_path}/pull"
    await in_lanes(topic.node.call("POST", path, {"max": FEW}, **{"Pull-Id": each}) for each in pull_ids)
    return pull_ids


def _published(**fields: Any) -> Prepare:
    async def prepare(topic: Topic, count: int) -> Sequence[Any]:
        batch = [{"message": "job", **fields}] * count
        return [
            each["id"] for each in (await topic.node.call("POST", f"{topic.path}/messages:batch", batch))["results"]
        ]

    return prepare


async def _unique_keys(topic: Topic, count: int) -> Sequence[Any]:
    keys = [secrets.token_hex(8) for _ in range(count)]
    await in_lanes(topic.node.call("POST", f"{topic.path}/messages", JOB | {"uniqueKey": key}) for key in keys)
    return keys


async def _completed(topic: Topic, count: int) -> Sequence[Any]:
    """Returns the ids of kept jobs with large results. In some states, other messages are delivered in their place."""
    ids = await _published(keepOutcomeMs=HOUR_MS)(topic, count)
    path, result = f"{topic.consumer_path}/ack", "x" * 60_000
    bodies = [{"complete": [{"id": each, "result": result}]} for each in await topic.lease(count)]
    await in_lanes(topic.node.call("POST", path, body) for body in bodies)
    return ids


async def _kept_leases(topic: Topic, count: int) -> Sequence[Any]:
    await topic.publish(FEW * count, keys=FEW * count, keepOutcomeMs=HOUR_MS)
    return _shared(await topic.lease(FEW * count), count)


async def _retrying(topic: Topic, count: int) -> Sequence[Any]:
    await topic.publish(count, keys=count)
    pulled = (await topic.node.call("POST", f"{topic.consumer_path}/pull", {"max": min(count, PULLED)}))["deliveries"]
    await topic.settle("nack", [each["lease"]["id"] for each in pulled], delayMs=HOUR_MS)
    return [share[0]["id"] for share in _shared(pulled, count)]


async def _dead_letters(topic: Topic, count: int) -> Sequence[Any]:
    await topic.publish(count, keys=count)
    await topic.settle("reject", await topic.lease(count))
    page = await topic.node.wait_for(f"{topic.path}/dead-letters?max=1000", "deadLetters")
    return [share[0]["id"] for share in _shared(page, count)]


async def _running_jobs(topic: Topic) -> Sequence[Any]:
    """Returns the deliveries of as many kept jobs as one request may name."""
    await topic.publish(PULLED, keys=PULLED, keepOutcomeMs=HOUR_MS)
    return list((await topic.node.call("POST", f"{topic.consumer_path}/pull", {"max": PULLED}, **WORKER))["deliveries"])


async def _all_running(topic: Topic, count: int) -> Sequence[Any]:
    """Every client names the same jobs, as in the next two functions."""
    return [await _running_jobs(topic)] * count


async def _all_retrying(topic: Topic, count: int) -> Sequence[Any]:
    jobs = await _running_jobs(topic)
    await topic.settle("nack", [each["lease"]["id"] for each in jobs], delayMs=HOUR_MS)
    return [[each["id"] for each in jobs]] * count


async def _all_waiting(topic: Topic, count: int) -> Sequence[Any]:
    return [await _published(keepOutcomeMs=HOUR_MS)(topic, PULLED)] * count


async def _checkpoints(topic: Topic, count: int) -> Sequence[Any]:
    """Jobs with the largest progress are due for their next try."""
    leases = [each["lease"]["id"] for each in await _running_jobs(topic)]
    await topic.settle("progress", leases, progress=PROGRESS)
    await topic.settle("nack", leases, delayMs=0)
    return [None] * count


def _steps(
    name: str,
    fan_outs: Sequence[int],
    operation: str = "getJobSteps",
    *,
    fan_in: int = 1,
    has_many_consumers: bool = False,
) -> Call:
    """Asks for a job in a topic of its own. Each `fan_in` steps of a generation forward its fan-out together."""

    async def prepare(other: Topic, count: int) -> Sequence[Any]:
        topic = Topic(other.node, name)
        await topic.create()
        consumers = (f"{topic.path}/consumers/own-{each}" for each in range(count * has_many_consumers))
        await in_lanes(topic.node.call("PUT", path, {}) for path in consumers)
        ids = await _published(keepOutcomeMs=HOUR_MS)(topic, 1)
        for fan_out in fan_outs:
            leases = await topic.lease(PULLED)
            for at in range(0, len(leases), fan_in):
                body = {"ack": leases[at : at + fan_in], "topic": name, "messages": [JOB] * fan_out}
                await topic.node.call("POST", f"{topic.consumer_path}/forward", body)
        await topic.settle("complete", await topic.lease(STEPS), result="x" * 1000)
        return [ids[0]] * count

    return Call(operation, name, variables=lambda c: {"topic": name, "id": c.item}, prepare=prepare)


async def _swept(topic: Topic, count: int) -> Sequence[Any]:
    sizes: list[int] = []
    while len(sizes) < 2 or sizes[-1] != sizes[-2]:
        await asyncio.sleep(SWEEP_S * len(sizes[:1]))
        sizes.append((await topic.node.call("GET", topic.path))["stored"]["outcomeBytes"])
    return [None] * count


async def _receipts(topic: Topic, count: int) -> Sequence[Any]:
    await topic.publish(FEW * count, keys=FEW * count)
    receive = {"QueueUrl": _url(topic.name), "MaxNumberOfMessages": FEW}
    pages = await in_lanes(topic.node.call_sqs("ReceiveMessage", receive) for _ in range(count))
    return _shared([each["ReceiptHandle"] for page in pages for each in page.get("Messages", ())], count)


def _url(queue: str) -> str:
    return f"http://127.0.0.1/{ACCOUNT}/{queue}"


def _arn(queue: str) -> str:
    return f"arn:aws:sqs:us-east-1:{ACCOUNT}:{queue}"


def _settling(kind: str, prepare: Prepare = _leases, **fields: Any) -> Call:
    return Call("ack", kind, body=lambda c: {kind: [{"id": each, **fields} for each in c.item]}, prepare=prepare)


def _sqs(action: str, parameters: Any = None, **more: Any) -> Call:
    def body(client: Client) -> dict[str, Any]:
        return {"QueueUrl": _url(client.topic)} | (parameters(client) if callable(parameters) else parameters or {})

    return Call(SQS + action, body=body, **more)


def _entries(client: Client, **fields: Any) -> dict[str, Any]:
    return {"Entries": [{"Id": str(at), "ReceiptHandle": each, **fields} for at, each in enumerate(client.item)]}


def _unique(operation: str, detail: str = "", **more: Any) -> Call:
    return Call(operation, detail, is_for_queues=False, **more)


def _message(client: Client) -> Mapping[str, str]:
    return {"id": client.item}


def _own(variable: str) -> Callable[[Client], Mapping[str, str]]:
    return lambda client: {variable: f"own-{client.number}"}


JOB = {"message": "job"}
LINEARIZABLE = "consistency=linearizable"
STREAM = {"Accept": EVENT_STREAM}
LONG_AGO = "2020-01-01T00:00:00Z"

OF_TOPICS = (
    Call("getTopic"),
    Call("listPartitions"),
    Call("listFlows", query="status=failed&max=500"),
    Call("getDueFlows"),
    Call("peek", query="batch=1000"),
    Call("peek", "in the order of delivery", f"batch=1000&order=delivery&{LINEARIZABLE}"),
    Call("peek", "at a time", f"batch=1&at={LONG_AGO}"),
    Call("replayMessages", query="max=1000&partitionID=0"),
    Call("readStream", query="envelope=true"),
    Call("listConsumers", query="max=1000"),
    Call("getConsumer"),
    Call("getConsumerPosition"),
    Call("getConsumer", "linearizable", LINEARIZABLE),
    Call("listLeases"),
    Call("listWorkers"),
    *(
        Call("listJobs", f"{status}{wanted}", f"status={status}&max=500{wanted}")
        for status in ("running", "retrying", "waiting", "delayed", "dead", "acked")
        for wanted in ("", "&partitionKey=none")
    ),
    Call("listKeys", query="max=50"),
    Call("listSchedules", query="max=1000"),
    Call("getOverview", "one topic", lambda c: f"topic={c.topic}"),
    Call("pull", "one", body={}),
    Call("pull", "by a named worker", body={}, headers=lambda c: {"Worker-Info": f"id={c.number}"}),
    Call("ack", body=lambda c: {"ack": c.item}, prepare=_leases),
    Call(
        "pull",
        "retried",
        body={"max": FEW},
        headers=lambda c: {"Pull-Id": c.item, "Pull-Retry": "true"},
        prepare=_first_tries,
    ),
    Call("pull", "with acks", body=lambda c: {"max": FEW, "ack": c.item}, prepare=_leases),
    Call("pullTopics", body=lambda c: {"topics": [c.topic], "consumer": CONSUMER, "max": FEW}),
    _settling("extend", _all_leases, leaseMs=LEASE_MS),
    _settling("nack", delayMs=HOUR_MS),
    _settling("postpone", delayMs=HOUR_MS),
    Call("ack", "release", body=lambda c: {"release": c.item}, prepare=_leases),
    Call("forward", body=lambda c: {"ack": c.item, "topic": c.topic, "messages": [JOB] * FEW}, prepare=_leases),
    Call("publish", body=JOB),
    Call("createMessage", body=JOB, headers=lambda c: {"Idempotency-Key": str(c.number)}),
    Call("sinkMessage", body=JOB),
    Call("createMessageAndWait", body=JOB, query="waitMs=0"),
    Call("createMessages", body=[{"message": "job", "partitionKey": f"new-{each}"} for each in range(100)]),
    Call("appendStream", body=["event"] * 1000),
    Call("getMessage", variables=_message, prepare=_published()),
    Call("getMessage", "long gone", variables={"id": "20.0"}, refusals=(404, 410)),
    Call("createMessages", "kept", body=[JOB | {"keepOutcomeMs": HOUR_MS}] * 100),
    _settling("complete", _kept_leases, result="x" * 1000),
    Call("getMessage", "with a result", variables=_message, prepare=_completed),
    Call("getMessage", "waiting", "waitMs=300", variables=_message, prepare=_published(keepOutcomeMs=HOUR_MS)),
    Call("patchMessage", "retry now", body={"delayMs": 0}, variables=_message, prepare=_retrying),
    Call("patchMessage", body={"priority": "high"}, variables=_message, prepare=_published(delayMs=HOUR_MS)),
    Call("listDelayedMessages", query="max=500"),
    Call("deleteMessage", variables=_message, prepare=_published()),
    _unique("createMessages", "unique", body=lambda c: [JOB | {"uniqueKey": f"{c.number}-{at}"} for at in range(100)]),
    _unique("createMessages", "replacing", body=[JOB | {"uniqueKey": "one", "ifWaiting": "replace"}] * 100),
    _unique("getUniqueJob", query=lambda c: f"key={c.item}", prepare=_unique_keys),
    _unique("lookUpUniqueKeys", body=lambda c: {"keys": [c.item] * 100, "waitMs": 300}, prepare=_unique_keys),
    _unique("deleteUniqueJob", query=lambda c: f"key={c.item}", prepare=_unique_keys),
    Call("listDeadLetters", query="max=1000", prepare=_dead_letters),
    Call("redriveDeadLetter", variables=_message, prepare=_dead_letters),
    Call("listDeadLetters", "filtered", "max=1000&error=none"),
    Call("deleteDeadLetter", variables=_message, prepare=_dead_letters),
    Call("deleteDeadLetters", body=lambda c: {"ids": [c.item]}, prepare=_dead_letters),
    Call("redriveDeadLetters", "by id", body=lambda c: {"ids": [c.item], "to": "failed"}, prepare=_dead_letters),
    Call("retryJobs", body=lambda c: {"ids": c.item}, prepare=_all_retrying),
    Call("retryJobs", "unknown ids", body={"ids": UNKNOWN_IDS}, refusals=(429,)),
    Call("giveUpJobs", body=lambda c: {"ids": c.item}, prepare=_all_retrying),
    Call("listKeys", "with retries", "max=50", prepare=_all_retrying),
    Call("cancelJobs", "retrying", body=lambda c: {"ids": c.item}, prepare=_all_retrying),
    Call("cancelJobs", "running", body=lambda c: {"ids": [each["id"] for each in c.item]}, prepare=_all_running),
    Call("cancelJobs", "waiting", body=lambda c: {"ids": c.item}, prepare=_all_waiting),
    _settling("progress", _all_leases, progress=PROGRESS),
    Call("pull", "with progress", body={"max": PULLED}, prepare=_checkpoints),
    Call("redriveDeadLetters", body={}, prepare=_dead_letters),
    Call("putSchedule", body={"cron": "0 0 29 2 *", "timeZone": "Europe/Berlin", **JOB}, variables=_own("schedule")),
    *(Call(f"{verb}Schedule", variables=_own("schedule")) for verb in ("get", "pause", "resume", "run", "delete")),
    Call("putConsumer", body={"start": {"time": LONG_AGO}}, variables=_own("consumer")),
    Call("listConsumers", "many", "max=1000"),
    Call("getMessage", "many consumers", "max=1000", variables=_message, prepare=_published(keepOutcomeMs=HOUR_MS)),
    Call("cancelJobs", "many consumers", body=lambda c: {"ids": c.item}, prepare=_all_waiting),
    Call("consume", query=lambda c: f"consumerID=own-{c.number}&batch=1000"),
    Call("consumeByPost", query=lambda c: f"consumerID=own-{c.number}&batch=1000&attempt=1"),
    Call("streamEvents", variables=_own("consumer")),
    Call("deleteConsumer", "new", variables=_own("consumer")),
    Call("patchConsumer", body={"leaseMs": LEASE_MS}),
    Call("pauseConsumer"),
    Call("resumeConsumer"),
    Call("patchTopic", body={"dedupeWindowMs": 60_000}),
    Call("pull", "most, with short leases", body={"max": PULLED, "leaseMs": 1000}),
)
"""These go to the topic of each state."""

OF_QUEUES = (
    Call("getSqsQueue"),
    Call("putSqsQueue", body={"tags": {"team": "media"}}),
    _sqs("SendMessage", {"MessageBody": "job"}),
    _sqs("SendMessageBatch", {"Entries": [{"Id": str(each), "MessageBody": "job"} for each in range(FEW)]}),
    _sqs("ReceiveMessage", {"MaxNumberOfMessages": FEW, "AttributeNames": ["All"]}),
    _sqs("DeleteMessage", lambda c: {"ReceiptHandle": c.item[0]}, prepare=_receipts),
    _sqs("DeleteMessageBatch", _entries, prepare=_receipts),
    _sqs("ChangeMessageVisibility", lambda c: {"ReceiptHandle": c.item[0], "VisibilityTimeout": 0}, prepare=_receipts),
    _sqs("ChangeMessageVisibilityBatch", lambda c: _entries(c, VisibilityTimeout=3600), prepare=_receipts),
    _sqs("GetQueueUrl", lambda c: {"QueueName": c.topic}),
    _sqs("GetQueueAttributes", {"AttributeNames": ["All"]}),
    _sqs("SetQueueAttributes", {"Attributes": {"MaximumMessageSize": "200000"}}),
    _sqs("TagQueue", {"Tags": {"team": "media"}}),
    _sqs("ListQueueTags"),
    _sqs("UntagQueue", {"TagKeys": ["team"]}),
    _sqs("AddPermission", lambda c: {"Label": f"l{c.number}", "AWSAccountIds": [ACCOUNT], "Actions": ["SendMessage"]}),
    _sqs("RemovePermission", lambda c: {"Label": f"l{c.number}"}),
    _sqs("ListDeadLetterSourceQueues"),
    Call(f"{SQS}ListMessageMoveTasks", body=lambda c: {"SourceArn": _arn(c.topic)}),
    Call(f"{SQS}StartMessageMoveTask", body=lambda c: {"SourceArn": _arn(c.topic)}, refusals=(400,)),
    Call(f"{SQS}CancelMessageMoveTask", body={"TaskHandle": "none"}, refusals=(400, 404)),
)
"""These go to the topics that are SQS queues."""

OF_ALL_TOPICS = (
    Call("listTopicNames"),
    Call("listTopics", query="max=1000"),
    Call("listTopics", "the last page", "max=1000&after=z"),
    Call("pullTopics", "a pattern", body={"topics": ["many-1*"], "consumer": CONSUMER}, refusals=(400, 404)),
    Call(
        "pullTopics",
        "100 empty topics",
        body={"topics": [f"none-{each}" for each in range(100)], "consumer": CONSUMER, "waitMs": 200},
    ),
    Call("getMetrics"),
    Call("getOverview"),
    Call("getOverview", "stream", headers=STREAM),
    Call("getActivity"),
    Call("listTopicActivity", query=lambda c: f"max=100&offset={c.number % FEW}"),
    Call("listConsumerActivity", query=lambda c: f"max=100&offset={c.number % FEW}"),
    Call("listAllSchedules", query="max=100"),
)
"""These read many topics. They are called again with a second shard, and with a token that sees few topics."""

OF_THE_NODE = (
    *OF_ALL_TOPICS,
    Call("putTopic", body={"partitions": 256}, variables=_own("topic")),
    Call("applyDeclaration", query="dryRun=true&waitMs=600000", body={"documents": [{"content": DECLARED}]}),
    Call("createMessages", "largest", body=[JOB] * 10_000, variables={"topic": "own-0"}),
    Call("createMessage", "largest", body={"message": ["job"] * 140_000}, variables={"topic": "own-0"}),
    Call("createMessage", "60 KB", body={"message": [[1]] * 12_000}, variables={"topic": "own-0"}),
    _steps("fan-out", [5, PULLED]),
    _steps("fan-in", [PULLED] * 5, fan_in=PULLED),
    _steps("many-consumers", [100], has_many_consumers=True),
    _steps("counted", [10, PULLED], "getFlowProgress"),
    _steps("retried", [10, PULLED], "retryFlow"),
    _steps("cancelled", [10, PULLED], "cancelFlow"),
    Call(
        "answerFlow",
        body={"topic": "reviews", "answer": "x" * 16_000},
        variables=lambda c: {"topic": "answered", "id": c.item},
        prepare=lambda topic, count: _published(keepOutcomeMs=HOUR_MS)(Topic(topic.node, "answered"), count),
    ),
    Call(
        "reopenQuestion",
        body={"lease": f"0.0.{'0' * 32}", "error": "x" * 1000},
        variables={"topic": "answered"},
        refusals=(409,),
    ),
    Call("deleteTopic", "new", variables=_own("topic")),
    Call(f"{SQS}CreateQueue", body=lambda c: {"QueueName": f"queue-{c.number}"}),
    Call(f"{SQS}ListQueues", body={}),
    Call(f"{SQS}ListQueues", "a prefix", body={"QueueNamePrefix": "z"}),
    Call(f"{SQS}SendMessage", "largest", body={"QueueUrl": _url("queue-0"), "MessageBody": "x" * 1_000_000}),
    Call(f"{SQS}DeleteQueue", body=lambda c: {"QueueUrl": _url(f"queue-{c.number}")}),
    *map(Call, ("getLiveness", "getReadiness", "getCluster", "getBackup", "getDashboard", "getOpenapi", "getDocs")),
    Call("getStart"),
    Call("resetClock"),
    Call("checkData"),
    Call("getDashboardFile", variables={"file": "main.js"}),
    Call("getQuorumCritical", refusals=(503,)),
    Call("listClusterEvents", query="max=500"),
    Call("listClusterEvents", "stream", "max=500", headers=STREAM),
    Call("moveLeader", body={"to": "n1"}),
    # A node without peers refuses these two.
    Call("addMember", body={"id": "n1", "address": "127.0.0.1:0"}, refusals=(400, 409)),
    Call("removeMember", variables={"member": "n9"}, refusals=(400, 404, 409)),
)

OF_SHARDS = (
    Call("addShard", body={"name": OTHER_SHARD}),
    Call("listShards"),
    Call("listFamilies", query="max=100000", variables={"shard": "shard-0"}),
    Call("patchShard", body={"open": False}),
    Call("placeFamily", body={"shard": OTHER_SHARD}, variables=_own("family")),
    Call("getFamily", variables=_own("family")),
    Call("publish", "relayed", body=JOB, variables=_own("topic")),
    Call("peek", "relayed", variables=_own("topic")),
    *OF_ALL_TOPICS,
    Call("moveFamilies", body=lambda c: {"families": [f"own-{c.number}"]}, variables={"shard": "shard-0"}),
    Call("listMoves", variables={"shard": "shard-0"}),
    # These repair what this cluster does not need, or would end the second shard.
    Call("abortMove", body={"families": ["none"]}, refusals=(400, 404, 409)),
    Call("acceptShard", body={}, refusals=(409,)),
    Call("adoptShards", body={}, refusals=(409,)),
    Call("removeShard", variables={"shard": "none"}, refusals=(404,)),
)
"""These run once the node of the second shard has started."""

OF_TOKENS = (
    Call("createToken", body=lambda c: {"name": f"own-{c.number}", "roles": ["consume:own-*"]}),
    Call("listTokens"),
    Call("getTokenKeys", variables=_own("token")),
    Call("listTokenSchedules", query="max=1000&shard=shard-0", variables=_own("token")),
    Call("changeTokenRoles", body={"grant": ["track:own-*"]}, variables=_own("token")),
    Call("revokeToken", variables=_own("token")),
)
"""These run once access control is on."""

TENANT = {
    "name": "tenant",
    "roles": ["publish:many-9*", "consume:many-9*", "publish:none-*", "consume:none-*"],
    "quotas": {"storedBytes": 10**12, "rememberedKeys": 10**6, "inFlight": 10**5},
}
OF_A_TENANT = (
    Call(
        "createMessage", body=JOB, variables={"topic": "many-9"}, headers=lambda c: {"Idempotency-Key": str(c.number)}
    ),
    Call("pull", body={}, variables={"topic": "many-9"}),
    *(call for call in OF_ALL_TOPICS if call.operation != "getMetrics"),
)
"""These have a token whose quotas and roles cover a part of the topics."""

DESTROYING_QUEUES = (_sqs("PurgeQueue"),)
DESTROYING = (
    Call("limitKey", body=lambda c: {"partitionKey": f"own-{c.number}", "maxInFlight": 20, "rate": "20/s"}),
    Call("listKeyLimits", query="max=1000"),
    Call("deleteOutcomes"),
    Call("getTopic", "after deleteOutcomes", prepare=_swept),
    Call("seekConsumer", body={"to": "earliest"}),
    Call("pull", "after a seek", body={"max": FEW}),
    Call("purgeTopic", query="delayed=true"),
    Call("pull", "after a purge", body={"max": FEW}),
    Call("deleteConsumer"),
    Call("deleteTopic"),
)
"""These come last."""

ALL = (*OF_TOPICS, *OF_QUEUES, *OF_THE_NODE, *OF_SHARDS, *OF_TOKENS, *OF_A_TENANT, *DESTROYING_QUEUES, *DESTROYING)
