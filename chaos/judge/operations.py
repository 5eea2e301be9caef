"""Joins each request of a history with its response, in one pass, into the operations that the checks work on.

An operation's `end` is None unless it succeeded. All tries to publish one value are one publish. If that took effect,
it did so between its first request and its first acknowledgement.
"""

from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from chaos.judge.history import Event
from chaos.judge.pipeline import Pipeline

NANOSECONDS = 1_000_000_000
NEVER = 1 << 62


class Publish(msgspec.Struct, gc=False):
    """All tries to publish one value."""

    v: int
    p: int
    start: int
    end: int | None
    topic: str
    node: str
    keyed: bool
    level: int
    partition: int = -1
    offset: int = -1
    failed: bool = False
    """Whether every try definitely failed."""
    tries: int = 1
    other_offset: int = -1
    """The offset in a retry's response if that differed from the first, and otherwise -1."""
    error: str = ""
    """Why the first try did not succeed."""


class Fetch(msgspec.Struct):
    """A consume or a pull. `rows` is None unless it succeeded."""

    p: int
    start: int
    end: int | None
    topic: str
    consumer: str
    node: str
    attempt: int
    lease_ms: int
    rows: list[list[int]] | None = None


class AckRequest(msgspec.Struct):
    """An ack request. `lost` has those of its leases that the cluster reported as already ended."""

    p: int
    start: int
    end: int | None
    topic: str
    consumer: str
    acks: list[int]
    nacks: list[int]
    rejects: list[int]
    lost: list[int]
    failed: bool = False


class Read(msgspec.Struct):
    """A successful read."""

    p: int
    start: int
    end: int
    topic: str
    node: str
    mode: str
    minimum: int
    index: int
    rows: list[list[int]]


class Deletion(msgspec.Struct):
    """A topic's deletion."""

    topic: str
    start: int
    end: int | None


class Stored(msgspec.Struct):
    """The messages of one partition on one node after the run, in the order in which the node returned them."""

    offsets: array[int]
    values: array[int]
    levels: array[int]


@dataclass(slots=True)
class Fault:
    """An injected or observed fault. One that never ended lasts until the end of the run."""

    name: str
    mode: str
    start: int
    end: int
    experiment: str = ""


class Wait(msgspec.Struct, gc=False):
    """The time from a meter's first try to publish until it succeeded, or the load ended."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Anomaly:
    """A violated guarantee."""

    code: str
    summary: str
    history: tuple[str, ...] = ()
    """The operations that prove it, in the order of their times."""


@dataclass(slots=True)
class History:
    """Everything that the judge checks."""

    publishes: dict[int, Publish] = field(default_factory=dict)
    fetches: list[Fetch] = field(default_factory=list)
    ack_requests: list[AckRequest] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    deletions: list[Deletion] = field(default_factory=list)
    stored: dict[tuple[str, int], dict[str, Stored]] = field(default_factory=dict)
    digests: dict[str, dict[str, str]] = field(default_factory=dict)
    """Maps each comparison to the nodes' digests, which were taken at the same applied index."""
    drained: set[tuple[str, str]] = field(default_factory=set)
    """The topics and consumers that were drained after the run."""
    policies: dict[str, str] = field(default_factory=dict)
    dead_letters: dict[str, str] = field(default_factory=dict)
    """Maps a topic to its dead-letter topic."""
    not_whole: list[str] = field(default_factory=list)
    """The timeouts that show that the cluster did not recover."""
    faults: list[Fault] = field(default_factory=list)
    waits: dict[str, list[Wait]] = field(default_factory=dict)
    """The waits of each meter, in order."""
    leaders: list[tuple[int, str]] = field(default_factory=list)
    """The time at which each leader was first seen, and its name."""
    dropped_bytes: int = 0
    """The total of unsynced bytes at the power losses."""
    pipeline: Pipeline = field(default_factory=Pipeline)
    operation_count: int = 0
    start: int = 0
    end: int = 0

    def moment(self, t: int | None) -> str:
        return "no response" if t is None else f"{(t - self.start) / NANOSECONDS:.6f} s"

    def describe_publish(self, publish: Publish) -> str:
        """Describes a publish in one line."""
        if publish.failed:
            outcome = "refused"
        elif publish.end is None:
            outcome = "unknown"
        else:
            outcome = f"ok at {self.moment(publish.end)}: partition {publish.partition} offset {publish.offset}"
        tries = f", {publish.tries} tries" if publish.tries > 1 else ""
        return (
            f"{self.moment(publish.start)} client {publish.p} publishes {publish.v} (level {publish.level}) to "
            f"{publish.topic} on {publish.node}{tries}; {outcome}"
        )

    def describe_fetch(self, fetch: Fetch, row: list[int] | None = None) -> str:
        """Describes a fetch, and optionally one of its deliveries, in one line."""
        what = "" if row is None else f", gets {row[2]} (partition {row[0]} offset {row[1]} level {row[3]})"
        attempt = f" attempt {fetch.attempt}" if fetch.attempt >= 0 else ""
        return (
            f"{self.moment(fetch.start)} client {fetch.p} fetches from {fetch.topic} as {fetch.consumer}{attempt} on "
            f"{fetch.node}; {self.moment(fetch.end)}{what}"
        )


class _Folding:
    """Matches each response with its request."""

    def __init__(self) -> None:
        self.history = History()
        self._open: dict[int, Event] = {}
        self._faults: dict[str, Fault] = {}
        self._consumer_operations = {"consume": self._fetch, "pull": self._fetch, "ack": self._ack_request}

    def add(self, event: Event) -> None:
        if event.e == "info":
            self._info(event)
        elif event.e == "invoke":
            unended = self._open.get(event.p)
            if unended is not None:
                self._end(unended, None)
            self._open[event.p] = event
            self.history.operation_count += 1
        else:
            invoke = self._open.pop(event.p, None)
            if invoke is None or invoke.f != event.f:
                raise ValueError(f"client {event.p} ends a {event.f} that it did not begin, at {event.t}")
            self._end(invoke, event)

    def close(self, last: int) -> History:
        for invoke in self._open.values():
            self._end(invoke, None)
        for fault in self._faults.values():
            fault.end = last
        self.history.end = last
        return self.history

    def _end(self, invoke: Event, end: Event | None) -> None:
        if invoke.f == "publish":
            self._publish(invoke, end)
        elif invoke.f == "read":
            if end is not None and end.e == "ok":
                place = (invoke.topic, invoke.node, invoke.mode, invoke.minimum, end.index, end.rows or [])
                self.history.reads.append(Read(invoke.p, invoke.t, end.t, *place))
        elif invoke.f == "delete":
            if end is None or end.e != "fail":
                done = end.t if end is not None and end.e == "ok" else None
                self.history.deletions.append(Deletion(invoke.topic, invoke.t, done))
        elif invoke.f in self._consumer_operations:
            self._consumer_operations[invoke.f](invoke, end)

    def _publish(self, invoke: Event, end: Event | None) -> None:
        known = self.history.publishes.get(invoke.v)
        is_ok = end is not None and end.e == "ok"
        has_failed = end is not None and end.e == "fail"
        if known is None:
            publish = Publish(invoke.v, invoke.p, invoke.t, None, invoke.topic, invoke.node, invoke.keyed, invoke.level)
            publish.failed, publish.error = has_failed, "" if end is None else end.detail
            self.history.publishes[invoke.v] = publish
        else:
            publish = known
            publish.tries += 1
            publish.failed = publish.failed and has_failed
        if is_ok and end is not None:
            if publish.end is None:
                publish.end, publish.partition, publish.offset = end.t, end.partition, end.offset
            elif (end.partition, end.offset) != (publish.partition, publish.offset):
                publish.other_offset = end.offset

    def _fetch(self, invoke: Event, end: Event | None) -> None:
        fetch = Fetch(
            invoke.p, invoke.t, None, invoke.topic, invoke.consumer, invoke.node, invoke.attempt, invoke.lease_ms
        )
        if end is not None and end.e == "fail":
            return
        if end is not None and end.e == "ok":
            fetch.end, fetch.rows = end.t, end.rows or []
        self.history.fetches.append(fetch)

    def _ack_request(self, invoke: Event, end: Event | None) -> None:
        request = AckRequest(invoke.p, invoke.t, None, invoke.topic, invoke.consumer, [], [], [], [])
        request.acks, request.nacks, request.rejects = invoke.acks or [], invoke.nacks or [], invoke.rejects or []
        if end is not None:
            request.failed = end.e == "fail"
            request.end = end.t if end.e == "ok" else None
            request.lost = end.lost or []
        self.history.ack_requests.append(request)

    def _info(self, event: Event) -> None:
        history = self.history
        if event.f == "stored":
            nodes = history.stored.setdefault((event.topic, event.partition), {})
            stored = nodes.setdefault(event.node, Stored(array("q"), array("q"), array("h")))
            rows = event.rows or []
            stored.offsets.extend([row[0] for row in rows])
            stored.values.extend([row[1] for row in rows])
            stored.levels.extend([row[2] for row in rows])
        elif event.f == "fault begins":
            fault = Fault(event.detail, event.mode, event.t, event.t, event.topic)
            self._faults[event.detail] = fault
            history.faults.append(fault)
        elif event.f == "fault ends":
            self._faults.pop(event.detail).end = event.t
        elif event.f == "fault withdrawn":
            history.faults.remove(self._faults.pop(event.detail))
        elif event.f == "meter":
            history.waits[event.node] = []
        elif event.f == "waited":
            history.waits[event.node].append(Wait(event.t - event.waited, event.t))
        elif event.f == "leader":
            history.leaders.append((event.t, event.node))
        elif event.f == "store":
            history.digests.setdefault(event.topic, {})[event.node] = event.detail
        elif event.f == "not whole":
            history.not_whole.append(event.detail)
        elif event.f == "dropped":
            history.dropped_bytes += event.index
        elif event.f == "drained":
            history.drained.add((event.topic, event.consumer))
        elif event.f == "topic":
            history.policies[event.topic] = event.mode
            if event.detail:
                history.dead_letters[event.topic] = event.detail
        else:
            history.pipeline.add(event)


def fold(events: Iterable[Event]) -> History:
    """Builds the history from its events. Raises: ValueError for a response without a request."""
    folding = _Folding()
    first, last = -1, 0
    add = folding.add
    for event in events:
        if first < 0:
            first = event.t
        add(event)
        last = event.t
    folding.history.start = max(0, first)
    return folding.close(last)
