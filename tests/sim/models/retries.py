"""When a message may come again after a failed delivery.

What lives here: the promise of docs/queues.md about delays, and a judgement of each delay that the machine draws.
Rules: a delay is `minMs` times `factor` for each failure before, a fifth more or less, and from `minMs` to `maxMs`.
"""

from __future__ import annotations

from fractions import Fraction

from falconq_cluster.machine.commands.deliver import Range
from falconq_cluster.machine.stored_settings import FACTOR_ONE, Retry
from falconq_cluster.machine.versions import LEASE_RUNS_VERSION
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation

ROUNDING_MS = 4
"""The machine rounds down after each step."""


def drawn_wait_ms(retry: Retry, failed_count: int, place: tuple[int, int]) -> int:
    """The delay of the message at (partition, offset). Raises: Violation, if it is not one that was promised."""
    drawn_ms = retry.wait_ms(failed_count, *place)
    step_ms = min(retry.min_ms * Fraction(retry.factor, FACTOR_ONE) ** (failed_count - 1), Fraction(retry.max_ms))
    is_near = step_ms * 4 / 5 - ROUNDING_MS <= drawn_ms <= step_ms * 6 / 5 + ROUNDING_MS
    if not is_near or not retry.min_ms <= drawn_ms <= retry.max_ms:
        raise Violation(f"{place} waits for {drawn_ms} ms after failure {failed_count}, not as {retry} says")
    return drawn_ms


def drawing_place(found: Range, place: tuple[int, int], now: Moment, *, is_alone: bool) -> tuple[int, int]:
    """The message whose delay holds when the lease at this place expires: a lease run has that of its first message.

    `is_alone`: it goes to an event stream, or this is its last delivery.
    """
    return place if is_alone or now.version < LEASE_RUNS_VERSION else (found.partition, found.offset)
