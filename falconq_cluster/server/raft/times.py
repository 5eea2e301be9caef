"""The timeouts and limits of consensus."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RaftTimes:
    """The timeouts and limits of the Raft driver. The defaults are those of docs/reference/configuration.md."""

    heartbeat_ms: int = 50
    election_timeout_min_ms: int = 300
    election_timeout_max_ms: int = 600
    leader_fallback_ms: int = 1000
    cut_off_wait_ms: int = 350
    sync_stall_ms: int = 800
    lag_ms_max: int = 2000
    flush_entries: int = 50_000
    """The store is flushed, and the journal cut, each time that this many entries were applied."""
    flush_ms: int = 500
    """The store is also flushed when applying has taken this long since the last flush, which a crash would repeat."""
    copy_entries_min: int = 2000
    """An empty member applies a log of fewer entries, however small the store is. That takes about a second."""
    journal_bytes_max: int = 256 * 1024 * 1024
    """The store is flushed, and the journal cut to the entries still needed, when the journal grows beyond this."""
    journal_keep_entries: int = 10_000
    """Entries kept before the flushed index, for followers that lag a little."""
    snapshot_chunk_bytes: int = 256 * 1024
    uncommitted_entries_max: int = 1024
    """The leader takes no commands while this many entries wait for their commit."""
    step_bytes_max: int = 8 * 1024 * 1024
    send_window_bytes: int = 16 * 1024 * 1024
    """Unacknowledged entries on their way to one follower; well below what a connection may queue."""
    send_frame_bytes: int = 1024 * 1024
    """The most bytes of entries in one frame, unless a single entry is larger.

    The limit exists because a follower receives nothing else while a frame arrives.
    """
    apply_entries_max: int = 128
    """Entries applied in one loop iteration."""
    apply_ms_max: int = 4
    """The time limit for applying entries in one loop iteration, checked after each entry.

    A count alone is not enough, because one entry can take as long as a hundred others.
    """

    @property
    def ask_after_ms(self) -> int:
        """After this long without contact, a node probes whether it is cut off.

        It then has the result as early as an election would happen.
        """
        return self.election_timeout_min_ms - self.heartbeat_ms

    @property
    def long_round_trip_ms(self) -> int:
        """From this round trip to the leader on, a follower compares that link with its others (P7).

        That happens well before the follower would count itself as lagging, since the leader may be the cause.
        """
        return max(self.lag_ms_max // 4, self.election_timeout_min_ms)

    @property
    def slow_margin_ms(self) -> int:
        """The duration from which a sync is slow (P7).

        A node is slow if it takes at least twice the time of the other members plus this margin.
        """
        return self.sync_stall_ms * 3 // 8
