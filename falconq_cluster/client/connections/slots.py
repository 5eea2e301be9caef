"""Bounds how many requests a client has on their way, and so its connections. It does no I/O.

Rules:
- A call needs a *slot* to send a request. Calls without one wait in the order of their arrival.
- A call gives its slot up while it pauses before a retry, so a full topic does not hold up the other topics.
- Calls that take, extend or end leases have slots of their own, so no lease expires behind a burst of other calls.
- Long polls, streams and probes need no slot. Neither do the requests of workers, which bound themselves.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from falconq_cluster.client.connections.exchange import Actions, Call, Event, Pause

MAX_CONNECTIONS = 64


class Slots:
    """A fair semaphore that knows its holders, so that `release` is right however a call was interrupted."""

    def __init__(self, count: int, new_event: Callable[[], Event]) -> None:
        self.count, self._new_event = count, new_event
        self._holders: set[object] = set()
        self._waiting: OrderedDict[object, Event] = OrderedDict()
        # It is reentrant, because a signal handler may make a call.
        self._lock = threading.RLock()

    def take(self, holder: object) -> bool:
        """Returns whether the holder has a slot now. If it has none, it may `wait` for one."""
        with self._lock:
            if len(self._holders) < self.count:
                self._holders.add(holder)
            return holder in self._holders

    def wait(self, holder: object, wait_s: float) -> Actions[bool]:
        """Returns whether the holder got a slot within this time. It must call `release` in either case."""
        event = self._new_event()
        with self._lock:
            if self.take(holder):
                return True
            self._waiting[holder] = event
        yield Pause(max(wait_s, 0), event)
        return holder in self._holders

    def release(self, holder: object) -> None:
        """Ends the holder's wait, or passes its slot on."""
        with self._lock:
            self._holders.discard(holder)
            if self._waiting:
                self._waiting.pop(holder, None)
                while self._waiting and len(self._holders) < self.count:
                    following, event = self._waiting.popitem(last=False)
                    self._holders.add(following)
                    event.set()


class Bound:
    """All slots of a client in one process or event loop."""

    def __init__(self, max_connections: int, new_event: Callable[[], Event]) -> None:
        self.ordinary = Slots(max_connections, new_event)
        self._for_leases = Slots(max_connections, new_event)

    def slots_for(self, call: Call[Any]) -> Slots | None:
        """Returns the slots of which the call needs one, or None if it needs none."""
        if call.wait_s:
            return None
        return self._for_leases if call.has_leases else self.ordinary
