"""Counts what one key has in flight, so that checking its limit costs the same for one message and for thousands.

A key's messages in memory are grouped into *batches* by the nonce of their pull. Those without a lease share one batch,
and so do those that the present pull has taken and not leased yet. A message *runs* from the moment that a pull takes
it until its lease ends, and a batch runs for as long as one of its messages does.
"""

from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.state.timeline import Timeline

_NEVER_MS = 1 << 62


class _Batch:
    __slots__ = ("counts", "end_ms")

    def __init__(self, end_ms: int) -> None:
        self.counts: dict[int, int] = {}
        """By the time at which they stop running, the number of messages."""
        self.end_ms = end_ms
        """The latest of those times."""


class KeyUsage:
    """The counts of one key. Each message is given by its row, or by None while the present pull holds it."""

    __slots__ = ("_batch_ends", "_batches", "_message_ends")

    def __init__(self) -> None:
        self._batches: dict[bytes | None, _Batch] = {}
        self._message_ends = Timeline()
        self._batch_ends = Timeline()

    @property
    def batch_count(self) -> int:
        return len(self._batches)

    def running_count(self, now_ms: int, *, counts_batches: bool) -> int:
        """Returns how many messages or batches run at this elapsed time, which must never go back."""
        ends = self._batch_ends if counts_batches else self._message_ends
        ends.advance(now_ms)
        return ends.to_come_count

    def add(self, row: InFlightRow | None) -> None:
        nonce, end_ms = _nonce_and_end(row)
        self._message_ends.add(end_ms)
        batch = self._batches.get(nonce)
        if batch is None:
            batch = self._batches[nonce] = _Batch(end_ms)
            self._batch_ends.add(end_ms)
        elif end_ms > batch.end_ms:
            self._move_end(batch, end_ms)
        batch.counts[end_ms] = batch.counts.get(end_ms, 0) + 1

    def remove(self, row: InFlightRow | None) -> None:
        nonce, end_ms = _nonce_and_end(row)
        self._message_ends.remove(end_ms)
        batch = self._batches[nonce]
        batch.counts[end_ms] -= 1
        if batch.counts[end_ms]:
            return
        del batch.counts[end_ms]
        if not batch.counts:
            del self._batches[nonce]
            self._batch_ends.remove(end_ms)
        elif end_ms == batch.end_ms:
            self._move_end(batch, max(batch.counts))

    def _move_end(self, batch: _Batch, end_ms: int) -> None:
        self._batch_ends.remove(batch.end_ms)
        self._batch_ends.add(end_ms)
        batch.end_ms = end_ms


def _nonce_and_end(row: InFlightRow | None) -> tuple[bytes | None, int]:
    """Returns the message's batch, and the elapsed time at which it stops running, which is 0 if it does not run."""
    if row is None:
        return None, _NEVER_MS
    is_leased = bool(row.nonce) and not row.reason and not row.is_blocked
    return row.nonce, row.until_ms if is_leased else 0
