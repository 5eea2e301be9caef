"""Remembers which writes wait for room, at this node, at another member, or in another shard.

It covers only *accepted work*, such as forwards, which jobs need in order to finish. Nothing of this is in the log,
because a node refuses many writes before it proposes them. A worker repeats a refused write every few seconds, and the
wait is forgotten once that has stopped.
"""

from collections.abc import Callable, Collection, Iterable, Sequence

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.operations.topics import TOPICS_MAX
from falconq_cluster.server.machine.room.paused_backlog import PAUSED_KEY
from falconq_cluster.server.machine.room.quota_refusals import QUOTA_EXCEEDED, REMEMBERED_KEYS, STORED_BYTES
from falconq_cluster.server.machine.room.rule import LATER_STAGE

REMEMBERED_MS = 10_000
"""A wait for room is forgotten once its write has not been refused for this long."""
WAITS_MAX = 1000
"""A node remembers at most this many waits for room, and ignores further ones until some have ended."""
FURTHER_MAX = 32
"""A wait in another shard names at most this many further shortages, the nearest ones first."""
DISKS = "disk_low_bytes"
_BY_CODE = {"topic_full": "retention", "disk_low": DISKS, "dedupe_full": "dedupe_max", "delayed_full": "delayed_max"}
_OF_CALLER = "token."
_SIZES_OF_TOPIC = "retention", f"quotas.{STORED_BYTES}"
WaitName = tuple[str, str, tuple[str, str] | None]


class Shortage(msgspec.Struct, frozen=True, gc=False):
    """A limit that has no room for the writes into a topic."""

    topic: str
    limit: str
    left_ms: int
    """How long this is still remembered. Passing it on never adds time, or two shards could keep it alive for ever."""


class RoomWait(msgspec.Struct, frozen=True, gc=False):
    """Writes into one topic that wait because one limit refuses them.

    Members send this to each other, and may run different releases, so a new field needs a default.
    """

    target: str
    """The topic that is written, or the later stage of a flow for whose room the write waits."""
    limit: str
    """The name of the limit that refuses the writes, such as `retention` or `disk_low_bytes`. See `limit_of`."""
    source: tuple[str, str] | None
    """The topic and the consumer whose jobs wait. It is None for a schedule, and for a publish without a source."""
    detail: str
    """The message of the last refusal, which tells the user what to do."""
    since_ms: int
    """The wall time of the first refusal."""
    is_elsewhere: bool = False
    """Whether `target` is in another shard, which has reported the wait to the shard of `source`."""
    further: tuple[Shortage, ...] = ()
    """For such a wait, what the jobs of `target` wait for in turn, directly or through other topics."""
    has_room: bool = False
    """For such a wait, whether `target` has been within its limits since the last refusal."""

    @property
    def name(self) -> WaitName:
        return self.target, self.limit, self.source

    @property
    def is_of_token(self) -> bool:
        """Whether the limit is a quota of the writer's token, which `detail` then names."""
        return self.limit.startswith(_OF_CALLER)


def limit_of(error: FalconQError) -> str | None:
    """Returns the name of the limit that has no room, or None for any other error, such as that of a rate."""
    if error.code.code != QUOTA_EXCEEDED:
        return "topics_max" if TOPICS_MAX in error.details else _BY_CODE.get(error.code.code)
    whose = "quotas." if error.message.startswith("topic ") else _OF_CALLER
    return next((whose + name for name in (STORED_BYTES, REMEMBERED_KEYS) if name in error.details), None)


class RoomWaits:
    """The waits in this shard and those of its jobs, as far as this node has heard of them."""

    def __init__(self, clock: Clock, is_within_limits: Callable[[str], bool] = lambda _: False) -> None:
        """`is_within_limits` tells whether a topic is known to be within its own limits of size."""
        self._clock, self._is_within_limits = clock, is_within_limits
        self.known: dict[WaitName, tuple[RoomWait, int]] = {}
        """Each wait with the monotonic time at which it ends, sorted by that time. Some may have ended already."""
        self._unannounced: dict[WaitName, RoomWait] = {}
        self.report: Callable[[RoomWait, Collection[str]], None] = lambda *_: None
        """Sends a wait to the shard of its source, with the keys that were refused because they are paused."""

    def note(self, target: str, error: FalconQError, source: tuple[str, str] | None = None) -> None:
        """Records that a write into `target` waits, if `error` refused it for lack of room."""
        if (wait := self._wait_of(target, error, source)) is not None:
            self.record(wait)

    def note_foreign(self, target: str, errors: Sequence[FalconQError], source: tuple[str, str]) -> None:
        """Records that the write of another shard's job waits, and reports that to the job's shard."""
        if (wait := self._wait_of(target, errors[0], None)) is None:
            return
        self.record(wait)
        further = tuple(self.awaited_by(wait.target)[:FURTHER_MAX])
        # In a circle no key is paused, because each pause could prolong the other for ever.
        refusals = () if self.closes_circle(source[0], target) else errors
        keys = {str(each.details[PAUSED_KEY]) for each in refusals if PAUSED_KEY in each.details}
        self.report(replace(wait, source=source, is_elsewhere=True, further=further), keys)

    def record(self, wait: RoomWait) -> None:
        """Remembers a wait, and announces it to the other members."""
        if (added := self._add(wait)) is not None and len(self._unannounced) < WAITS_MAX:
            self._unannounced[wait.name] = added

    def heard(self, waits: Iterable[RoomWait]) -> None:
        """Notes the waits that another member has announced."""
        for wait in waits:
            self._add(wait)

    def to_announce(self) -> list[RoomWait]:
        """Returns the waits that this node has noted since the last call, for its next report to the other members."""
        waits, self._unannounced = list(self._unannounced.values()), {}
        return waits

    def current(self) -> list[RoomWait]:
        self._forget_over()
        return [wait for wait, _ in self.known.values()]

    def held_up_by(self, topic: str) -> set[str]:
        """Returns this topic, and those whose jobs wait for room in it, directly or through further topics.

        It leaves out the waits for another shard. These topics' flows let a write exceed a limit, and only a stage in
        their own shard can make them refuse new work in return.
        """
        if not self.known:
            return {topic}
        sources: dict[str, list[str]] = {}
        for wait in self.current():
            if wait.source is not None and not wait.is_elsewhere:
                sources.setdefault(wait.target, []).append(wait.source[0])
        reached = [topic]
        for each in reached:
            reached += sources.pop(each, ())
        return set(reached)

    def closes_circle(self, source: str, target: str) -> bool:
        """Whether `target` is `source` itself, or its jobs wait for room in `source`, directly or through others."""
        return source == target or (bool(self.known) and any(each.topic == source for each in self.awaited_by(target)))

    def has_room(self, topic: str, limit: str) -> bool:
        """Whether this limit is known to accept the writes into the topic again."""
        return limit in _SIZES_OF_TOPIC and self._is_within_limits(topic)

    def is_relieved_by(self, topic: str) -> bool:
        """Whether finishing this topic's jobs may free room that a refused write, such as a forward, waits for."""
        return any(
            wait.target == topic or ((wait.limit == DISKS or wait.is_of_token) and (wait.source or ("",))[0] != topic)
            for wait in self.current()
            if not wait.is_elsewhere
        )

    def awaited_by(self, topic: str) -> list[Shortage]:
        """Returns what this topic's jobs wait for, directly or through further topics, the nearest first.

        A topic that is within its limits again holds nobody up. If its writes still counted as circular, they would use
        up the room that another circle needs.
        """
        self._forget_over()
        now_ms, by_source = self._clock.monotonic_ms(), dict[str, list[tuple[RoomWait, int]]]()
        for wait, end_ms in self.known.values():
            if wait.source is not None and not wait.has_room:
                by_source.setdefault(wait.source[0], []).append((wait, REMEMBERED_MS - (end_ms - now_ms)))
        found: dict[tuple[str, str], Shortage] = {}
        reached = [topic]
        for name in reached:
            for wait, age_ms in by_source.pop(name, ()):
                for each in (Shortage(wait.target, wait.limit, REMEMBERED_MS), *wait.further):
                    key, left_ms = (each.topic, each.limit), each.left_ms - age_ms
                    if left_ms > (found[key].left_ms if key in found else 0) and not self.has_room(*key):
                        found[key] = replace(each, left_ms=left_ms)
                        reached.append(each.topic)
        return list(found.values())

    def _wait_of(self, target: str, error: FalconQError, source: tuple[str, str] | None) -> RoomWait | None:
        if (limit := limit_of(error)) is None:
            return None
        return RoomWait(
            str(error.details.get(LATER_STAGE, target)), limit, source, error.message, self._clock.wall_ms()
        )

    def _add(self, wait: RoomWait) -> RoomWait | None:
        self._forget_over()
        if (before := self.known.pop(wait.name, None)) is not None:
            wait = replace(wait, since_ms=min(wait.since_ms, before[0].since_ms))
        elif len(self.known) >= WAITS_MAX:
            return None
        self.known[wait.name] = wait, self._clock.monotonic_ms() + REMEMBERED_MS
        return wait

    def _forget_over(self) -> None:
        now_ms = self._clock.monotonic_ms()
        while self.known and self.known[name := next(iter(self.known))][1] <= now_ms:
            del self.known[name]
