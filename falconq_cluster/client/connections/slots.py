"""Bounds how many requests a client has on their way, and so its connections. It does no I/O.

Rules:
- A call needs a *slot* to send a request. The calls of a topic wait for one in the order of their arrival.
- A free slot goes to the waiting topic that has the fewest. Otherwise the slow requests to a shard that is down would
  keep all slots, and the topics of the other shards would fail too.
- A call gives its slot up while it pauses before a retry, so a full topic does not hold up the other topics.
- Calls that take, extend or end leases have slots of their own, so no lease expires behind a burst of other calls.
- Long polls, streams and probes need no slot. Neither do the requests of workers, which bound themselves.
"""

import re
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable
from functools import lru_cache
from itertools import islice
from typing import Any

from falconq_cluster.client.connections.exchange import Actions, Call, Event, Pause

MAX_CONNECTIONS = 64
_TOPIC = re.compile("/(?:v1/topics|topic)/([^/?]+)")


@lru_cache(maxsize=1024)
def topic_of(target: str) -> str:
    """Returns the topic in a request's path. All other requests count as one topic, whose name is empty."""
    return route[1] if (route := _TOPIC.match(target)) else ""


class Slots:
    """A fair semaphore that knows its holders, so that `release` is right however a call was interrupted."""

    def __init__(self, count: int, new_event: Callable[[], Event]) -> None:
        self.count, self._new_event = count, new_event
        self._holders: dict[object, str] = {}
        """The topic of each holder."""
        self._waiting: OrderedDict[str, OrderedDict[object, Event]] = OrderedDict()
        """The waiters of each topic that has some. The topic whose last turn is longest ago comes first."""
        # It is reentrant, because a signal handler may make a call.
        self._lock = threading.RLock()

    def take(self, holder: object, topic: str) -> bool:
        """Returns whether the holder has a slot now. If it has none, it may `wait` for one."""
        with self._lock:
            if len(self._holders) < self.count:
                self._holders[holder] = topic
            return holder in self._holders

    def wait(self, holder: object, topic: str, wait_s: float) -> Actions[bool]:
        """Returns whether the holder got a slot within this time. It must call `release` in either case."""
        event = self._new_event()
        with self._lock:
            if self.take(holder, topic):
                return True
            self._waiting.setdefault(topic, OrderedDict())[holder] = event
        yield Pause(max(wait_s, 0), event)
        return holder in self._holders

    def release(self, holder: object, topic: str) -> None:
        """Ends the holder's wait, or passes its slot on."""
        with self._lock:
            self._holders.pop(holder, None)
            if (waiters := self._waiting.get(topic)) and waiters.pop(holder, None) and not waiters:
                del self._waiting[topic]
            while self._waiting and len(self._holders) < self.count:
                self._admit(self._next_topic())

    def _next_topic(self) -> str:
        """Returns the first of the waiting topics that have the fewest slots."""
        # Fewer than `count` topics have a slot, so the search need not go further.
        return min(islice(self._waiting, self.count), key=Counter(self._holders.values()).__getitem__)

    def _admit(self, topic: str) -> None:
        waiters = self._waiting.pop(topic)
        following, event = waiters.popitem(last=False)
        if waiters:
            self._waiting[topic] = waiters
        self._holders[following] = topic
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
