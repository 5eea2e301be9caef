"""The format of `history.jsonl`, which has the clients' requests and responses in the order of their times.

Times are nanoseconds of one monotonic clock. A client has one operation in progress at a time. The operation begins
with an `invoke` event, and ends with that client's next `ok`, `fail` (it definitely had no effect) or `unknown`. One
that never ends has an unknown outcome. `info` events record faults, leaders, waits and stored messages, and the
jobs of a pipeline with their runs and outcomes.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Literal, Self

import msgspec

Kind = Literal["invoke", "ok", "fail", "unknown", "info"]


class Event(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One line of a history, with its time `t`, its kind `e` and its operation `f`, which decides the other fields."""

    t: int
    e: Kind
    f: str
    p: int = -1
    """The client's number, or -1 for an `info` event."""
    node: str = ""
    topic: str = ""
    consumer: str = ""
    v: int = -1
    """The body of a published message, which is a number that is unique in the run."""
    keyed: bool = False
    """Whether the publish has an Idempotency-Key, so that its client may retry it with the same `v`."""
    level: int = -1
    partition: int = -1
    offset: int = -1
    index: int = -1
    """The log index in the response."""
    minimum: int = -1
    """A read's `FalconQ-Min-Index`."""
    mode: str = ""
    """A read's consistency (`linearizable`, `session` or `local`), a fault's class, a topic's priority policy, or a
    job's planned or actual status."""
    attempt: int = -1
    lease_ms: int = -1
    rows: list[list[int]] | None = None
    """Deliveries `[partition, offset, v, level, delivery count, lease]`, stored messages `[offset, v, level]`, or ends
    of partitions `[partition, next offset]`."""
    acks: list[int] | None = None
    nacks: list[int] | None = None
    rejects: list[int] | None = None
    lost: list[int] | None = None
    """The leases that an ack's response reported as already ended."""
    waited: int = 0
    """The nanoseconds for which a meter has waited until `t`."""
    detail: str = ""
    job: str = ""
    """The name of a pipeline's job, which is unique in the run."""
    parents: list[str] | None = None
    """The jobs that send this one."""
    result: str | None = None
    """A job's planned or actual result."""


class HistoryWriter:
    """Appends events to a file, which is complete only after `close`."""

    def __init__(self, path: Path) -> None:
        self._file: IO[bytes] = path.open("wb")
        self._encoder = msgspec.json.Encoder()

    def write(self, event: Event) -> None:
        self._file.write(self._encoder.encode(event) + b"\n")

    def flush(self) -> None:
        self._file.flush()

    def close(self) -> None:
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def read_history(path: Path) -> Iterator[Event]:
    """Yields the events of a file, without an incomplete last line. Raises: msgspec.DecodeError."""
    with path.open("rb") as file:
        yield from decode_lines(file)


def decode_lines(lines: Iterable[bytes]) -> Iterator[Event]:
    decode = msgspec.json.Decoder(Event).decode
    for line in lines:
        if line.endswith(b"\n"):
            yield decode(line)
