"""When the messages of one level (one priority of a partition) expire, so the leader knows where to look for them.

Nothing here is stored or equal on all nodes. A new leader looks once at each level of a topic that has expiring
messages.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

EXPIRED_KEPT_MS = 20_000
"""Unless its topic needs room, an expired message stays this long, so that a caller who waits learns of its end."""
SEARCH_EVERY_MS = 10_000
"""A topic that needs no room is searched for expired messages this often.

Most of a busy queue's messages have left by then, so the search never reads them.
"""
SPANS_MAX = 1024
"""`Expiries.spans` has at most this many ranges of offsets. Beyond that, neighbouring ranges are joined.

The leader then reads more record batches in its search, but misses no expired one.
"""


class Search(NamedTuple):
    """The start of a search for a topic's expired messages. It may take several scans, which all use this time."""

    term: int
    log_time_ms: int
    appended: tuple[int, int]
    """The number and the size of all messages that the topic had ever received when the search began.

    Messages that arrived later never shared the topic with the expired ones while those were live.
    """
    is_urgent: bool = True
    """Whether the topic needed room. If not, `log_time_ms` was set `EXPIRED_KEPT_MS` into the past."""


@dataclass(slots=True)
class Expiries:
    term: int
    """The Raft term in which the leader began this record.

    A record from an earlier term may be incomplete, because `take_due` removes spans before their work is done.
    """
    noted_to: int = 0
    """The leader has not yet noted the expiry times of the record batches from this base offset on."""
    spans: list[tuple[int, int, int]] = field(default_factory=list)
    """Each span is (start, stop, time). No batch with a base offset from start to stop expires before that log time."""

    def note(self, start: int, stop: int, expires_ms: int) -> None:
        self.spans.append((start, stop, expires_ms))
        if len(self.spans) > SPANS_MAX:
            self.spans.sort()
            self.spans = [
                (first[0], max(first[1], second[1]), min(first[2], second[2]))
                for first, second in zip(self.spans[::2], [*self.spans[1::2], self.spans[-1]], strict=False)
            ]

    def has_due(self, now_ms: int) -> bool:
        return any(expires_ms <= now_ms for _, _, expires_ms in self.spans)

    def take_due(self, start: int, stop: int, now_ms: int) -> list[tuple[int, int]]:
        """Removes and returns the (start, stop) ranges of offsets that may have an expired record batch.

        `start` and `stop` enclose all batches that the level has now. Offsets that were never noted count as due.
        """
        if self.noted_to < stop:
            self.note(max(self.noted_to, start), stop, 0)
            self.noted_to = stop
        spans = [span for span in self.spans if span[1] > start]
        self.spans = [span for span in spans if span[2] > now_ms]
        return [(first, end) for first, end, expires_ms in spans if expires_ms <= now_ms]
