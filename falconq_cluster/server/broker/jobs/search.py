"""Finds the position of a message by its id.

A search runs in steps, so that other work can run in between. One search runs at a time, and the number of waiting ones
is bounded. A message whose outcome is kept needs no search, because one row has its position.
"""

from contextlib import AbstractAsyncContextManager

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.views.delivery_state import MessagePosition


class Search:
    """The searches of one node."""

    def __init__(self, engine: BrokerEngine, service: AsyncEngine, lock: AbstractAsyncContextManager[None]) -> None:
        self._engine = engine
        self._service = service
        self._lock = lock
        """The running search holds this lock."""
        self._count = 0

    async def find(self, topic: str, message: MessageId, deadline_ms: int) -> MessagePosition | None:
        """Returns the message's position, which is valid in this loop iteration only.

        Raises: topic_not_found, overloaded.
        """
        views = self._engine.views()
        known_topic(views, topic)
        if message.log_index > self._engine.raft.applied_index + views.state.imports.id_shift:
            return None  # This node has not applied the publish yet.
        if views.messages.keep_ms(views.state.topics[topic], message.log_index, message.number):
            return await self._search(topic, message, deadline_ms)  # This takes one read, and does not wait.
        if self._count >= self._engine.limits.searches_max:
            text = f"{self._count} requests already search for a message by its id; retry a little later"
            raise FalconQError("overloaded", text)
        self._count += 1
        try:
            async with self._lock:
                return await self._search(topic, message, deadline_ms)
        finally:
            self._count -= 1

    async def _search(self, topic: str, message: MessageId, deadline_ms: int) -> MessagePosition | None:
        wanted = message.log_index, message.number
        while True:
            views = self._engine.views()
            known_topic(views, topic)
            locator = views.locator(topic, [wanted])
            for _ in locator.steps():
                if locator.found:
                    return locator.found[wanted]
                await self._service.rest(0)
                if self._engine.clock.monotonic_ms() >= deadline_ms:
                    text = f"message {message} was not found before the deadline; retry a little later"
                    raise FalconQError("overloaded", text)
                if not self._engine.views().is_same_as(views):
                    break  # A snapshot replaced the state that was searched.
            else:
                return locator.found.get(wanted)
