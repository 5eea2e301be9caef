"""The time that one iteration of the event loop gives to requests (`request_work_ms_max`).

Each piece of a request's work is short, but hundreds become ready together: after one poll of the sockets, one
confirmed read or one applied entry. So every piece reports its time here. Once the budget is spent, further pieces wait
for a later iteration, and heartbeats go first.

Waiting pieces are queued by kind, and the kind that has used the least time goes next. A publish therefore waits for a
few slow reads, and not for all of them.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from operator import attrgetter

from falconq_cluster.server.clock import Clock

_USED = attrgetter("used_ns")


class _Queue:
    """The waiting pieces of one kind, and the time that its earlier ones have used."""

    __slots__ = ("pieces", "used_ns")

    def __init__(self) -> None:
        self.used_ns = 0
        self.pieces: deque[Callable[[], object]] = deque()


class WorkBudget:
    """Counts the time of one node's requests. The queues are bounded, because the requests in progress are."""

    def __init__(self, clock: Clock, ms_max: int) -> None:
        self.now_ns = clock.monotonic_ns
        self._clock = clock
        self._ns_max = ms_max * 1_000_000
        self._carried_ns_max = self._ns_max // 8
        """While less time than this is spent, the budget is not renewed, so a quiet node needs no callback for that."""
        self._spent_ns = 0
        self.is_spent = False
        """Whether new work must wait for a later iteration.

        It is true whenever pieces are queued, except while `_renew` runs one of them.
        """
        self._is_renewal_due = False
        self._queues: defaultdict[str, _Queue] = defaultdict(_Queue)
        self._waiting: list[_Queue] = []
        """The queues that have pieces."""
        self._least_used_ns = 0
        """The `used_ns` of the queue that ran last.

        An empty queue is raised to this when it gets a piece, so that it gains no advantage from having been idle.
        """

    def run(self, kind: str, piece: Callable[..., object], *arguments: object) -> None:
        """Calls `piece(*arguments)` now if the budget allows it, and otherwise in a later iteration."""
        if self.is_spent:
            self.defer(kind, partial(piece, *arguments))
            return
        began_ns = self.now_ns()
        piece(*arguments)
        self.spend(began_ns)

    def spend(self, began_ns: int) -> None:
        """Counts the time since this reading of `now_ns`."""
        self._spent_ns = spent_ns = self._spent_ns + (self.now_ns() - began_ns)
        if spent_ns >= self._carried_ns_max:
            self.is_spent = spent_ns >= self._ns_max
            if not self._is_renewal_due:
                self._renew_soon()

    def defer(self, kind: str, piece: Callable[[], object]) -> None:
        """Calls `piece` in a later iteration, after the earlier pieces of its kind. `kind` is one of a fixed set."""
        queue = self._queues[kind]
        if not queue.pieces:
            queue.used_ns = max(queue.used_ns, self._least_used_ns)
            self._waiting.append(queue)
        queue.pieces.append(piece)
        self._renew_soon()

    def _renew_soon(self) -> None:
        if not self._is_renewal_due:
            self._is_renewal_due = True
            self._clock.call_later(0, self._renew)

    def _renew(self) -> None:
        """Starts the budget of an iteration, and spends it on the waiting pieces first."""
        self._is_renewal_due, self._spent_ns = False, 0
        try:
            while self._waiting and self._spent_ns < self._ns_max:
                self._run_next()
        finally:
            self.is_spent = bool(self._waiting) or self._spent_ns >= self._ns_max
            if self._waiting or self._spent_ns:
                self._renew_soon()

    def _run_next(self) -> None:
        queue = min(self._waiting, key=_USED)
        piece, self._least_used_ns = queue.pieces.popleft(), queue.used_ns
        if not queue.pieces:
            self._waiting.remove(queue)
        spent_ns, began_ns, self.is_spent = self._spent_ns, self.now_ns(), False
        piece()
        took_ns = self.now_ns() - began_ns
        # The piece may have called `spend` itself. Overwriting the sum avoids counting that time twice.
        self._spent_ns = spent_ns + took_ns
        queue.used_ns += took_ns
