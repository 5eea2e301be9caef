"""The memory that a child shares with its supervisor. Neither ever waits for the other, and both look every `POLL_S`.

It has a mailbox for each direction, which holds only the latest state of its writer, and the ledger. That has a slot
for each lease of the child and for each pull in progress. The child updates a slot before it acts, so the ledger is
right whenever the child freezes or dies. All times are monotonic, and that clock is the same for all processes.
"""

from __future__ import annotations

import mmap
import struct
import zlib
from typing import Final, Generic, NamedTuple, TypeVar

import msgspec

from falconq_cluster.client.results import PROGRESS_BYTES_MAX

T = TypeVar("T")
Suspect = tuple[str, str, str]
"""The topic, consumer and id of a message."""

POLL_S = 0.05
LINGER_S = 25.0
"""How long a child may take to exit after its workers have ended."""
SLOT_COUNT = 2**16
"""Further leases are not recorded, and expire if the child dies. Only the slots in use take up memory."""
MAILBOX_BYTES = 2**22

FREE: Final = 0
PULLING: Final = 1
HELD: Final = 2
"""The job waits for a handler, or has an outcome that only the child could send."""
RUNNING: Final = 3
SUCCEEDED: Final = 4

RECORD = struct.Struct("<H81p45p")
"""The index of the slot's queue in the report, the id of the lease or pull, and the message's id or pull's size."""
_HEAD = struct.Struct("<II")
"""The length and the checksum of a mailbox's content, or of a job's progress."""
_PROGRESS_BYTES = _HEAD.size + PROGRESS_BYTES_MAX
_SIZES = (
    SLOT_COUNT,
    MAILBOX_BYTES,
    MAILBOX_BYTES,
    8,
    *(each * SLOT_COUNT for each in (8, RECORD.size, _PROGRESS_BYTES)),
)
SIZE = sum(_SIZES)
"""Beyond this, the file has the stacks that the child writes on request."""


class Access(msgspec.Struct, frozen=True):
    """How a worker reaches its cluster."""

    urls: tuple[str, ...]
    token: str | None
    token_file: str | None
    ca_file: str | None
    is_direct: bool


class Queue(msgspec.Struct, frozen=True):
    """One topic of one of the child's workers."""

    topic: str
    consumer: str
    access: Access
    header: dict[str, str]
    """It names the worker. Only that worker can repeat its pulls."""
    lease_ms: int
    time_limit_s: float | None

    def job(self, entry: Entry) -> Suspect:
        return self.topic, self.consumer, entry.detail


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a child. Its engines' event loop writes it, so its age shows whether that loop runs."""

    at: float
    queues: list[Queue]
    stop_s: float
    given_up: dict[str, tuple[str, str | None] | None]
    """The jobs whose work must end before they are settled, by lease: an error and traceback, or None for a release."""
    is_ready: bool
    is_stopping: bool
    is_retiring: bool
    """Whether another child should take its place now."""
    is_spent: bool
    """Whether another child should take its place once it has ended."""
    handles_hangup: bool
    """Whether the application has a handler for SIGHUP, or ignores it."""
    exit_code: int | None
    """This is set when its workers have ended."""
    must_be_killed: bool
    has_ended_cleanly: bool
    """Whether its workers have ended and interrupted no job. Its exit then spares what it has started."""


class Orders(msgspec.Struct, frozen=True):
    """What the supervisor wants of a child."""

    at: float
    must_stop: bool
    suspects: list[Suspect]


class Entry(NamedTuple):
    """A slot of the ledger that is in use."""

    state: int
    queue: int
    id: str
    detail: str
    at: float
    """When the pull was sent, or when the handler was started. It means nothing in the other states."""
    progress: bytes
    """The latest that its handler has reported, as JSON."""


class Mailbox(Generic[T]):
    """One process writes a value, and the other reads it."""

    def __init__(self, memory: memoryview, kind: type[T]) -> None:
        self._memory, self._decoder = memory, msgspec.msgpack.Decoder(kind)
        self._last: T | None = None

    def write(self, value: T) -> None:
        data = msgspec.msgpack.encode(value, enc_hook=str.__str__)  # An application may pass subclasses of `str`.
        self._memory[: _HEAD.size + len(data)] = _HEAD.pack(len(data), zlib.crc32(data)) + data

    def read(self) -> T | None:
        """Returns the latest value, or the one that was read before if a write is in progress."""
        size, checksum = _HEAD.unpack_from(self._memory)
        data = bytes(self._memory[_HEAD.size : _HEAD.size + size])
        if size and zlib.crc32(data) == checksum:
            self._last = self._decoder.decode(data)
        return self._last


class Shared:
    """The memory of a file of `SIZE` bytes. It is unmapped when nothing refers to it any more."""

    def __init__(self, descriptor: int) -> None:
        self.states = mmap.mmap(descriptor, SIZE)
        """The state of each slot is a byte at the start of the memory."""
        rest, parts = memoryview(self.states), []
        for size in _SIZES:
            parts.append(rest[:size])
            rest = rest[size:]
        _, reports, orders, taken_at, times, self.records, self._progress = parts
        self.reports, self.orders = Mailbox(reports, Report), Mailbox(orders, Orders)
        self.times = times.cast("d")
        self.pulls_taken_at = taken_at.cast("d")
        """Its one value is the time up to which the supervisor has claimed the child's pulls.

        The supervisor writes it and then reads the ledger. The child frees a pull's slot and then reads this. So the
        supervisor never releases jobs that the child starts.
        """

    def write_progress(self, slot: int, lease_id: str, data: bytes) -> None:
        """The checksum covers the lease's id, so a slot needs no clearing for its next job."""
        start, head = slot * _PROGRESS_BYTES, _HEAD.pack(len(data), zlib.crc32(lease_id.encode() + data))
        self._progress[start : start + _HEAD.size + len(data)] = head + data

    def _read_progress(self, slot: int, lease_id: bytes) -> bytes:
        size, checksum = _HEAD.unpack_from(self._progress, start := slot * _PROGRESS_BYTES)
        data = bytes(self._progress[start + _HEAD.size : start + _HEAD.size + size])
        return data if zlib.crc32(lease_id + data) == checksum else b""

    def entries(self) -> list[Entry]:
        """Returns the slots in use. A child that runs may reuse a slot meanwhile, which then has a later time."""
        found = []
        for slot, state in enumerate(self.states[:SLOT_COUNT].rstrip(b"\0")):
            if state != FREE:
                queue, name, detail = RECORD.unpack_from(self.records, slot * RECORD.size)
                progress = self._read_progress(slot, name)
                found.append(Entry(state, queue, name.decode(), detail.decode(), self.times[slot], progress))
        return found
