"""The outcomes of handlers, grouped as one request settles them.

A message is acknowledged when its handler returns. When the handler raises, the topic's `retry` decides when the
message is redelivered.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from falconq_cluster.client.calls.queues import LEASES_MAX, Nack, Postponement, Reject
from falconq_cluster.client.values import Duration, seconds

REASON_CHARS_MAX = 1_024
REJECTS_MAX = 100
"""More of the longest reasons would not fit into one request."""
DELAY_MS_MAX = 604_800_000
"""A week is the longest delay that a nack can have."""


class RejectMessage(Exception):
    """A handler raises this to move its message to the dead letters. The text is stored as the reason."""


class RetryLater(Exception):
    """A handler raises this to have its message redelivered after `delay_s`, which is capped at a week.

    The delivery counts as failed. With `raise RetryLater(60) from error`, that error is reported.
    """

    def __init__(self, delay_s: Duration) -> None:
        self.delay_s = seconds(delay_s)
        super().__init__(f"the message will be retried in {self.delay_s:g} s")


class Postpone(Exception):
    """A handler raises this to have its message redelivered after `delay_s`, which is capped at a week.

    The delivery does not count as failed, so no number of postponements makes a dead letter.
    """

    def __init__(self, delay_s: Duration) -> None:
        self.delay_s = seconds(delay_s)
        super().__init__(f"the message is postponed by {self.delay_s:g} s")


CHOSEN_OUTCOMES = (RejectMessage, RetryLater, Postpone)
"""A handler raises these on purpose, so they are not logged."""


class Failed(Exception):
    """The outcome of a failed delivery whose error is this text. Without `delay_s`, the topic's `retry` decides."""

    def __init__(self, text: str, *, delay_s: float | None = None) -> None:
        super().__init__(text)
        self.delay_s = delay_s


class Released(BaseException):
    """The outcome of a message that was not processed. Its redelivery does not count as a failure."""


@dataclass(slots=True)
class Outcomes:
    """Leases that are waiting to be settled."""

    ack: list[str] = field(default_factory=list)
    nack: list[Nack] = field(default_factory=list)
    reject: list[Reject] = field(default_factory=list)
    release: list[str] = field(default_factory=list)
    postpone: list[Postponement] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.ack) + len(self.nack) + len(self.reject) + len(self.release) + len(self.postpone)

    def add(self, lease_id: str, error: BaseException | None) -> None:
        """Records how the handler ended; `error` is None if it returned.

        Reasons and delays are made valid here, because one invalid value would fail the whole request.
        """
        if error is None:
            self.ack.append(lease_id)
        elif isinstance(error, RejectMessage):
            reason = str(error)[:REASON_CHARS_MAX].encode(errors="replace").decode()
            self.reject.append(Reject(lease_id, reason or None))
        elif isinstance(error, RetryLater):
            self.nack.append(Nack(lease_id, _delay_ms(error.delay_s), error=error.__cause__ or error))
        elif isinstance(error, Postpone):
            self.postpone.append(Postponement(lease_id, _delay_ms(error.delay_s)))
        elif isinstance(error, Failed):
            delay_ms = None if error.delay_s is None else _delay_ms(error.delay_s)
            self.nack.append(Nack(lease_id, delay_ms, error=str(error)))
        elif isinstance(error, Exception):
            self.nack.append(Nack(lease_id, error=error))
        else:
            # A cancelled handler does not count as a failed delivery.
            self.release.append(lease_id)

    def extend(self, other: Outcomes) -> None:
        self.ack += other.ack
        self.nack += other.nack
        self.reject += other.reject
        self.release += other.release
        self.postpone += other.postpone

    def take(self) -> Outcomes:
        """Removes and returns as many outcomes as one request may settle."""
        taken = Outcomes()
        for name in ("ack", "nack", "reject", "release", "postpone"):
            group = getattr(self, name)
            count = min(LEASES_MAX - len(taken), REJECTS_MAX if name == "reject" else LEASES_MAX)
            setattr(taken, name, group[:count])
            del group[:count]
        return taken

    def take_acks(self, only: Sequence[str] | None = None) -> list[str]:
        """Removes and returns the acks for one request. With `only`, it returns all of those or none."""
        if only is None:
            taken, self.ack = self.ack[:LEASES_MAX], self.ack[LEASES_MAX:]
            return taken
        wanted = set(only)
        if not wanted.issubset(self.ack):
            return []
        self.ack = [each for each in self.ack if each not in wanted]
        return list(only)


def _delay_ms(delay_s: float) -> int:
    return int(min(max(0, delay_s * 1000), DELAY_MS_MAX))
