"""The timeouts and limits of consensus."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RaftTimes:
    """Limits of the shell; defaults are those of docs/reference/configuration.md."""

    heartbeat_ms: int = 50
    election_timeout_min_ms: int = 300
    election_timeout_max_ms: int = 600
    leader_fallback_ms: int = 1000
    cut_off_wait_ms: int = 350
    sync_stall_ms: int = 800
    lag_ms_max: int = 2000
    flush_entries: int = 50_000
    """The store is flushed when this many entries were applied since the last flush."""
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
    """Entries in one frame, unless one is larger: a follower hears nothing else while a frame arrives."""
    apply_entries_max: int = 128
    """Entries applied in one loop iteration."""
    apply_ms_max: int = 4
    """In one loop iteration no entry is begun after this time: some take as long as a hundred others."""

    @property
    def ask_after_ms(self) -> int:
        """The silence after which a node asks whether it is cut off. The verdict is then as early as an election."""
        return self.election_timeout_min_ms - self.heartbeat_ms

    @property
    def slow_margin_ms(self) -> int:
        """A sync or a stall of this length is slow, and a slow node takes this much more than twice the others (P7)."""
        return self.sync_stall_ms * 3 // 8
