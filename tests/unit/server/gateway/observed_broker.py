"""A real broker over a cluster of one node in memory. Tests see its requests, and can hold or fail them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import PublishBatch, PublishResult
from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.topics import Purge, SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.publishing import messages_of
from tests.unit.server.broker.loopback import Loopback, settled

BODY = b'{"a": [1,  2.50, "\xc3\xa4"]}'
TIME = "2023-11-14T22:13:21.000Z"
"""The cluster's clock stands at this time until a test advances it."""
NONCE = b"\xab" * 16
LEASE = f"0.4.{NONCE.hex()}"
"""The lease of the first message that `store` has stored."""
READS = ("peek", "replay")
OBSERVED = (
    *(*READS, "pull", "pull_topics", "open_stream", "settle", "set_topic", "delete_topic", "purge_topic"),
    *("set_consumer", "seek_consumer", "pause_consumer", "delete_consumer", "consumer", "consumers_after"),
    *("look_up_job", "change_message", "cancel_message", "dead_letters", "redrive"),
)


class ObservedBroker(Broker):
    """Starts with the empty topics `a`, `b` and `orders`. Its cluster moves whenever it has work."""

    def __init__(self, **limits: int) -> None:
        self.requests: list[Any] = []
        """Each published message, and of other calls the request, or the method's name with its arguments."""
        self.batches: list[PublishBatch] = []
        """The atomic batches."""
        self.waited_for: list[int] = []
        self.asked_rooms: list[int] = []
        self.confirmed_count = self.cancelled_count = self._publishing_count = 0
        self.hold: Callable[[], Awaitable[object]] | None = None
        """Each request awaits this before it has any effect."""
        self.error: Exception | None = None
        """Each request fails with this."""
        self.on_read: Callable[[], object] = lambda: None
        self.use(settled("n1", leader="n1", limits=BrokerLimits(**limits)))
        for name in ("a", "b", "orders"):
            self.add_topic(name)
        for name in OBSERVED:
            setattr(self, name, self._observed(name))

    def use(self, cluster: Loopback) -> None:
        """Becomes the broker of this cluster's leader."""
        self.cluster, node, loop = cluster, cluster.lead, asyncio.get_running_loop()
        node.engine.random_bytes = lambda count: NONCE[:count]
        super().__init__(node.engine, loop)
        self.work = WorkBudget(LoopClock(loop), node.limits.request_work_ms_max)  # The cluster's clock stands still.
        self._begin_publish, self.begin_publish = self.begin_publish, self._begin_observed_publish
        self._check_room, self.check_room = self.check_room, self._check_observed_room
        self._topics_after, self.topics_after = self.topics_after, self._observed_topics_after
        for owner, name in ((node, "request_step"), (node, "ask_read_index"), (cluster.clock, "call_later")):
            setattr(owner, name, self._moving(cluster, getattr(owner, name)))

    @property
    def index(self) -> int:
        """The log index of the latest entry."""
        return len(self.cluster.committed)

    @property
    def next_index(self) -> int:
        return self.index + 1

    def apply(self, operation: ClientOperation) -> None:
        ask = self.cluster.lead.submit(operation)
        self.cluster.settle()
        assert not isinstance(ask.outcome.result, Refused | FalconQError), ask.outcome

    def add_topic(self, name: str, **settings: Any) -> None:
        self.apply(SetTopic(0, name, 0, is_change=False, given=TopicSettings(**settings)))

    def store(
        self, body: bytes = BODY, headers: bytes | None = b'{"h":"v"}', *, topic: str = "orders", count: int = 1
    ) -> str:
        """Stores copies of a message with a high priority and the key `k`, and returns the id of the first.

        A topic's first message gets offset 4, so that a test can tell its offset from its partition.
        """
        record = pack_record(body, "k", headers)
        if topic not in self.topics() or not self.partitions(topic)[0].next_offset:
            self.apply(Append(0, topic, 0, 1, 4, pack_record(b"0") * 4, True))
            self.apply(Purge(0, topic))
        index = self.next_index
        self.apply(Append(0, topic, 0, 1, count, record * count, True))
        return f"{index}.0"

    def _moving(self, cluster: Loopback, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            self._loop.call_soon(self._move, cluster)
            return method(*arguments)

        return call

    def _move(self, cluster: Loopback) -> None:
        if not self._publishing_count:  # A publish that is held must stay in progress.
            cluster.settle()
            cluster.confirm_reads()

    async def _receive(self, request: object) -> None:
        self.requests.append(request)
        if self.hold is not None:
            try:
                await self.hold()
            except asyncio.CancelledError:
                self.cancelled_count += 1
                raise
        if self.error is not None:
            raise self.error

    def _observed(self, name: str) -> Callable[..., Any]:
        method = getattr(self, name)

        async def call(*arguments: Any, **options: Any) -> Any:
            if name in READS:
                self.on_read()
            await self._receive((name, *arguments) if isinstance(arguments[0], str) else arguments[0])
            return await method(*arguments, **options)

        return (lambda request: asyncio.ensure_future(call(request))) if name == "settle" else call

    def _begin_observed_publish(self, batch: PublishBatch, *, done: Any, **options: Any) -> asyncio.Task[None]:
        """Admits the batch at once. `hold` and `error` then act before the cluster applies it."""
        if self.error is not None and not isinstance(self.error, FalconQError):
            raise self.error
        results: list[PublishResult | FalconQError] = []
        pending = self._begin_publish(batch, done=results.append, **options)
        if batch.is_atomic:
            self.batches.append(batch)

        async def finish() -> None:
            try:
                for message in messages_of(batch):
                    await self._receive(message)
                self.cluster.settle()
                done(results[0])
            except FalconQError as error:
                done(error)

        def end(_task: object) -> None:
            pending.cancel()
            self._publishing_count -= 1
            self._move(self.cluster)

        self._publishing_count += 1
        task = self._loop.create_task(finish())
        task.add_done_callback(end)
        return task

    def _check_observed_room(self, size: int, account: Any) -> None:
        self.asked_rooms.append(size)
        self._check_room(size, account)

    def _observed_topics_after(self, *arguments: Any) -> Any:
        self.on_read()
        return self._topics_after(*arguments)

    async def confirm_read(self, deadline_ms: int) -> None:
        self.confirmed_count += 1
        await super().confirm_read(deadline_ms)

    async def wait_index(self, index: int, deadline_ms: int) -> None:
        """Nobody else writes, so a wait for a later index lasts until its deadline."""
        self.waited_for.append(index)
        if index > self.index:
            self._loop.call_soon(setattr, self.cluster.clock, "now_ms", deadline_ms + 1_000)
        await super().wait_index(index, deadline_ms)
