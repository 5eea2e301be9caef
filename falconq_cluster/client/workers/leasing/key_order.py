"""Decides when a worker may handle the messages of an ordered key. This module does no I/O.

With `messagesPerKey`, one pull leases several messages of a key. The cluster keeps the key from other workers until
all are settled, and leaves it to this worker to handle them one after the other. If one is not acknowledged, the worker
releases the rest. That counts as no failure, and the cluster delivers them again after the one that failed.
"""

import math
import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence

from falconq_cluster.client.answers import Message
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.leases import lease_of

OrderingKey = tuple[str | None, str | int]
"""The topic, and the partition key or the partition."""


def ordering_key(message: Message) -> OrderingKey | None:
    """Returns what the message is ordered by, or None if it may be handled at any time."""
    if message.ordering == "partition":
        return message.topic, message.partition
    if message.ordering is None or message.partition_key is None:
        return None
    return message.topic, message.partition_key


class KeyOrder:
    """The ordered keys whose handlers are running, each with the messages that wait for that handler."""

    def __init__(self, lease_ms: int, *, is_spread: bool) -> None:
        self._is_spread = is_spread
        self.lease_s = lease_ms / 1000
        self._waiting: dict[OrderingKey, deque[Job]] = {}
        self._leased_until: dict[str, float] = {}
        """For each waiting message, the monotonic time until which its lease is known to last."""
        self._delivered_at: dict[OrderingKey, float] = {}
        """For each key with waiting messages, the monotonic time of their pull."""

    def admit(self, messages: Sequence[Job]) -> tuple[Sequence[Job], list[Job]]:
        """Takes the messages of one pull, and returns those to handle now and those to release."""
        if not messages or (messages[0].ordering is None and not self._is_spread):
            return messages, []  # Fast path: they all have one consumer, and that has no order.
        ready: list[Job] = []
        outdated: list[Job] = []
        pulled: set[OrderingKey] = set()
        for message in messages:
            key = ordering_key(message)
            if key is None:
                ready.append(message)
                continue
            if key not in self._waiting:
                self._waiting[key] = deque()
                ready.append(message)
            else:
                if key not in pulled:
                    # The cluster delivers a key again only after its earlier leases have ended.
                    outdated += self._take_waiting(key)
                self._waiting[key].append(message)
                self._delivered_at[key] = time.monotonic()
                self._leased_until[lease_of(message)] = time.monotonic() + self.lease_s
            pulled.add(key)
        return ready, outdated

    def ended(self, message: Job, *, may_continue: bool) -> tuple[list[Job], list[Job]]:
        """Records the end of a handler, and returns the message to handle next, if any, and those to release."""
        key = ordering_key(message)
        if key is None:
            return [], []
        waiting = self._waiting[key]
        # Check the time: in an outage the lease may have expired unnoticed, so that another worker has the key.
        if may_continue and waiting and time.monotonic() < self._leased_until[lease_of(waiting[0])]:
            del self._leased_until[lease_of(waiting[0])]
            return [waiting.popleft()], []
        rest = self._take_waiting(key)
        del self._waiting[key]
        self._delivered_at.pop(key, None)
        return [], rest

    def delivery_of(self, message: Job) -> float:
        """Returns when a message arrived that `ended` has just handed out."""
        key = ordering_key(message)
        assert key is not None
        return self._delivered_at[key]

    def extended(self, lease_ids: Iterable[str], *, sent_at: float, lost: Iterable[str]) -> None:
        """Records the response to a request that was sent at this monotonic time to extend leases."""
        for lease_id in self._leased_until.keys() & lease_ids:
            self._leased_until[lease_id] = sent_at + self.lease_s
        for lease_id in self._leased_until.keys() & lost:
            self._leased_until[lease_id] = -math.inf

    def take(self, lease_ids: Collection[str]) -> list[Job]:
        """Removes and returns those of these messages that wait for their key."""
        taken = []
        for waiting in self._waiting.values():
            for message in [each for each in waiting if lease_of(each) in lease_ids]:
                waiting.remove(message)
                del self._leased_until[lease_of(message)]
                taken.append(message)
        return taken

    def take_all_waiting(self) -> list[Job]:
        """Removes and returns every message whose handler has not begun."""
        return [message for key in self._waiting for message in self._take_waiting(key)]

    def _take_waiting(self, key: OrderingKey) -> list[Job]:
        taken = list(self._waiting[key])
        self._waiting[key].clear()
        for message in taken:
            del self._leased_until[lease_of(message)]
        return taken
