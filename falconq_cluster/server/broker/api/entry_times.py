"""The timeline of a log entry that carried requests of this node's clients, in readings of `Clock.monotonic_ns`."""

import msgspec


class EntryTimes(msgspec.Struct, frozen=True, gc=False):
    """When an entry reached each stage, as seen by the node that accepted its requests."""

    index: int
    made_ns: int
    """When the waiting operations became a command."""
    sync_began_ns: int
    sync_ended_ns: int
    """When this node's own sync began and ended. Both are 0 if unknown."""
    apply_began_ns: int
    """When this node, having learned of the commit, began to apply the entry."""
    applied_ns: int
