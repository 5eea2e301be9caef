"""Values by name, stored as the unique jobs of a topic that has no consumer.

Rules:
- A write replaces the job of its name. Its retries share one idempotency key, so none overwrites a newer value.
- A read is linearizable, and finds only the latest job of a name. So the values stay right even if somebody adds a
  consumer, whose deliveries keep older jobs from being replaced.
- No thread outlives a call, so a process may fork at any time between two calls.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from falconq_cluster.client import Client, Published
from falconq_cluster.client.errors import Forbidden, MessageNotFound, TopicNotFound
from falconq_cluster.tasks.queues import QUEUE_MAY_BE_GONE

log = logging.getLogger(__name__)

SETTINGS = {"levels": ["result"], "autoCreateConsumers": False}
"""A publish names this level, so it is refused instead of creating a deleted topic again with the default settings."""
KEY_CHARS_MAX = 256
YEAR_MS = 365 * 86_400_000
"""The longest time to live, and the longest time for which a job can be replaced."""
RETENTION_MS_MIN = 3_600_000
WRITE_S = 120.0
"""How long a write is retried. It must end within the deduplication window, which is five minutes by default."""
READERS = 16
"""The number of lookups that are sent at a time. A node confirms them with the majority together."""


class Store:
    """The values in one topic. Threads may share it."""

    def __init__(self, client: Client, topic: str, longest_s: float | None) -> None:
        """`longest_s` is the longest time for which a value is kept, and None means forever."""
        self.topic = topic
        self._client = client
        self._retention_ms = max(math.ceil(longest_s * 1000), RETENTION_MS_MIN) if longest_s else None
        self._level: str | None = None

    def get(self, name: str, timeout_s: float | None = None) -> Any:
        """Returns the value, or None if there is none. Raises: ProblemError."""
        client = self._client if timeout_s is None else self._client.within(timeout_s)
        try:
            return client.unique_job(self.topic, _key_of(name)).message
        except (MessageNotFound, TopicNotFound):
            return None
        except Forbidden as error:
            raise Forbidden(f"reading Celery's results needs a token with the role consume:{self.topic}") from error

    def get_many(self, names: Sequence[str], timeout_s: float | None = None) -> list[Any]:
        """Returns the value of each name, as `get` does."""
        return map_concurrently(partial(self.get, timeout_s=timeout_s), names)

    def set(self, name: str, value: object, keep_s: float | None) -> None:
        """Stores a JSON value on the disks of a majority. Without `keep_s`, it never expires."""
        ttl_ms = math.ceil(keep_s * 1000) if keep_s and keep_s * 1000 <= YEAR_MS else None
        self._publish(name, value, ttl_ms=ttl_ms, if_waiting="replace", replace_within_ms=YEAR_MS)

    def delete(self, name: str) -> None:
        """Replaces the value by null. A cancellation could not be retried safely, and fails after a delivery."""
        self.set(name, None, 1)

    def claim(self, name: str, holder: str, hold_s: float) -> bool:
        """Returns True to only one caller within `hold_s`. Meanwhile the name has that caller's `holder` as its value.

        The job is delayed until it expires, so that no consumer can end the claim by receiving it.
        """
        return self._publish(name, holder, delay_ms=math.ceil(hold_s * 1000), ttl_ms=1).unique == "created"

    def _publish(self, name: str, value: object, **options: Any) -> Published:
        client = self._client.within(WRITE_S)
        publish = partial(client.publish, self.topic, value, unique_key=_key_of(name), **options)
        try:
            return publish(priority=self._level or self._ensure_topic(client))
        except QUEUE_MAY_BE_GONE:
            return publish(priority=self._ensure_topic(client))

    def _ensure_topic(self, client: Client) -> str:
        """Creates the topic if it is missing, and returns the level for publishes.

        Only retention is sure to free the room of expired messages. It is raised if it would drop values too early.
        """
        retention = {} if self._retention_ms is None else {"ms": self._retention_ms}
        try:
            topic = client.topic(self.topic)
        except TopicNotFound:
            try:
                topic = client.put_topic(self.topic, {**SETTINGS, "retention": retention})
            except Forbidden as error:
                text = f"the topic {self.topic} for Celery's results is missing; create it, or give the token the role"
                raise Forbidden(f"{text} manage:{self.topic}") from error
        limits = {name: limit for name, limit in topic.settings["retention"].items() if limit}
        if limits.pop("ms", math.inf) < (self._retention_ms or math.inf):
            try:
                client.put_topic(self.topic, {"retention": limits | retention})
            except Forbidden:
                log.warning("The topic %s drops results before result_expires. Raise its retention.ms.", self.topic)
        self._level = level = str(topic.settings["levels"][0])
        return level


def map_concurrently(call: Callable[[str], Any], names: Sequence[str]) -> list[Any]:
    """Returns the result of the call for each name, with `READERS` calls at a time."""
    if len(names) <= 1:
        return list(map(call, names))
    with ThreadPoolExecutor(READERS, "falconq-results") as threads:
        try:
            values = threads.map(call, names)
        except RuntimeError:  # Once the main thread has ended, Python lets the other threads use no pool.
            values = map(call, names)
        return list(values)


def _key_of(name: str) -> str:
    return name if len(name) <= KEY_CHARS_MAX else hashlib.sha256(name.encode()).hexdigest()
