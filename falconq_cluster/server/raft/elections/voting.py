"""Pre-votes, votes and leadership transfers as frames, around the library's own election (P6).

Rules:
- A node asks for votes only after enough pre-votes, or when the leader transfers leadership to it.
- Two nodes that grant each other's pre-vote would split the vote, so the one with the greater id gives up its own.
- No node votes while it hears a live leader, unless that leader transfers leadership.
- Votes of members that do not count are ignored, and each voter counts once per term (S12).
- A node under repair campaigns only to pass its entries on to an intact member that lacks them (P27).
- A slow node lets the others campaign first, and leaves an election the time that its syncs need (P7).
- A node that has voted starts no election that needs a slow voter, until that voter has had the time to vote too (P7).
"""

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.disk_worker import HUNG_STALLS
from falconq_cluster.server.raft.frames import PreVote, PreVoteReply, RequestVote, StaleTerm, TimeoutNow, Vote
from falconq_cluster.server.raft.guards import VoteTally
from falconq_cluster.server.raft.library import Message

NEEDED_TIMEOUTS = 4
"""A node under repair may campaign for this many election timeouts after it has refused a pre-vote."""
SLOW_TIMEOUTS = 3
"""A slow node lets this many timeouts pass without a leader before it campaigns."""
ELECTION_SYNCS = 5
"""How many syncs an election is given.

The candidate and the voter each finish a running sync and then sync their vote. One more is a margin.
"""
VOTER_SYNCS = 3
"""How many syncs a voter is given to answer: the running one, the one for its vote, and one as a margin."""


class Voting:
    """One node's part in elections."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._tally = VoteTally()
        self._offer: tuple[str, int] | None = None
        """The leader that offered its place during this step, and its term."""
        self._campaigns_for_transfer = False
        self._needed_until_ms = 0
        self._election_ms: int | None = None
        """When this node last campaigned, voted or granted a pre-vote."""
        self._has_yielded = False
        """Whether granting a pre-vote has already delayed this node's campaign since it last voted or asked for votes.

        It may do so only once, because a node that can send but not receive requests pre-votes forever.
        """
        self._paces: dict[str, int] = {}
        """The sync time of each member that granted the open pre-vote."""

    # Asking.

    def _may_campaign(self) -> bool:
        core = self._core
        is_useful = core.replica.damaged is None or core.clock.monotonic_ms() < self._needed_until_ms
        return is_useful and core.membership.may_campaign()

    def _note_lagging_candidate(self, peer: str, frame: PreVote) -> None:
        """Allow this node to campaign for a while even under repair, if an intact candidate's log is behind.

        That candidate may be unable to win without the entries that only this node's journal has.
        """
        core = self._core
        is_behind = not self._is_up_to_date(frame.last_index, frame.last_term)
        if is_behind and frame.last_index >= core.journal.first_index and core.membership.is_intact(peer):
            self._needed_until_ms = core.clock.monotonic_ms() + NEEDED_TIMEOUTS * core.times.election_timeout_max_ms

    def consider(self, *, is_installing: bool) -> None:
        """Start a pre-vote when the timeout has passed, unless a snapshot, the disk or membership forbids it."""
        core = self._core
        if core.library.leads or not core.election.is_due():
            return
        if is_installing or self._holds_back() or not self._may_campaign():
            core.election.let_pass()
            return
        self._has_yielded, self._paces = False, {}
        term = core.library.term + 1
        round_number = core.election.ask(term=term)
        if self._granted(core.node_id, round_number, term):
            return
        core.send_to_others(PreVote(term, core.journal.last_index, core.journal.last_term, round_number))

    def _holds_back(self) -> bool:
        """Whether a faster node, or an election that waits for this node's disk, should get more time."""
        core, disk = self._core, self._core.disk_health
        if len(core.membership.voters) == 1:
            return False
        is_slow = disk.is_suspect or core.pace.has_slow_disk or core.pace.is_lag_assumed
        if is_slow and core.election.passed_count < SLOW_TIMEOUTS:
            return True
        sync_ms = min(disk.pace_ms(), HUNG_STALLS * core.times.sync_stall_ms)
        if sync_ms < core.times.slow_margin_ms:
            return False
        since_ms = core.clock.monotonic_ms() - ELECTION_SYNCS * sync_ms
        return self._election_ms is not None and self._election_ms > since_ms

    def pre_vote_reply_received(self, peer: str, frame: PreVoteReply) -> None:
        """Count a granted pre-vote, or adopt the higher term of a refusal."""
        core = self._core
        core.learn_time(frame)
        if not frame.granted:
            if frame.term > core.library.term and not core.library.leads:
                core.library.adopt_term(frame.term)
            return
        if core.library.leads or not core.membership.counts(peer):
            return
        if frame.term == core.library.term + 1:
            self._granted(peer, frame.round, frame.term, frame.pace_ms)

    def _awaits_slow_voter(self) -> bool:
        """Whether the fastest majority that granted needs a slow voter, which may still be syncing its last vote."""
        core = self._core
        sync_ms, voted_ms = sorted(self._paces.values())[core.membership.grants_needed() - 1], core.election.voted_ms
        if sync_ms < core.times.slow_margin_ms or voted_ms is None:
            return False
        return core.clock.monotonic_ms() < voted_ms + VOTER_SYNCS * min(sync_ms, HUNG_STALLS * core.times.sync_stall_ms)

    def _granted(self, voter: str, round_number: int, term: int, pace_ms: int = 0) -> bool:
        core = self._core
        count = core.election.grant_received(voter=voter, round_number=round_number, term=term)
        if count:
            self._paces[voter] = pace_ms
        if count < core.membership.grants_needed() or not self._may_campaign() or self._awaits_slow_voter():
            return False
        core.election.round_is_over()
        self._note_vote()
        core.counters.campaigns += 1
        core.log("campaign_started", term=term, last_index=core.journal.last_index)
        core.library.campaign()
        core.request_step()
        return True

    def library_asks(self, peer: str, message: Message) -> None:
        """Send the library's vote request once this node's own vote is on disk."""
        self._core.promise(
            peer,
            RequestVote(
                message["term"], message["last_log_index"], message["last_log_term"], self._campaigns_for_transfer
            ),
        )

    def after_tick(self) -> None:
        """End the special handling of a transfer: its vote requests are queued."""
        self._campaigns_for_transfer = False

    def vote_received(self, peer: str, frame: Vote) -> None:
        """Count a vote for this node, once per voter and term."""
        core = self._core
        core.learn_time(frame)
        if core.membership.counts(peer) and self._tally.is_new(voter=peer, term=frame.term):
            core.library.deliver(peer, {"type": "response_vote", "term": frame.term})

    # Granting.

    def pre_vote_received(self, peer: str, frame: PreVote) -> None:
        """Answer whether this node would vote for the peer; if both ask at once, the greater id gives way."""
        core = self._core
        granted = (
            frame.term > core.library.term
            and not self._hears_leader()
            and not core.library.is_about_to_campaign
            and core.membership.may_vote_for(peer)
            and self._is_up_to_date(frame.last_index, frame.last_term)
        )
        self._note_lagging_candidate(peer, frame)
        if granted and not self._has_yielded:
            self._election_ms, self._has_yielded = core.clock.monotonic_ms(), True
        if granted and peer < core.node_id:
            core.election.give_way()
        term = frame.term if granted else core.library.term
        log_time = core.log_time
        readings = log_time.now_ms(), log_time.counted_ms(), log_time.term
        core.network.send(peer, PreVoteReply(term, frame.round, granted, *readings, core.disk_health.pace_ms()))

    def request_received(self, peer: str, frame: RequestVote) -> None:
        """Pass a vote request to the library, unless membership or a live leader forbids a vote."""
        core = self._core
        if not core.membership.may_vote_for(peer):
            return
        if frame.is_transfer:
            if core.library.leader is not None:  # A leader that was replaced has logged its reason already.
                core.log("leadership_transferred", leader=core.library.leader, to=peer, term=frame.term)
        elif self._hears_leader():
            return
        core.library.deliver(
            peer,
            {
                "type": "request_vote",
                "term": frame.term,
                "last_log_index": frame.last_index,
                "last_log_term": frame.last_term,
            },
        )

    def library_votes(self, peer: str, message: Message) -> None:
        """Send the library's vote once it is on disk."""
        core = self._core
        core.election.postpone()
        self._note_vote()
        self._has_yielded = False
        log_time = core.log_time
        core.promise(peer, Vote(message["term"], log_time.now_ms(), log_time.counted_ms(), log_time.term))

    def _note_vote(self) -> None:
        """Record that this node votes now, for itself or for another."""
        self._election_ms = self._core.election.voted_ms = self._core.clock.monotonic_ms()

    def _hears_leader(self) -> bool:
        return self._core.library.leads or self._core.election.hears_live_leader()

    def _is_up_to_date(self, last_index: int, last_term: int) -> bool:
        journal = self._core.journal
        return (last_term, last_index) >= (journal.last_term, journal.last_index)

    # Terms and transfers.

    def stale_term_received(self, peer: str, frame: StaleTerm) -> None:
        """As a leader, adopt a member's higher term and step down; other nodes ignore the frame (P6)."""
        core = self._core
        # A learner may have voted in a later term, and takes no entries of this one.
        is_heeded = core.membership.counts(peer) or core.membership.record().is_learner(peer)
        if core.library.leads and frame.term > core.library.term and is_heeded:
            core.log("higher_term_adopted", peer=peer, term=frame.term)
            core.library.adopt_term(frame.term)
            core.election.postpone()
            core.election.leader_lost()

    def timeout_now_received(self, peer: str, frame: TimeoutNow) -> None:
        """Note that the leader transfers leadership to this node."""
        if (peer, frame.term) == (self._core.library.leader, self._core.library.term):
            self._offer = peer, frame.term

    def take_offer(self) -> None:
        """Campaign without a pre-vote, if the leader has offered its place.

        This runs after all frames of a step are handled, because a leader's heartbeat cancels a requested campaign.
        """
        core = self._core
        offer, self._offer = self._offer, None
        if offer is None or offer != (core.library.leader, core.library.term):
            return
        if core.pace.has_slow_disk or not self._may_campaign():
            return
        self._campaigns_for_transfer = True
        self._note_vote()
        core.log("leadership_transferred", leader=core.library.leader, to=core.node_id, term=core.library.term + 1)
        core.library.campaign()
        core.request_step()

    def send_timeout_now(self, peer: str) -> None:
        """Offer leadership to a follower."""
        self._core.network.send(peer, TimeoutNow(self._core.library.term))
