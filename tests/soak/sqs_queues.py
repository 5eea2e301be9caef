"""A standard and a FIFO queue of SQS, each with a dead-letter queue and move tasks, and the management actions.

Some messages fail until they are dead-lettered. Move tasks bring them back, and some tasks are cancelled on the way.
Every message must be deleted in the end. In the FIFO queue, only a dead letter may be overtaken within its group.
"""

import asyncio
import json
import time
from typing import Any

from tests.soak.deliveries import Catalog, Message, Subscription
from tests.soak.sqs import INVALID, QUERY, Sqs, arn_of, feature_of
from tests.soak.workers import ClientWorker, NativeWorker, SharedTopic, SqsWorker, entry_kinds
from tests.soak.world import Actor, Outcome, Token, required

GROUPS = 12
RECEIVES_MAX = 3
NO_QUEUE = "QueueDoesNotExist"
STALE_READS_MAX = 10
CATCH_UP_SECONDS = 0.9
"""A node tries for a second to catch up with the leader. A response that comes sooner must not be stale."""


def _entry(message: Message) -> dict[str, Any]:
    return {"MessageBody": str(message.value), "MessageGroupId": message.key}


async def send_standard(sqs: Sqs, catalog: Catalog, group: str) -> None:
    """Sends to a standard queue in one of three ways. It never retries, because that could store a message twice."""
    rng, queue = catalog.world.rng, catalog.topic
    if rng.random() < 0.5:
        message = catalog.add(group, delay_ms=rng.choice((0, 0, 1000)))
        parameters = _entry(message) | {"DelaySeconds": message.delay_ms // 1000}
        outcome = await sqs.request("SendMessage", is_query=rng.random() < 0.5, QueueUrl=queue, **parameters)
        catalog.published([message], outcome)
        return
    messages = [catalog.add(group, priority=rng.choice(("low", "high"))) for _ in range(rng.randrange(2, 6))]
    entries = [
        _entry(each)
        | {"Id": str(each.value)}
        | {"MessageAttributes": {"falconq.priority": {"DataType": "String", "StringValue": each.priority}}}
        for each in messages
    ]
    outcome = await sqs.request("SendMessageBatch", QueueUrl=queue, Entries=entries)
    for value, kind in entry_kinds(outcome, [each.value for each in messages]).items():
        catalog.set_state([catalog.messages[value]], {"ok": "stored", "refused": "refused"}.get(kind, "unknown"))


class RedrivenQueue(SharedTopic):
    """A queue with a dead-letter queue, which move tasks keep emptying."""

    name = "sqs"
    dead_queue = ""

    async def create(self) -> tuple[Subscription, Token]:
        """Creates both queues, and returns the subscription and a token for workers."""
        roles = [
            f"{role}:{queue}" for role in ("publish", "consume", "manage") for queue in (self.topic, self.dead_queue)
        ]
        token = await self.world.create_token(*roles)
        self.sqs = Sqs(self.world, token)
        is_fifo = self.topic.endswith(".fifo")
        attributes = {"FifoQueue": "true"} if is_fifo else {}
        required(await self.sqs.retry("CreateQueue", QueueName=self.dead_queue, Attributes=attributes))
        policy = {"deadLetterTargetArn": arn_of(self.dead_queue), "maxReceiveCount": RECEIVES_MAX}
        attributes |= {"RedrivePolicy": json.dumps(policy)}
        required(await self.sqs.retry("CreateQueue", QueueName=self.topic, Attributes=attributes))
        subscription = Subscription(self.catalog, "sqs", is_ordered=is_fifo, receives_max=RECEIVES_MAX)
        self.subscriptions = [subscription]
        self.workers = [SqsWorker(subscription, token).step, SqsWorker(subscription, token).step, self._move]
        return subscription, token

    def random_group(self) -> str:
        return f"group-{self.world.rng.randrange(GROUPS)}"

    async def _move(self) -> None:
        """Starts a move task unless one is running. A slow task is cancelled at once."""
        world, source = self.world, arn_of(self.dead_queue)
        sources = await self.sqs.retry("ListDeadLetterSourceQueues", QueueUrl=self.dead_queue)
        if [url.rpartition("/")[2] for url in sources.body["queueUrls"]] != [self.topic]:
            world.fail("a dead-letter queue lists its source", f"{self.dead_queue}: {sources.body}")
        tasks = (await self.sqs.retry("ListMessageMoveTasks", SourceArn=source)).body.get("Results", [])
        if any(task["Status"] == "FAILED" for task in tasks):
            world.fail("a move task does not fail", f"{tasks}")
        if not any(task["Status"] == "RUNNING" for task in tasks):
            is_first = not world.counts[feature_of("CancelMessageMoveTask")]
            is_slow = not world.is_stopping.is_set() and world.rng.random() < (0.7 if is_first else 0.3)
            options = {"MaxNumberOfMessagesPerSecond": 1} if is_slow else {}
            options |= {"DestinationArn": arn_of(self.topic)} if world.rng.random() < 0.5 else {}
            # An earlier start whose outcome was unknown may have begun a task in the meantime.
            started = await self.sqs.request("StartMessageMoveTask", allowed={INVALID}, SourceArn=source, **options)
            if is_slow and "TaskHandle" in started.body:
                await self.sqs.retry("CancelMessageMoveTask", allowed={INVALID}, TaskHandle=started.body["TaskHandle"])
        await asyncio.sleep(0.5 if world.is_stopping.is_set() else 2.0)

    async def remaining(self) -> int:
        return await self.sqs.depth(self.topic) + await self.sqs.depth(self.dead_queue)


class StandardQueue(RedrivenQueue):
    """A standard queue whose groups take turns. A native worker shares the consumer with the SQS clients."""

    topic, dead_queue = "mails", "mails-failed"
    features = (
        QUERY,
        "dead letter moved back to mails",
        *map(feature_of, ("SendMessage", "SendMessageBatch", "ReceiveMessage", "DeleteMessage", "DeleteMessageBatch")),
        *map(feature_of, ("ChangeMessageVisibility", "ChangeMessageVisibilityBatch", "ListDeadLetterSourceQueues")),
        *map(feature_of, ("StartMessageMoveTask", "ListMessageMoveTasks", "CancelMessageMoveTask")),
    )

    async def prepare(self) -> None:
        subscription, token = await self.create()
        self.publishers = [self._send]
        self.workers.append(NativeWorker(subscription, token).step)

    async def _send(self) -> None:
        await send_standard(self.sqs, self.catalog, self.random_group())


class FifoQueue(RedrivenQueue):
    """A FIFO queue. The Python worker shares the consumer with the SQS clients."""

    topic, dead_queue = "payments.fifo", "payments-failed.fifo"
    features = ("duplicate FIFO send", "dead letter moved back to payments.fifo", "Python worker on payments.fifo")

    async def prepare(self) -> None:
        subscription, token = await self.create()
        self.publishers = [self._send]
        self.workers.append(ClientWorker(subscription, token).step)

    async def _send(self) -> None:
        """Sends a batch until all of it is stored, and sometimes once more. Deduplication must store it once."""
        world, group = self.world, self.random_group()
        messages = [self.catalog.add(group, publisher="sender") for _ in range(world.rng.randrange(1, 5))]
        entries = [_entry(m) | {"Id": str(m.value), "MessageDeduplicationId": str(m.value)} for m in messages]
        numbers = await self._send_all(entries)
        self.catalog.set_state(messages, "stored")
        for message in messages:
            message.copies.add(numbers[message.value])
        if list(numbers.values()) != sorted(numbers.values()):
            world.fail("sequence numbers increase", f"{numbers}")
        if world.rng.random() < 0.2:
            if (again := await self._send_all(entries)) != numbers:
                world.fail("a duplicate FIFO send returns the first result", f"{numbers}, then {again}")
            world.counts["duplicate FIFO send"] += 1

    async def _send_all(self, entries: list[dict[str, Any]]) -> dict[int, str]:
        """Returns the sequence number of each value, in the order of the values."""
        while True:
            outcome = required(await self.sqs.retry("SendMessageBatch", QueueUrl=self.topic, Entries=entries))
            if not outcome.body.get("Failed"):
                return dict(sorted((int(each["Id"]), each["SequenceNumber"]) for each in outcome.body["Successful"]))
            await asyncio.sleep(0.1)


class QueueAdministration(Actor):
    """Creates a queue, changes it in every way, purges it and deletes it."""

    name = "sqs"
    features = (
        *map(feature_of, ("CreateQueue", "GetQueueUrl", "ListQueues", "SetQueueAttributes", "GetQueueAttributes")),
        *map(feature_of, ("TagQueue", "UntagQueue", "ListQueueTags", "AddPermission", "RemovePermission")),
        *map(feature_of, ("PurgeQueue", "DeleteQueue")),
    )

    async def prepare(self) -> None:
        self._sqs = Sqs(self.world, await self.world.create_token("manage:temporary-*", "publish:temporary-*"))

    async def step(self, task: int) -> None:
        name = f"temporary-{self.world.number()}"
        outcomes: list[Outcome] = []

        async def call(action: str, **parameters: Any) -> dict[str, Any]:
            outcomes.append(await self._sqs.retry(action, **parameters))
            return outcomes[-1].body

        def expect(check: str, given: object, expected: object) -> None:
            # An attempt with an unknown outcome may take effect after later requests.
            if given != expected and not any(outcome.follows_unknown for outcome in outcomes):
                self.world.fail(check, f"{name}: got {given!r}, expected {expected!r}")

        await call("CreateQueue", QueueName=name)
        found = await call("GetQueueUrl", QueueName=name)
        listed = await call("ListQueues", QueueNamePrefix=name)
        names = [url.rpartition("/")[2] for url in [found.get("QueueUrl", ""), *listed.get("QueueUrls", [])[:1]]]
        expect("a new queue can be found", names, [name, name])
        await call("SetQueueAttributes", QueueUrl=name, Attributes={"VisibilityTimeout": "77"})
        await call("TagQueue", QueueUrl=name, Tags={"team": "mail", "stage": "test"})
        await call("UntagQueue", QueueUrl=name, TagKeys=["stage"])
        expect("a queue keeps its tags", (await call("ListQueueTags", QueueUrl=name)).get("Tags"), {"team": "mail"})
        permission = {"QueueUrl": name, "Label": "senders", "allowed": {INVALID}}
        await call("AddPermission", AWSAccountIds=["111122223333"], Actions=["SendMessage"], **permission)
        await call("RemovePermission", **permission)
        await call("SendMessage", QueueUrl=name, MessageBody="purged")
        await call("PurgeQueue", QueueUrl=name)
        # A node without a leader shows what it has, so a read may be stale. A change that was lost never shows.
        for _ in range(STALE_READS_MAX):
            shown = (await call("GetQueueAttributes", QueueUrl=name, AttributeNames=["All"])).get("Attributes", {})
            settings = [shown.get(each) for each in ("VisibilityTimeout", "Policy", "ApproximateNumberOfMessages")]
            if settings == ["77", None, "0"] or time.monotonic() - outcomes[-1].sent < CATCH_UP_SECONDS:
                break
        expect("a queue shows its changes", settings, ["77", None, "0"])
        native, headers = f"/v1/topics/{name}/sqs-queue", self.world.admin
        changes = {"tags": {"team": "media"}}
        outcomes.append(await self.world.retry("PUT", native, "queue declared", json=changes, headers=headers))
        read = await self.world.retry("GET", f"{native}?consistency=linearizable", "linearizable read", headers=headers)
        expect("the native API shows a queue", read.body.get("tags"), {"team": "media"})
        await call("DeleteQueue", QueueUrl=name, allowed={NO_QUEUE})
        gone = await call("GetQueueUrl", QueueName=name, allowed={NO_QUEUE})
        expect("a deleted queue is not found", gone.get("Code"), NO_QUEUE)
        await asyncio.sleep(1.0)
