"""Workers for each protocol, which report to a `Subscription`, and the actor that runs them on a shared topic.

A worker acknowledges most messages. It fails the others, or abandons their leases as if it had crashed. For an ordered
consumer, it returns a key's later messages unprocessed after a failure. Once the load stops, nothing fails any more.
"""

import asyncio
import hashlib
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from falconq_cluster.client import AsyncClient, RetryLater
from falconq_cluster.client.answers import Message as ClientMessage
from falconq_cluster.server.sqs.sending import sequence_number
from tests.soak.deliveries import Catalog, Delivery, Subscription
from tests.soak.leases import CERTAIN_SECONDS, LEASE_MS
from tests.soak.publishing import Ledger, value_of
from tests.soak.sqs import INVALID, Sqs
from tests.soak.world import CONFLICT, Actor, Outcome, Token, World, failed_leases

PAUSE_SECONDS = 0.05
DRAIN_SECONDS = 90.0
CLIENT_SECONDS = 100.0
"""The Python client retries for this long, which outlasts any outage and stays within the deduplication window."""
BACKLOG_MAX = 300
"""Publishers pause while the slowest consumer is this far behind, so that a slow machine can still drain the topic."""
POISON_EVERY = 25
"""With a dead-letter queue, a message whose value is a multiple of this fails until it has been dead-lettered."""
FAILURE_SHARE, ABANDON_SHARE = 0.05, 0.01

Step = Callable[[], Awaitable[None]]


def client_of(world: World, token: Token) -> AsyncClient:
    """Returns a Python client, which either finds each topic's shard itself or lets the nodes relay."""
    urls = [node.url for node in world.nodes]
    return AsyncClient(urls, token=token.secret, timeout_s=CLIENT_SECONDS, direct=world.rng.random() < 0.5)


class Worker:
    """The part that all workers share: deciding what becomes of each delivery."""

    def __init__(self, subscription: Subscription, token: Token) -> None:
        self.subscription = subscription
        self.world = subscription.catalog.world
        self.topic = subscription.catalog.topic
        self.token = token

    def decide(self, deliveries: Sequence[Delivery]) -> list[str]:
        """Returns `ack`, `nack`, `release` or `abandon` for each delivery."""
        blocked: set[str] = set()
        verdicts = []
        for delivery in deliveries:
            verdict = "release" if delivery.key in blocked else self._verdict(delivery.value)
            if verdict != "ack" and self.subscription.is_ordered:
                blocked.add(delivery.key)
            verdicts.append(verdict)
        return verdicts

    def _verdict(self, value: int) -> str:
        subscription = self.subscription
        if 0 < subscription.receives_max == subscription.received[value] - 1:
            self.world.counts[f"dead letter moved back to {self.topic}"] += 1
        if self.world.is_stopping.is_set():
            return "ack"
        if value % POISON_EVERY == 0 and subscription.received[value] <= subscription.receives_max:
            return "nack"
        roll = self.world.rng.random()
        return "abandon" if roll < ABANDON_SHARE else "nack" if roll < FAILURE_SHARE else "ack"


class NativeWorker(Worker):
    """Pulls and settles over HTTP."""

    @property
    def path(self) -> str:
        return f"/v1/topics/{self.topic}/consumers/{self.subscription.consumer}"

    async def pull(self) -> list[tuple[Delivery, str]]:
        """Returns the deliveries of one pull, each with its lease id."""
        body = {"max": self.world.rng.randrange(1, 20), "waitMs": 300, "leaseMs": LEASE_MS}
        pull = await self.world.request("POST", f"{self.path}/pull", "pull", json=body, headers=self.token.headers)
        found = pull.body["deliveries"] if pull.is_ok and pull.body else []
        deliveries = [Delivery(value_of(each), each["partitionKey"], each["priority"]) for each in found]
        self.subscription.delivered(deliveries, pull)
        if self.subscription.is_ordered and len({each.key for each in deliveries}) < len(deliveries):
            self.world.counts["pull with messagesPerKey"] += 1
        return [(delivery, each["lease"]["id"]) for delivery, each in zip(deliveries, found, strict=True)]

    async def step(self) -> None:
        pulled = await self.pull()
        body: dict[str, list[Any]] = {"ack": [], "nack": [], "release": []}
        for (delivery, lease), verdict in zip(pulled, self.decide([each for each, _ in pulled]), strict=True):
            if verdict != "abandon":
                self.subscription.leases.changing(delivery.value)
                body[verdict].append({"id": lease, "delayMs": 50} if verdict == "nack" else lease)
        if not any(body.values()):
            return
        acked = {lease: delivery.value for delivery, lease in pulled if lease in body["ack"]}
        self.subscription.acking(acked.values())
        outcome = await self.world.request(
            "POST", f"{self.path}/ack", "settlement", json=body, headers=self.token.headers, allowed={CONFLICT}
        )
        failed = failed_leases(outcome) if outcome.is_ok else set(acked) if outcome.kind == "refused" else set()
        for lease, value in acked.items():
            is_confirmed = outcome.is_ok and lease not in failed
            self.subscription.ack_ended(
                value, has_failed=lease in failed, confirmed=outcome.ended if is_confirmed else None
            )
        if outcome.is_ok:
            self.world.counts["release"] += len(set(body["release"]) - failed)


class Forwarder(NativeWorker):
    """Acknowledges each message and publishes its result atomically, so each must have exactly one result."""

    def __init__(self, subscription: Subscription, token: Token, target: str, results: Ledger) -> None:
        super().__init__(subscription, token)
        self._target = target
        self._results = results

    async def step(self) -> None:
        pulled = await self.pull()
        if not pulled:
            return
        values = [delivery.value for delivery, _ in pulled]
        body = {
            "ack": [lease for _, lease in pulled],
            "topic": self._target,
            "messages": [{"message": value} for value in values],
        }
        self._results.maybe.update(values)
        self.subscription.acking(values)
        outcome = await self.world.retry(
            "POST", f"{self.path}/forward", "forward", json=body, headers=self.token.headers, allowed={CONFLICT}
        )
        is_done = outcome.status < 300
        for value in values:
            self.subscription.ack_ended(value, has_failed=not is_done, confirmed=outcome.ended if is_done else None)
        if is_done:
            self._results.sure.update(values)


class SqsWorker(Worker):
    """Receives, deletes and changes visibility through SQS, one message at a time or in batches."""

    def __init__(self, subscription: Subscription, token: Token) -> None:
        super().__init__(subscription, token)
        self._sqs = Sqs(self.world, token)

    async def step(self) -> None:
        attempt = {"ReceiveRequestAttemptId": str(self.world.number())} if self.subscription.is_ordered else {}
        # A repeated attempt is invalid once its messages have changed.
        receive = await self._sqs.retry(
            "ReceiveMessage",
            allowed={INVALID} if attempt else (),
            QueueUrl=self.topic,
            MaxNumberOfMessages=self.world.rng.choice((1, 10, 10)),
            VisibilityTimeout=LEASE_MS // 1000,
            WaitTimeSeconds=1,
            MessageSystemAttributeNames=["All"],
            **attempt,
        )
        if receive.is_ok and "Code" in receive.body and not receive.follows_unknown:
            self.world.fail("a valid request is not refused", f"ReceiveMessage of {self.topic}: {receive.body}")
        found = receive.body.get("Messages", [])
        deliveries = [self._read(each) for each in found]
        self.subscription.delivered(deliveries, receive)
        deleted, returned = {}, {}
        for each, delivery, verdict in zip(found, deliveries, self.decide(deliveries), strict=True):
            if verdict != "abandon":
                (deleted if verdict == "ack" else returned)[delivery.value] = each["ReceiptHandle"]
        self.subscription.acking(deleted)
        for value, (kind, ended) in (await self._settle("DeleteMessage", deleted)).items():
            # A late delete also succeeds if the message has moved to the dead-letter queue, and then does nothing.
            is_confirmed = kind == "ok" and ended < receive.sent + CERTAIN_SECONDS
            self.subscription.ack_ended(value, has_failed=kind == "refused", confirmed=ended if is_confirmed else None)
        self.subscription.shortened.update(returned)
        await self._settle("ChangeMessageVisibility", returned, VisibilityTimeout=0)

    def _read(self, message: dict[str, Any]) -> Delivery:
        attributes = message["Attributes"]
        if hashlib.md5(message["Body"].encode()).hexdigest() != message["MD5OfBody"]:
            self.world.fail("an SQS message matches its digest", f"{self.topic}: {message}")
        if 0 < self.subscription.receives_max < int(attributes["ApproximateReceiveCount"]):
            self.world.fail("maxReceiveCount limits the receives", f"{self.topic}: {message}")
        return Delivery(int(message["Body"]), attributes["MessageGroupId"], copy=attributes.get("SequenceNumber", ""))

    async def _settle(self, action: str, receipts: dict[int, str], **more: int) -> dict[int, tuple[str, float]]:
        """Returns the kind and the time of each receipt's outcome. A receipt that has expired is `refused`."""
        if not receipts:
            return {}
        if len(receipts) == 1:
            [(value, receipt)] = receipts.items()
            outcome = await self._sqs.request(
                action, allowed={INVALID}, QueueUrl=self.topic, ReceiptHandle=receipt, **more
            )
            return {value: ("refused" if outcome.is_ok and "Code" in outcome.body else outcome.kind, outcome.ended)}
        entries = [{"Id": str(value), "ReceiptHandle": receipt, **more} for value, receipt in receipts.items()]
        outcome = await self._sqs.request(f"{action}Batch", QueueUrl=self.topic, Entries=entries)
        return {value: (kind, outcome.ended) for value, kind in entry_kinds(outcome, list(receipts)).items()}


def entry_kinds(outcome: Outcome, values: Sequence[int]) -> dict[int, str]:
    """Returns the kind of outcome of each entry of an SQS batch whose ids are these values."""
    kinds = dict.fromkeys(values, outcome.kind)
    for failed in outcome.body.get("Failed", []):
        kinds[int(failed["Id"])] = "refused" if failed["SenderFault"] else "unknown"
    return kinds


class ClientWorker(Worker):
    """Runs the Python client's worker for a few seconds, and then stops it."""

    async def step(self) -> None:
        async with client_of(self.world, self.token) as client:
            worker = client.worker(self.topic, self.subscription.consumer, concurrency=10, lease_ms=LEASE_MS)
            worker.handler(self._handle)
            stop = asyncio.get_running_loop().call_later(self.world.rng.uniform(2, 8), worker.stop)
            try:
                await worker.run()
            finally:
                stop.cancel()

    async def _handle(self, message: ClientMessage) -> None:
        copy = sequence_number(message.id) if self.topic.endswith(".fifo") else ""
        delivery = Delivery(int(message.message), message.partition_key or "", message.priority, copy)
        self.subscription.delivered([delivery], None)
        # The library may release or lose a lease without telling the handler.
        self.subscription.shortened.add(delivery.value)
        await asyncio.sleep(self.world.rng.uniform(0, 0.01))
        if self.decide([delivery]) != ["ack"]:
            raise RetryLater(0.05)
        self.subscription.acking([delivery.value])
        self.subscription.ack_ended(delivery.value)
        self.world.counts[f"Python worker on {self.topic}"] += 1


class SharedTopic(Actor):
    """Runs publishers and workers on one topic. At the end, the workers drain it, and nothing may be missing."""

    topic = ""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.catalog = Catalog(world, self.topic)
        self.subscriptions: list[Subscription] = []
        self.publishers: list[Step] = []
        self.workers: list[Step] = []

    @property
    def concurrency(self) -> int:
        return len(self.publishers) + len(self.workers)

    @property
    def has_room(self) -> bool:
        return max(subscription.backlog for subscription in self.subscriptions) < BACKLOG_MAX

    async def step(self, task: int) -> None:
        if task >= len(self.publishers):
            await self.workers[task - len(self.publishers)]()
        elif self.has_room:
            await self.publishers[task]()
        await asyncio.sleep(PAUSE_SECONDS)

    @abstractmethod
    async def remaining(self) -> int:
        """Returns the number of messages that the cluster still has to deliver."""

    async def finish(self) -> None:
        is_drained = asyncio.Event()

        async def work(step: Step) -> None:
            while not is_drained.is_set():
                await step()
                await asyncio.sleep(PAUSE_SECONDS)

        async with asyncio.TaskGroup() as tasks:
            for step in self.workers:
                tasks.create_task(work(step))
            end = time.monotonic() + DRAIN_SECONDS
            while (remaining := await self.remaining()) or any(s.lost() or s.misordered() for s in self.subscriptions):
                if time.monotonic() > end:
                    break
                await asyncio.sleep(0.5)
            is_drained.set()
        if remaining:
            self.world.fail("workers can drain a topic", f"{self.topic} still has {remaining} messages")
        for subscription in self.subscriptions:
            subscription.check_end()
