"""One fair topic on which as many features as possible meet.

The topic has keys that take turns, a limit for each key, two priorities, delays and quotas, and it is also an SQS
queue. Messages arrive over HTTP, through SQS and from the Python producer, and some are changed or cancelled while
they wait. Five consumers receive all of them, each in another way.

The consumers are not created in the order of their names. A restarted node loads them in that order, so anything that
depends on the order of creation makes the replicas differ.
"""

import asyncio
from typing import Any

from falconq_cluster.client import NewMessage, ProblemError
from tests.soak.bounds import DEDUPE_WINDOW_MS
from tests.soak.deliveries import Message, Subscription
from tests.soak.publishing import KEPT, Ledger
from tests.soak.sqs import Sqs
from tests.soak.sqs_queues import send_standard
from tests.soak.workers import ClientWorker, Forwarder, NativeWorker, SharedTopic, SqsWorker, client_of
from tests.soak.world import CONFLICT, World, drain, make_consumer, make_topic, required, take

KEYS = 16
KEY_LIMIT, MESSAGES_PER_KEY = 4, 3
BURST, EDITS = 24, 8
"""The last `EDITS` messages of a burst are edited. Their key's limit keeps them waiting for a few pulls."""
MISSING = 404
HOUR_MS = 3_600_000
INVOICES = "renders.invoices"


class Tenants(SharedTopic):
    name, topic = "fairness", "renders"
    features = (
        "cancel on a fair topic",
        "change on a fair topic",
        "edit of a delayed message",
        "pull with messagesPerKey",
        "release",
        "forward",
        "Python producer",
        "Python worker on renders",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._invoices = Ledger()

    async def prepare(self) -> None:
        world, topic = self.world, self.topic
        await make_topic(
            world,
            topic,
            partitions=2,
            fairness="key",
            maxInFlightPerKey=KEY_LIMIT,
            maxDeliveries=0,
            retry={"minMs": 100, "maxMs": 1000},
            retention={"acked": True},
            dedupeWindowMs=DEDUPE_WINDOW_MS,
        )
        await make_topic(world, INVOICES, **KEPT)
        await make_consumer(world, INVOICES, "books")
        self._publisher = await world.create_token(f"publish:{topic}", quotas={"publishesPerSecond": 100})
        self._sqs = Sqs(world, self._publisher)
        token = await world.create_token(f"consume:{topic}", f"publish:{INVOICES}", quotas={"inFlight": 1000})

        workers = await self._subscribe("workers")
        owner = Sqs(world, await world.create_token(f"manage:{topic}"))
        required(await owner.retry("CreateQueue", QueueName=topic))
        self.subscriptions.append(queue := Subscription(self.catalog, "sqs", key_limit=KEY_LIMIT))
        audit = await self._subscribe("audit", is_ordered=True)
        previews = await self._subscribe("previews", is_ordered=True)
        billing = await self._subscribe("billing")

        self.publishers = [self._publish_and_edit, self._publish_and_edit, self._produce, self._send]
        self.workers = [
            *(NativeWorker(each, token).step for each in (workers, workers, audit, audit)),
            *(SqsWorker(queue, token).step for _ in range(2)),
            ClientWorker(previews, token).step,
            Forwarder(billing, token, INVOICES, self._invoices).step,
            self._read_invoices,
        ]

    async def _subscribe(self, consumer: str, *, is_ordered: bool = False) -> Subscription:
        settings = {"ordering": "key", "messagesPerKey": MESSAGES_PER_KEY} if is_ordered else {}
        await make_consumer(self.world, self.topic, consumer, **settings)
        limit = MESSAGES_PER_KEY if is_ordered else KEY_LIMIT
        self.subscriptions.append(Subscription(self.catalog, consumer, is_ordered=is_ordered, key_limit=limit))
        return self.subscriptions[-1]

    def random_key(self) -> str:
        return f"tenant-{self.world.rng.randrange(KEYS)}"

    async def _publish_and_edit(self) -> None:
        """Publishes a burst for one key, and edits its last messages concurrently, so that they share log entries."""
        world, key, publisher = self.world, self.random_key(), f"burst-{self.world.number()}"
        delays = [0] * (BURST - 2) + [world.rng.randrange(500, 3000) for _ in range(2)]
        messages = [self.catalog.add(key, delay_ms=delay_ms, publisher=publisher) for delay_ms in delays]
        headers = self._publisher.headers | {"Idempotency-Key": publisher}
        path, body = f"/v1/topics/{self.topic}/messages:batch?atomic=true", [each.as_json() for each in messages]
        outcome = await world.retry("POST", path, "atomic batch", json=body, headers=headers)
        self.catalog.published(messages, outcome)
        if outcome.is_ok:
            edited = zip(messages[-EDITS:], outcome.body["results"][-EDITS:], strict=True)
            await asyncio.gather(*(self._edit(message, result["id"]) for message, result in edited))
        await asyncio.sleep(0.5)

    async def _edit(self, message: Message, message_id: str) -> None:
        """Cancels a message or raises its priority. It is too late if any consumer has received the message."""
        world, path = self.world, f"/v1/topics/{self.topic}/messages/{message_id}"
        arguments: dict[str, Any] = {"headers": self._publisher.headers, "allowed": {CONFLICT, MISSING}}
        message.stream = None
        if is_cancel := world.rng.random() < 0.6:
            outcome = await world.retry("DELETE", path, "edit request", **arguments)
        else:
            outcome = await world.retry("PATCH", path, "edit request", json={"priority": "high"}, **arguments)
        message.edit = f"{outcome.status} for {'cancel' if is_cancel else 'change'}, {outcome.follows_unknown=}"
        # A message is missing if a lost attempt cancelled it, but also if all consumers have acknowledged it.
        may_be_done = outcome.status == MISSING and outcome.follows_unknown
        is_done = outcome.status < 300
        if is_cancel and (is_done or may_be_done):
            self.catalog.set_state([message], "cancelled" if is_done else "unknown")
        elif is_done or may_be_done:
            message.priorities = {"high"} if is_done else {"low", "high"}
        if is_done:
            world.counts[f"{'cancel' if is_cancel else 'change'} on a fair topic"] += 1
            world.counts["edit of a delayed message"] += message.delay_ms > 0

    async def _produce(self) -> None:
        """Publishes with the Python producer. A long time to live on some messages must not change their order."""
        world, publisher = self.world, f"producer-{self.world.number()}"

        def on_delivery(sent: NewMessage, error: ProblemError | None) -> None:
            if error is None:
                self.catalog.set_state([self.catalog.messages[sent.message]], "stored")
                world.counts["Python producer"] += 1
            else:
                world.fail("the Python producer survives outages", f"{sent}: {error!r}")

        client = client_of(world, self._publisher)
        async with client, client.producer(self.topic, on_delivery=on_delivery) as producer:
            for _ in range(5):
                key, priority = self.random_key(), world.rng.choice(("low", "high"))
                for ttl_ms in (None, HOUR_MS, None):
                    value = self.catalog.add(key, priority=priority, publisher=publisher).value
                    await producer.publish(value, partition_key=key, priority=priority, ttl_ms=ttl_ms)
                await asyncio.sleep(0.2)

    async def _send(self) -> None:
        await send_standard(self._sqs, self.catalog, self.random_key())
        await asyncio.sleep(0.2)

    async def _read_invoices(self) -> None:
        messages, _ = await take(self.world, INVOICES, "books", 100)
        for message in messages:
            self._invoices.receive(self.world, INVOICES, message)
        await asyncio.sleep(0.3)

    async def remaining(self) -> int:
        path = f"/v1/topics/{self.topic}/consumers?consistency=linearizable"
        consumers = (await self.world.retry("GET", path, "monitoring request")).body["consumers"]
        for consumer in consumers:
            if any(consumer["lost"].values()):
                self.world.fail("retention removes no unsettled message", f"{consumer}")
        return sum(sum(each["lag"].values()) + each["inFlight"] + each["returned"] for each in consumers)

    async def finish(self) -> None:
        await super().finish()
        for message, _ in await drain(self.world, INVOICES, "books"):
            self._invoices.receive(self.world, INVOICES, message)
        self._invoices.check(self.world, INVOICES)
