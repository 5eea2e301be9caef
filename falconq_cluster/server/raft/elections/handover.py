"""Leadership transfer: to any member that can take over, or to a requested one (P6).

Rules:
- Only a connected member that counts and holds the whole log is offered leadership.
- The leader takes no commands until the transfer succeeds or times out.
- A slow leader can't wait for the transfer's outcome. It offers leadership to the fastest member, and steps down at
  once (P7).
- An offer that is not taken changes nothing, except that a leader under repair steps down (P27).
- Success means that the requested member leads, not that it was asked.
"""

from collections.abc import Callable

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.elections.voting import Voting
from falconq_cluster.server.raft.frames import Frame, TransferWanted
from falconq_cluster.server.raft.leadership.leader import LeaderDuties
from falconq_cluster.server.raft.membership.succession import must_hand_over

TRANSFER_MS = 1500
"""A leader waits this long for a member to take over: as long as clients wait for the slowest election."""
POLL_MS = 5
MAKE_WAY_PAUSE_MS = 2 * TRANSFER_MS
"""A leader that is to be removed serves this long after a transfer that failed, before it tries again."""
STEP_ASIDE_PAUSE_MS = 60_000
"""A leader that is slow but does not stall steps aside only once in this time, in case leading is what slows it."""

Told = Callable[[bool], None]


class Handover:
    """Moves leadership, from this node or through it."""

    def __init__(
        self,
        core: Core,
        leading: LeaderDuties,
        voting: Voting,
        live_leader: Callable[[], str | None],
        is_stopped: Callable[[], bool],
    ) -> None:
        self._core = core
        self._leading = leading
        self._voting = voting
        self._live_leader = live_leader
        self._is_stopped = is_stopped
        self._made_way_ms: dict[str, int] = {}
        """peer -> when `make_way` last chose it."""
        self._may_step_aside_ms = 0

    def begin(self, done: Told, *, to: str | None = None) -> None:
        """Transfer leadership to a follower that holds the whole log, taking no commands until `done(moved)`.

        With `to` only that member may take over; if it cannot, `done(False)` is called at once.
        """
        core = self._core
        if not core.library.leads or not core.others or (to is not None and not self._may_take_over(to)):
            done(False)
            return
        deadline_ms = core.clock.monotonic_ms() + TRANSFER_MS
        self._leading.is_handing_over = True
        sent_to: list[str] = []

        def poll() -> None:
            if self._is_stopped() or not core.library.leads:
                done(not self._is_stopped())
                return
            if core.clock.monotonic_ms() >= deadline_ms:
                self._leading.is_handing_over = False
                done(False)
                return
            peer = self._leading.best_follower(to)
            if peer is not None and peer not in sent_to:
                sent_to.append(peer)
                core.log("leadership_offered", peer=peer, term=core.library.term)
                self._voting.send_timeout_now(peer)
            core.clock.call_later(POLL_MS, poll)

        poll()

    def step_aside(self) -> None:
        """Steps down if this leader's disk hangs, or is much slower than those of a majority of the members."""
        core, pace = self._core, self._core.pace
        if not core.library.leads:
            return
        now_ms = core.clock.monotonic_ms()
        if core.disk_health.is_hung() or (pace.has_slow_disk and core.disk_health.is_stalled()):
            reason = "its disk stalls"
        elif pace.has_slow_disk and now_ms >= self._may_step_aside_ms:
            reason = "its disk is slow"
            self._may_step_aside_ms = now_ms + STEP_ASIDE_PAUSE_MS
        else:
            return
        if pace.has_slow_disk and (peer := pace.fastest_follower()) is not None:
            core.log("leadership_offered", peer=peer, term=core.library.term)
            self._voting.send_timeout_now(peer)
        core.log("leader_stepped_down", reason=reason, term=core.library.term)
        core.library.step_down()

    def make_way(self) -> None:
        """Transfers leadership if this leader is under repair, or is to be removed, which its successor then does.

        A transfer blocks commands. So a leader that is to be removed tries only members that are caught up, one after
        the other, with a pause between attempts.
        """
        core = self._core
        if not core.library.leads or self._leading.is_handing_over:
            return
        if core.replica.damaged is not None:
            self.begin(self._give_up_leading)
            return
        if not must_hand_over(core.membership):
            return
        changes = core.membership.own_record().changes
        assert changes is not None  # `must_hand_over` found this node in `changes.leaving`.
        now, chosen_ms = core.clock.monotonic_ms(), self._made_way_ms
        if any(now - ms < TRANSFER_MS + MAKE_WAY_PAUSE_MS for ms in chosen_ms.values()):
            return
        staying = [peer for peer in core.others if peer not in changes.leaving and self._may_take_over(peer)]
        if able := [peer for peer in staying if self._leading.keeps_up(peer)]:
            to = max(able, key=lambda peer: (-chosen_ms.get(peer, 0), core.library.match_index(peer)))
            chosen_ms[to] = now
            self.begin(lambda _moved: None, to=to)

    def _give_up_leading(self, _is_moved: bool) -> None:  # noqa: FBT001  # the callback's type
        core = self._core
        if core.library.leads and not self._is_stopped():
            core.log("leader_stepped_down", reason="its store is damaged", term=core.library.term)
            core.library.step_down()
            core.request_step()

    def move(self, to: str, done: Told) -> None:
        """Transfer leadership to `to`, from any leader; `done(leads)` as soon as it leads, or when the time is over."""
        core = self._core
        deadline_ms = core.clock.monotonic_ms() + 2 * TRANSFER_MS
        asked: set[tuple[str, int]] = set()

        def poll() -> None:
            leader, term = self._live_leader(), core.library.term
            if leader == to or self._is_stopped() or core.clock.monotonic_ms() >= deadline_ms:
                done(leader == to and not self._is_stopped())
                return
            if leader is not None and (leader, term) not in asked:
                asked.add((leader, term))
                if leader == core.node_id:
                    self.begin(lambda _moved: None, to=to)
                else:
                    core.network.send(leader, TransferWanted(to))
            core.clock.call_later(POLL_MS, poll)

        poll()

    def wanted(self, peer: str, frame: Frame) -> None:
        """Start the transfer that another member requests."""
        assert isinstance(frame, TransferWanted)  # The driver dispatches frames by their type.
        self._core.log("leadership_wanted", peer=peer, to=frame.to)
        if not self._leading.is_handing_over:
            self.begin(lambda _moved: None, to=frame.to)

    def _may_take_over(self, peer: str) -> bool:
        core = self._core
        return peer in core.others and core.membership.is_intact(peer) and core.network.is_connected(peer)
