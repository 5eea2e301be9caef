"""Log entries from the leader to its followers, as frames and as the library's messages.

Rules:
- The checks of guards.py run wherever log messages enter or leave.
- A learner's replies decide only what is sent to it next (P4).
- A peer is hidden from the library while it needs a snapshot (L3) or its window is full (L13), and this node leads.
"""

from collections import defaultdict

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.raft import guards
from falconq_cluster.server.raft.commit_times import CommitTimes
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.frames import AppendEntries, AppendReply, SnapshotInstalled, SnapshotOffer, StaleTerm
from falconq_cluster.server.raft.library import Message
from falconq_cluster.server.raft.send_window import SendWindow
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END

OFFER_AGAIN_MS = 1000
COPIED_BYTES_PER_ENTRY = 2048
"""Applying an entry takes at least as long as copying this much of a store with small rows."""
FIRST_SENT_INDEX = 2
"""Every log begins with the same entry, so an empty member asks for this one."""


class Replication:
    """Log frames of one node, as leader and as follower."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._epochs: defaultdict[str, int] = defaultdict(int)
        self._windows: defaultdict[str, SendWindow] = defaultdict(lambda: SendWindow(core.times.send_window_bytes))
        self.has_new_room = False
        """Whether a full window has room again; the driver then sends, and resets this."""
        self._learner_match: defaultdict[str, int] = defaultdict(int)
        self._applied: dict[str, int] = {}
        """peer -> the last index that it said to have applied."""
        self._offered_ms: dict[str, int] = {}
        self._commits = CommitTimes()
        """The commit indexes of this leader's term, as of each heartbeat."""
        self._first_commit: int | None = None
        self._heard_ms: dict[str, int] = {}
        self._pending_commit = 0
        self._leader_commit = 0
        """The highest commit index that a leader has named; entries up to it may still be on their way."""
        self._has_heard_commit = False
        """Whether this process has heard a commit index from a leader whose log joins this node's."""
        self._reply_epoch = 0
        """The epoch of the AppendEntries that is being handled, which `library_replies` copies into the reply."""
        self._reply_next_index: int | None = None
        """The next index for that reply. With None, the library's own value is used."""
        self._is_commit_notice = False
        """Whether the message at hand has no entries, and raises the commit index."""
        self._confirmed: tuple[str, int, int, int] | None = None
        """(leader, term, epoch, next index) of the last reply, if it was a success."""

    # Messages of the library.

    def library_appends(self, peer: str, message: Message) -> None:
        """Send the library's entries or heartbeat; its request for a snapshot becomes an offer."""
        core = self._core
        if "serialized" in message:
            self._offer_snapshot(peer)
            return
        entries = message["entries"]
        core.network.send(
            peer,
            AppendEntries(
                term=message["term"],
                epoch=self._epochs[peer],
                previous_index=message["prevLogIdx"],
                previous_term=message["prevLogTerm"],
                commit_index=message["commit_index"],
                entries=entries,
            ),
        )
        if entries:
            window = self._windows[peer]
            window.sent(entries[-1][1], sum([len(entry[0]) for entry in entries]))
            if window.is_full:
                core.library.disconnect(peer)

    def library_replies(self, peer: str, message: Message) -> None:
        """Send the library's reply after the next sync; it covers verified entries, not the whole log.

        A frame that only raises the commit index gets no reply if that would repeat the previous reply, because it
        would cost the leader a step for each commit. Heartbeats are always answered.
        """
        core = self._core
        next_index = message["next_node_idx"] if self._reply_next_index is None else self._reply_next_index
        before = self._confirmed
        self._confirmed = (peer, core.library.term, self._reply_epoch, next_index) if message["success"] else None
        if before is not None and self._confirmed is not None:
            if self._is_commit_notice and before == self._confirmed:
                return
            is_waiting = bool(core.promises) and isinstance(core.promises[-1][1], AppendReply)
            if is_waiting and before[:-1] == self._confirmed[:-1] and before[-1] <= next_index:
                core.promises.pop()  # The queued reply waits for the same sync as the new one, which supersedes it.
        machine = core.replica.machine
        core.promise(
            peer,
            AppendReply(
                term=core.library.term,
                epoch=self._reply_epoch,
                next_index=next_index,
                reset=message["reset"],
                success=message["success"],
                applied_index=machine.applied_index,
                applied_hash=core.replica.digest_at(machine.applied_index) or b"",
            ),
        )

    # As a follower.

    def append_received(self, peer: str, frame: AppendEntries) -> None:
        """Check a leader's entries or heartbeat and pass them to the library; a lower term is refused."""
        core = self._core
        library = core.library
        if frame.term < library.term:
            core.network.send(peer, StaleTerm(library.term))
            return
        stripped = guards.strip_matching(frame, core.journal)
        message: Message = {
            "type": "append_entries",
            "term": frame.term,
            "prevLogIdx": stripped.previous_index,
            "prevLogTerm": stripped.previous_term,
            "entries": stripped.entries,
            "commit_index": 0,
        }
        self._reply_epoch = frame.epoch
        self._is_commit_notice = not frame.entries and self._pending_commit < frame.commit_index <= frame.previous_index
        if stripped.joins:
            if stripped.entries and stripped.previous_index < library.commit_index:
                reason = f"{peer} would overwrite entry {stripped.previous_index + 1}, committed here"
                raise StopProcess(reason)
            self._has_heard_commit = True
            self._leader_commit = max(self._leader_commit, frame.commit_index)
            self._pending_commit = max(self._pending_commit, min(frame.commit_index, stripped.verified_index))
            message["commit_index"] = guards.clamp_commit(
                leader_commit=frame.commit_index,
                verified_index=stripped.verified_index,
                synced_index=core.journal.synced_index,
            )
            self._reply_next_index = stripped.verified_index + 1
        else:
            self._reply_next_index = guards.conflict_next_index(frame, core.journal, library.commit_index)
        library.deliver(peer, message)
        # The frame may have replaced synced entries by others that are not synced yet (P2).
        library.commit_index = min(library.commit_index, core.journal.synced_index)
        if library.leader == peer:
            core.election.leader_heard()

    def raise_commit(self) -> None:
        """Raise the commit index to the leader's, as far as entries are synced here (P2)."""
        core = self._core
        index = min(self._pending_commit, core.journal.synced_index)
        core.library.commit_index = max(core.library.commit_index, index)

    def preview_commit(self, peer: str, frame: AppendEntries) -> None:
        """Take the commit index of a frame that waits for the next step.

        It counts only for entries that are synced here (P2), and that were already verified against this leader (S1).
        """
        library = self._core.library
        if self._confirmed is not None and self._confirmed[:2] == (peer, frame.term) and frame.term == library.term:
            index = guards.clamp_commit(
                leader_commit=frame.commit_index,
                verified_index=self._confirmed[-1] - 1,
                synced_index=self._core.journal.synced_index,
            )
            library.commit_index = max(library.commit_index, index)

    @property
    def may_commit(self) -> bool:
        """Whether the end of a sync alone may raise the commit index, without another frame."""
        core = self._core
        library = core.library
        if not library.leads:
            return self._pending_commit > library.commit_index
        is_acknowledged = any(library.match_index(peer) > library.commit_index for peer in core.others)
        return is_acknowledged or len(core.membership.voters) == 1

    @property
    def knows_commit(self) -> bool:
        """Whether `known_commit_index` was a leader's; a leader itself knows its own once its no-op is applied."""
        library = self._core.library
        return 0 < library.no_op_index <= library.last_applied or (self._has_heard_commit and not library.leads)

    @property
    def known_commit_index(self) -> int:
        """The highest index that this node knows to be committed, held here or not."""
        return max(self._leader_commit, self._core.library.commit_index)

    # As a leader.

    def reply_received(self, peer: str, frame: AppendReply) -> None:
        """Note which entries a follower holds, or the index to resume from."""
        core = self._core
        library = core.library
        is_current = guards.is_reply_current(
            frame, term=library.term, epoch=self._epochs[peer], last_index=core.journal.last_index
        )
        if not library.leads or not is_current:
            return
        self._applied[peer] = frame.applied_index
        is_counted = core.membership.counts(peer)
        sent_next = library.next_index(peer)
        if is_counted:
            library.deliver(
                peer,
                {
                    "type": "next_node_idx",
                    "next_node_idx": frame.next_index,
                    "reset": frame.reset,
                    "success": frame.success,
                },
            )
        window = self._windows[peer]
        was_full = window.is_full
        if frame.reset:
            self._begin_epoch(peer)
            library.set_next_index(peer, max(frame.next_index, library.match_index(peer) + 1))
        elif frame.success:
            self._learner_match[peer] = max(self._learner_match[peer], frame.next_index - 1)
            library.set_next_index(peer, max(sent_next, frame.next_index))
            window.acknowledged(frame.next_index - 1)
        if was_full and not window.is_full:
            library.connect(peer)
            self.has_new_room = True
            # This reply counts as a sign of life, because keepalives to the peer are queued behind a full window.
            self.peer_heard(peer)
        if frame.reset and frame.next_index <= FIRST_SENT_INDEX and self._is_copy_cheaper():
            self._offer_snapshot(peer)

    def _is_copy_cheaper(self) -> bool:
        """Whether an empty member gets the state sooner from a snapshot than from the whole log."""
        replica = self._core.replica
        count = replica.machine.applied_index
        if count < self._core.times.copy_entries_min:
            return False
        return replica.store.approximate_bytes(b"", KEY_SPACE_END) < count * COPIED_BYTES_PER_ENTRY

    def _begin_epoch(self, peer: str) -> None:
        """Ignore the replies to everything that was sent to the peer so far."""
        self._epochs[peer] += 1
        self._windows[peer].clear()

    def before_tick(self) -> None:
        """Hide the replies of members that do not count from the library (P4)."""
        core = self._core
        if not core.library.leads:
            return
        for peer in core.others:
            if not core.membership.counts(peer):
                core.library.forget_match(peer)

    def caught_up_learners(self) -> list[str]:
        """Learners that hold everything that was committed a moment ago.

        Under a steady load no learner's reply covers the current commit index. The missing entries are safe: the
        entry that puts the disk on record is committed without counting that disk (P4).
        """
        core = self._core
        now_ms, found = core.clock.monotonic_ms(), []
        first = core.library.commit_index if self._first_commit is None else self._first_commit
        for peer in core.membership.learners():
            held = self._learner_match[peer]
            if held >= first and self._commits.lag_ms(held, now_ms) <= core.times.leader_fallback_ms:
                found.append(peer)
        return found

    def has_applied(self, peer: str, index: int) -> bool:
        """Whether the peer has reported that it applied this entry."""
        return self._applied.get(peer, 0) >= index

    def have_all_applied(self, index: int, *, heard_since_ms: int) -> bool:
        """Whether all peers count, have reported this entry as applied, and have answered after `heard_since_ms`."""
        counts, heard_ms = self._core.membership.counts, self._heard_ms
        return all(
            self.has_applied(peer, index) and heard_ms.get(peer, 0) > heard_since_ms and counts(peer)
            for peer in self._core.others
        )

    def lag_of(self, peer: str) -> int:
        """The last index that the peer is known to hold, whether or not it counts."""
        return max(self._learner_match[peer], self._core.library.match_index(peer))

    def peer_heard(self, peer: str) -> None:
        """Note that the peer has just answered this leader."""
        self._heard_ms[peer] = self._core.clock.monotonic_ms()

    def needed_index(self) -> int | None:
        """The lowest index held by any follower that answers and receives log entries; None without one."""
        core = self._core
        if not core.library.leads:
            return None
        since = core.clock.monotonic_ms() - core.times.leader_fallback_ms
        heard = [peer for peer in core.others if self._heard_ms.get(peer, 0) > since]
        held = [self.lag_of(peer) for peer in heard if core.network.is_connected(peer) and peer not in self._offered_ms]
        return min((index for index in held if index), default=None)

    def behind_ms(self, peer: str) -> int:
        """For how long the oldest entry that the peer lacks has been committed; 0 if it lacks none."""
        return self._commits.lag_ms(self.lag_of(peer), self._core.clock.monotonic_ms())

    def note_lag(self) -> None:
        """Note the commit index; called at each heartbeat."""
        core = self._core
        if core.library.last_applied < core.library.no_op_index:
            return  # A new leader does not know the commit index yet.
        self._commits.note(core.library.commit_index, core.clock.monotonic_ms())
        if self._first_commit is None:
            self._first_commit = core.library.commit_index

    def leadership_began(self) -> None:
        """Forget what the others held: a new leader has no replies yet."""
        self._learner_match.clear()
        self._commits, self._first_commit = CommitTimes(), None

    def leadership_ended(self) -> None:
        """Show the hidden peers to the library again: it campaigns only while it sees one."""
        for peer in [*self._offered_ms, *(peer for peer, window in self._windows.items() if window.is_full)]:
            self._core.library.connect(peer)
        self._offered_ms.clear()
        self._windows.clear()

    # Connections and snapshots.

    def peer_connected(self, peer: str) -> None:
        """Send again the entries that were in flight on the old connection."""
        core = self._core
        self._begin_epoch(peer)
        self._offered_ms.pop(peer, None)
        if core.library.leads:
            # Entries on another disk of the peer say nothing about this one.
            match = core.library.match_index(peer) if core.membership.counts(peer) else 0
            core.library.set_next_index(peer, match + 1 if match else core.journal.last_index + 1)
            self._learner_match[peer] = match
        core.library.connect(peer)

    def peer_disconnected(self, peer: str) -> None:
        """Stop sending entries and snapshot offers to the peer."""
        self._offered_ms.pop(peer, None)
        self._windows.pop(peer, None)
        self._core.library.disconnect(peer)

    def _offer_snapshot(self, peer: str) -> None:
        core = self._core
        core.library.disconnect(peer)
        self._offered_ms[peer] = core.clock.monotonic_ms()
        if core.replica.damaged is None:
            core.network.open_bulk(peer)
            core.network.send(peer, SnapshotOffer(core.library.term, core.replica.machine.applied_index))

    def offer_again(self) -> None:
        """Repeat offers whose snapshot is not installed yet; a peer that is pulling ignores repeats."""
        if not self._core.library.leads:
            return
        now = self._core.clock.monotonic_ms()
        for peer, offered in list(self._offered_ms.items()):
            if now - offered >= OFFER_AGAIN_MS:
                self._offer_snapshot(peer)

    def installed_received(self, peer: str, frame: SnapshotInstalled) -> None:
        """Resume sending entries, from the one after the peer's new snapshot."""
        core = self._core
        if not core.library.leads or frame.term != core.library.term or peer not in self._offered_ms:
            return
        del self._offered_ms[peer]
        self._begin_epoch(peer)
        self._learner_match[peer] = max(self._learner_match[peer], frame.index)
        core.library.set_next_index(peer, frame.index + 1)
        core.library.connect(peer)
