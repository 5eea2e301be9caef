"""What a worker decides, without I/O: outcomes of handlers, and which leases are settled together.

Rules:
- A handler that returns is acknowledged, one that raises is tried again when the topic's `retry` says.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from falconq_cluster.client.calls.queues import LEASES_MAX, Nack, Reject

REASON_CHARS_MAX = 1_024


class RejectMessage(Exception):
    """Raised by a handler: the message can't be processed, now or later; the text is stored with it."""


class RetryLater(Exception):
    """Raised by a handler: the message is to be delivered again after `delay_s`."""

    def __init__(self, delay_s: float) -> None:
        super().__init__(f"to be tried again in {delay_s:g} s")
        self.delay_s = delay_s


@dataclass(slots=True)
class Outcomes:
    """Leases to settle."""

    ack: list[str] = field(default_factory=list)
    nack: list[Nack] = field(default_factory=list)
    reject: list[Reject] = field(default_factory=list)
    release: list[str] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.ack) + len(self.nack) + len(self.reject) + len(self.release)

    def add(self, lease_id: str, error: BaseException | None) -> None:
        """Decides by how the handler ended; `error` is None if it returned."""
        if error is None:
            self.ack.append(lease_id)
        elif isinstance(error, RejectMessage):
            self.reject.append(Reject(lease_id, str(error)[:REASON_CHARS_MAX] or None))
        elif isinstance(error, RetryLater):
            self.nack.append(Nack(lease_id, int(error.delay_s * 1000)))
        elif isinstance(error, Exception):
            self.nack.append(Nack(lease_id))
        else:
            # It was cancelled: this was no failed delivery.
            self.release.append(lease_id)

    def take(self) -> Outcomes:
        """As many as one request may settle."""
        taken = Outcomes()
        room = LEASES_MAX
        for name in ("ack", "nack", "reject", "release"):
            group = getattr(self, name)
            setattr(taken, name, group[:room])
            del group[:room]
            room = LEASES_MAX - len(taken)
        return taken

    def take_acks(self, lease_ids: list[str]) -> bool:
        """Takes these out if each of them is to be acknowledged; else none."""
        wanted = set(lease_ids)
        if not wanted.issubset(self.ack):
            return False
        self.ack = [each for each in self.ack if each not in wanted]
        return True

    def lease_ids(self) -> list[str]:
        return [*self.ack, *(each.id for each in self.nack), *(each.id for each in self.reject), *self.release]
