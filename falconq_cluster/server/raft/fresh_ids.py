"""Chooses where ids continue when nobody can tell which ones a lost log has issued (P14).

The wall clock is the only input that differs between two restores of one backup. So ids continue from a counter that is
derived from the wall clock, and that grows faster than any log. The ids of every earlier log started below that
counter, and can't have overtaken it.
"""

from collections.abc import Callable

from falconq_cluster.server.machine.operations.ids import RAISED_INDEX_MAX

EPOCH_MS = 1_735_689_600_000
"""The counter was 0 at the beginning of 2025."""
INDEXES_PER_MS = 8
"""No log sustains 8,000 entries a second."""
COUNTER_MAX = 8 * 10**12
"""The counter begins again after 31 years, so that a clock in the far future can't use up all ids."""
LEAP_MIN = 1 << 32
_LEAP_BITS = 36


def fresh_id_index(id_index: int, wall_ms: int, random_bytes: Callable[[int], bytes]) -> int:
    """Returns an index for `RaiseIds` that no other log has reached. `id_index` is that of this log."""
    counter = max(wall_ms - EPOCH_MS, 0) * INDEXES_PER_MS % COUNTER_MAX
    if counter > id_index:
        return counter
    # This clock is wrong, or an earlier one was. A random leap keeps two restores of one backup apart all the same.
    leap = LEAP_MIN + int.from_bytes(random_bytes(8)) % (1 << _LEAP_BITS)
    return min(id_index + leap, RAISED_INDEX_MAX)
