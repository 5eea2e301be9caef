"""Checks of the backoff after a failed delivery (docs/guides/queues.md).

The delay starts at `minMs` and is multiplied by `factor` for each earlier failure. It has up to 20% of jitter in either
direction, and stays between `minMs` and `maxMs`.
"""

from fractions import Fraction

from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.stored_settings import FACTOR_ONE, Retry
from tests.sim.world.time import Violation

ROUNDING_MS = 4
"""The machine rounds down after each step."""


def drawn_wait_ms(retry: Retry, failed_count: int, position: tuple[int, int]) -> int:
    """Returns the backoff of the message at (partition, offset). Raises Violation if it is out of bounds."""
    drawn_ms = retry.wait_ms(failed_count, *position)
    step_ms = min(retry.min_ms * Fraction(retry.factor, FACTOR_ONE) ** (failed_count - 1), Fraction(retry.max_ms))
    is_near = step_ms * 4 / 5 - ROUNDING_MS <= drawn_ms <= step_ms * 6 / 5 + ROUNDING_MS
    if not is_near or not retry.min_ms <= drawn_ms <= retry.max_ms:
        raise Violation(
            f"the backoff of {position} after failure {failed_count} is {drawn_ms} ms, which breaks {retry}"
        )
    return drawn_ms


def drawing_position(found: Range, position: tuple[int, int], *, is_alone: bool) -> tuple[int, int]:
    """Returns the position that determines the jitter of the backoff when the lease at `position` expires.

    Consecutive messages that are leased together form a lease run, and share the backoff of the first. `is_alone` means
    that the message has its own lease, because it goes to an event stream or this is its last delivery.
    """
    return position if is_alone else (found.partition, found.offset)
