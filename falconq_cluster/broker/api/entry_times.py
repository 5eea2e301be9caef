"""Times of a log entry that carried requests of this node's clients.

Rules:
- All are readings of `Clock.monotonic_ns` on this node.
"""

from __future__ import annotations

import msgspec


class EntryTimes(msgspec.Struct, frozen=True, gc=False):
    """When one entry moved on, as the node saw it that accepted its requests."""

    index: int
    made_ns: int
    """Its operations had waited until then, and became a command."""
    sync_began_ns: int
    sync_ended_ns: int
    """This node's own sync, one of those that a majority needs; both are 0 if it is not known."""
    apply_began_ns: int
    """It was committed before, and this node knew."""
    applied_ns: int
