"""Remembers the workers that have named themselves, to this node or to another member.

Nothing of this is in the log. A node that restarts learns of each worker again with that worker's next request.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from falconq_cluster.server.broker.api.workers import WorkerInfo, WorkerSighting
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.deliver import TAG_BYTES, WorkerName

CONNECTED_MS = 30_000
"""A worker that holds no job counts as connected until this long after its last pull's wait would have ended."""
REPEAT_MS = 3000
"""A worker is announced to the other members at most once in this time."""
ANNOUNCED_MAX = 1000
"""One periodic report (bulletin) to the other members names at most this many workers. The rest follow later."""

_Key = tuple[str, str, bytes]
"""(topic, consumer, tag), where the tag is a hash of the worker's id or the end of its event stream's nonce.

The consumer is part of the key, so that a worker of one consumer can't pose as a worker of another.
"""


@dataclass(slots=True)
class KnownWorker:
    """A worker, with the node and the time of its last request. All times are monotonic."""

    worker: WorkerInfo
    node: str
    seen_ms: int
    waits_until_ms: int
    announce_from_ms: int = 0

    def is_connected(self, now_ms: int) -> bool:
        return now_ms < self.waits_until_ms + CONNECTED_MS


class WorkerRegistry:
    """Keeps up to `count_max` workers, and forgets the one that has been silent for longest."""

    def __init__(self, node: str, clock: Clock, count_max: int) -> None:
        self._node, self._clock, self._count_max = node, clock, count_max
        self._known: OrderedDict[_Key, KnownWorker] = OrderedDict()
        self._by_consumer: dict[tuple[str, str], dict[bytes, KnownWorker]] = {}
        self._unannounced: dict[_Key, None] = {}

    def seen(self, topic: str, consumer: str, worker: WorkerInfo, *, wait_ms: int = 0, stream: bytes = b"") -> None:
        """Notes a request to this node. `stream` is the nonce of the worker's event stream, if it has one."""
        key, now_ms = (topic, consumer, stream[-TAG_BYTES:] or worker.tag), self._clock.monotonic_ms()
        known = self._note(key, worker, self._node, now_ms, wait_ms)
        if known is not None and now_ms >= known.announce_from_ms:
            self._unannounced[key] = None

    def heard(self, node: str, sightings: Iterable[WorkerSighting]) -> None:
        """Notes the requests that another member has announced."""
        now_ms = self._clock.monotonic_ms()
        for each in sightings:
            self._note((each.topic, each.consumer, each.tag), each.worker, node, now_ms - each.age_ms, each.wait_ms)

    def to_announce(self) -> list[WorkerSighting]:
        """Returns the workers that this node's next periodic report to the other members should name."""
        now_ms, sightings = self._clock.monotonic_ms(), []
        for key in list(islice(self._unannounced, ANNOUNCED_MAX)):
            del self._unannounced[key]
            known = self._known[key]
            known.announce_from_ms = now_ms + REPEAT_MS
            if known.node == self._node:
                wait_ms = known.waits_until_ms - known.seen_ms
                sightings.append(WorkerSighting(*key, known.worker, now_ms - known.seen_ms, wait_ms))
        return sightings

    def of_nonce(self, topic: str, consumer: str, nonce: bytes) -> WorkerInfo | None:
        """Returns the worker that holds a lease with this nonce, or None if it has no name or is not known here."""
        known = self._known.get((topic, consumer, nonce[-TAG_BYTES:]))
        return None if known is None else known.worker

    def names(self, topic: str, consumer: str, nonces: Iterable[bytes]) -> dict[bytes, WorkerName]:
        """Returns the known workers that hold leases with these nonces, keyed by the nonce's last bytes (the tag)."""
        found = (
            (tag, self.of_nonce(topic, consumer, tag)) for tag in dict.fromkeys(each[-TAG_BYTES:] for each in nonces)
        )
        return {tag: worker.stored for tag, worker in found if worker is not None}

    def of_consumer(self, topic: str, consumer: str) -> dict[bytes, KnownWorker]:
        """Returns a copy of the consumer's workers by tag, including those that are long gone."""
        return dict(self._by_consumer.get((topic, consumer), {}))

    def _note(self, key: _Key, worker: WorkerInfo, node: str, at_ms: int, wait_ms: int) -> KnownWorker | None:
        if (known := self._known.get(key)) is not None:
            self._known.move_to_end(key)
            known.waits_until_ms = max(known.waits_until_ms, at_ms + wait_ms)
            if at_ms >= known.seen_ms:
                known.worker, known.node, known.seen_ms = worker, node, at_ms
            return known
        if not self._count_max:
            return None
        if len(self._known) >= self._count_max:
            self._forget_oldest()
        known = self._known[key] = KnownWorker(worker, node, at_ms, at_ms + wait_ms)
        self._by_consumer.setdefault(key[:2], {})[key[2]] = known
        return known

    def _forget_oldest(self) -> None:
        key, _ = self._known.popitem(last=False)
        self._unannounced.pop(key, None)
        del self._by_consumer[key[:2]][key[2]]
        if not self._by_consumer[key[:2]]:
            del self._by_consumer[key[:2]]
