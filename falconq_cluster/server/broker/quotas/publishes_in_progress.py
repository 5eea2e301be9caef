"""Admission control: a bound on the publishes in progress, so that those within it stay fast (docs/operate/quotas.md).

Rules:
- A publish of any size enters while a slot is free.
- A publish enters once its body is here, and leaves before its response is sent: slow clients hold no slot.
- A token with less than an equal share of the slots enters even when all are taken.
- Refusals are sent at a limited rate, so clients that retry at once can't keep the loop busy.
"""

import asyncio
from collections import OrderedDict

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.clock import Alarm, Clock

SLOT_BYTES = 1024
"""A publish takes one more slot for each this many bytes, which cost about as much as a single publish."""
OVERBOOKING = 2
"""Tokens below their equal share may enter until this many times `slots_max` slots are taken in total."""
REFUSALS_COUNT, REFUSALS_MS = 2, 1
"""At most `REFUSALS_COUNT` refusals are sent every `REFUSALS_MS`. That takes at most a sixth of a CPU core."""


class AdmissionControl:
    """The publishes that are in progress at one node."""

    def __init__(self, clock: Clock, *, slots_max: int) -> None:
        self._slots_max = slots_max
        self.taken_count = 0
        """Slots of the publishes in progress."""
        self._entered: dict[object, tuple[object, int]] = {}
        """Connection -> (token, slots of its publish)."""
        self._taken: dict[object, int] = {}
        """Token -> its slots, if it has any."""
        self._refused: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._next_turn = Alarm(clock, self._turn)

    def enter(self, connection: object, token: object, body_bytes: int) -> bool:
        """Tries to take slots for the connection's publish. Returns whether it has them, also from an earlier call."""
        if connection in self._entered:
            return True
        own_count, most = self._taken.get(token, 0), self._slots_max
        has_share = own_count * len(self._taken) >= most
        if self.taken_count >= (most if has_share else OVERBOOKING * most):
            return False
        count = min(1 + body_bytes // SLOT_BYTES, most)
        self._entered[connection] = token, count
        self._taken[token] = own_count + count
        self.taken_count += count
        return True

    def leave(self, connection: object) -> None:
        """Frees the slots of the connection's publish, if it has any."""
        entered = self._entered.pop(connection, None)
        if entered is None:
            return
        token, count = entered
        self.taken_count -= count
        self._taken[token] -= count
        if not self._taken[token]:
            del self._taken[token]

    async def refusal(self) -> FalconQError:
        """Returns the error for a publish that got no slot, after a wait that limits the rate of refusals.

        The queue needs no limit of its own, because `requests_max` bounds the requests in progress.
        """
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._refused[turn] = None
        if not self._next_turn.is_set:
            self._turn()
        try:
            await turn
        finally:
            self._refused.pop(turn, None)
        text = f"the node has as many publishes in progress as publishes_max allows, which is {self._slots_max}"
        return FalconQError("overloaded", f"{text}; nothing was stored, try again shortly")

    def _turn(self) -> None:
        if self._refused:
            self._next_turn.set(REFUSALS_MS)
        for _ in range(min(REFUSALS_COUNT, len(self._refused))):
            turn, _ = self._refused.popitem(last=False)
            if not turn.done():
                turn.set_result(None)
