"""The event trace of a run: a hash of all events, and the most recent events for a transcript.

The hash covers each event and its simulated time, so equal hashes show that a run was reproduced exactly. The
transcript is formatted only on request, because most runs never print it.
"""

import hashlib
from collections import deque

KEPT_EVENTS = 4000
_SHOWN_CHARACTERS = 220

Detail = object


class Trace:
    """The running hash and the last events of a run."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=12)
        self._last: deque[tuple[int, str, str, Detail]] = deque(maxlen=KEPT_EVENTS)
        self.event_count = 0

    def add(self, now_us: int, who: str, what: str, detail: Detail = "", fingerprint: bytes = b"") -> None:
        """Records an event. If `fingerprint` is given, it is hashed in place of a detail that is costly to format."""
        self.event_count += 1
        self._last.append((now_us, who, what, detail))
        if fingerprint:
            self._hash.update(b"%d %s %s " % (now_us, who.encode(), what.encode()) + fingerprint)
        else:
            self._hash.update(f"{now_us} {who} {what} {detail}".encode())

    def digest(self) -> str:
        """Returns the hash of all events so far."""
        return self._hash.hexdigest()

    def transcript(self, count: int = 200, *, without: tuple[str, ...] = ()) -> list[str]:
        """Returns the last `count` events, oldest first, except those whose `what` has a prefix in `without`."""
        kept = [event for event in self._last if not event[2].startswith(without)] if without else list(self._last)
        return [_line(*event) for event in kept[-count:]]


def _line(now_us: int, who: str, what: str, detail: Detail) -> str:
    text = str(detail)
    if len(text) > _SHOWN_CHARACTERS:
        text = f"{text[:_SHOWN_CHARACTERS]}..."
    return f"{now_us / 1e6:12.6f}  {who:<8} {what:<18} {text}"
