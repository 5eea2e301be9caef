"""Sets and reads the limits that single partition keys have of their own."""

from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.broker.topic_defaults import CreateTopic
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.key_limits import KEY_LIMIT_BYTES, LimitKey
from falconq_cluster.server.machine.delivery.key_limits import key_limit
from falconq_cluster.server.machine.delivery.key_queues import key_hash
from falconq_cluster.server.machine.format.key_limit_rows import NO_KEY_LIMIT, KeyLimitRow
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.stored_settings import NO_RATE
from falconq_cluster.server.machine.views.keys import key_limits


class KeyLimits:
    """Serves the requests about keys' own limits on one node. Each method raises FalconQError."""

    def __init__(self, engine: BrokerEngine, waits: AsyncEngine, create_topic: CreateTopic) -> None:
        self._engine = engine
        self._waits = waits
        self._create_topic = create_topic

    async def put(
        self, topic: str, limit: KeyLimitRow, *, usage: Usage | None, wants_work_queue: bool | None, deadline_ms: int
    ) -> int:
        """Replaces the key's limits, and returns the log index of that. A missing topic is created as by a publish."""
        if usage is not None and self._is_new(topic, limit):
            usage.check_stored(KEY_LIMIT_BYTES)
            usage.take_result(KEY_LIMIT_BYTES)
        if self._engine.would_create(topic):
            await self._create_topic(topic, deadline_ms, wants_work_queue=wants_work_queue)
        operation = LimitKey(NO_DEADLINE, topic, limit.key, limit.in_flight_max, limit.rate)
        return await self._waits.apply(operation, deadline_ms)

    def _is_new(self, topic: str, limit: KeyLimitRow) -> bool:
        """Changing or removing a key's limits needs no room."""
        if not limit.in_flight_max and limit.rate == NO_RATE:
            return False
        return self._engine.topic_row(topic) is None or self.get(topic, limit.key) is None

    def why_same(self, topic: str, limit: KeyLimitRow) -> str | None:
        """Returns why `put` would change nothing, as far as this node knows."""
        if self._engine.topic_row(topic) is None:
            return None
        if (known := self.get(topic, limit.key)) is not None:
            return "the key already had these limits" if known == limit else None
        return None if limit.in_flight_max or limit.rate != NO_RATE else "the key had no limits of its own"

    def get(self, topic: str, key: str) -> KeyLimitRow | None:
        """Returns the key's own limits as this node has them, or None if it has none."""
        found = known_topic(self._engine.views(), topic)
        limit = key_limit(BufferedRows(self._engine.machine.reader), found, key_hash(key.encode()))
        return None if limit is NO_KEY_LIMIT else limit

    def page(self, topic: str, after: bytes, count: int) -> tuple[list[KeyLimitRow], bytes | None]:
        """Returns the limits that follow the key hash `after`, and the `after` of the next page if there is one."""
        found = key_limits(self._engine.machine.reader, known_topic(self._engine.views(), topic), after, count + 1)
        following = found[count - 1][0] if len(found) > count else None
        return [limit for _, limit in found[:count]], following
