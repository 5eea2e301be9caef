"""Heartbeats: keepalives, status reports and the check of this node's disk, every few milliseconds (P5 to P7).

Rules:
- Heartbeats never wait for a step or a sync.
- A disk that has stalled, or is slower than the others, is tested again even when nothing has to be written.
"""

from collections.abc import Callable

from falconq_cluster.server.clock import Timer, until_tick_ms
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.elections.slow_links import SlowLinks
from falconq_cluster.server.raft.frames import NO_ROUND, Keepalive, StaleTerm, Status
from falconq_cluster.server.raft.leadership.leader import LeaderDuties
from falconq_cluster.server.raft.leadership.rest import LeaderRest
from falconq_cluster.server.raft.membership.membership import FORMING_STATUS_MS

DISK_PROBE_MS = 500
RESTING_BEATS = 5
"""A follower that hears its leader wakes once in this many heartbeats. Wake-ups are most of an idle node's CPU time."""


class BeatTimer:
    """Calls `beat` every `heartbeat_ms`.

    An idle leader, a sole member, and a follower that hears its leader, call it less often. This is called *resting*.
    """

    def __init__(self, core: Core, leader_rest: LeaderRest, beat: Callable[[], None]) -> None:
        self._leader_rest = leader_rest
        self._core = core
        self._beat = beat
        self._rest: Timer | None = None
        self.due_ms = 0
        """When the next beat should run."""

    @property
    def may_rest(self) -> bool:
        """Whether this follower may wake less often, because the leader's frames trigger all steps that it needs."""
        core = self._core
        return (
            not core.library.leads
            and core.election.hears_live_leader()
            and not (core.membership.is_forming or core.pace.is_alert)
        )

    @property
    def wants_step(self) -> bool:
        """Whether a step should follow this beat."""
        return self._leader_rest.wants_step and not self.may_rest

    def _fire(self) -> None:
        self._rest = None
        self._beat()

    def set(self, *, is_alert: bool = False) -> None:
        """Schedule the next beat; a follower's rest ends when its leader has been silent for `ask_after_ms`."""
        core, delay_ms, now_ms = self._core, self._core.times.heartbeat_ms, self._core.clock.monotonic_ms()
        if self.may_rest and not is_alert:
            until_ms = core.election.live_until_ms - core.times.election_timeout_min_ms + core.times.ask_after_ms
            delay_ms = max(1, min(until_ms - now_ms, RESTING_BEATS * delay_ms))
            self._rest = core.clock.call_later(delay_ms, self._fire)
        elif self._leader_rest.is_throttled or (core.library.leads and not core.others):
            delay_ms = until_tick_ms(core.clock, self._leader_rest.interval_ms)
            self._rest = core.clock.call_later(delay_ms, self._fire)
        else:
            core.clock.call_later(delay_ms, self._beat)
        self.due_ms = now_ms + delay_ms

    def wake(self) -> None:
        """End a rest: this node leads, or what it knows of the members has changed."""
        if self._rest is not None:
            self._rest.cancel()
            self._rest = None
            self._core.clock.call_later(0, self._beat)


class Heartbeats:
    """One node's periodic tasks, and its replies to those of others."""

    def __init__(
        self, core: Core, leading: LeaderDuties, rest: LeaderRest, links: SlowLinks, *, observe: Callable[[], None]
    ) -> None:
        """`observe` is called when what this node knows of the leader may have changed outside a step."""
        self._core = core
        self._leading = leading
        self._rest = rest
        self._links = links
        self._observe = observe
        self._last_status: Status | None = None
        self._last_status_ms = 0
        self._stamp: object = None
        self._probed_ms = 0
        self._replied_ms = 0
        """When this node last sent a keepalive reply in response to a partly received frame from the leader."""

    def beat(self, *, is_syncing: bool) -> None:
        """Called at each beat of `BeatTimer`."""
        self._rest.beat()
        self._leading.beat(wants_replies=self._rest.wants_replies)
        self.send_status()
        self._probe_disk(is_syncing=is_syncing)

    def _probe_disk(self, *, is_syncing: bool) -> None:
        core = self._core
        now = core.clock.monotonic_ms()
        if is_syncing:
            self._probed_ms = now
        elif (core.disk_health.is_stalled() or core.pace.has_slow_disk) and now - self._probed_ms >= DISK_PROBE_MS:
            self._probed_ms = now
            core.journal.touch()

    def send_status(self) -> None:
        """Send this node's status to the other members, if it has changed."""
        core = self._core
        stamp, depth, last = core.membership.stamp, core.membership.disk_depth, self._last_status
        # Skip an unchanged status. Only its fields about forming can change just because time passes.
        if stamp is self._stamp and last and last.disk_depth == depth and not (last.forming or last.heard_all):
            return
        self._stamp = stamp
        status = core.membership.status(0)
        now = core.clock.monotonic_ms()
        is_repeat = status.forming and now - self._last_status_ms >= FORMING_STATUS_MS
        if status != self._last_status or is_repeat:
            self._last_status, self._last_status_ms = status, now
            core.send_to_others(core.membership.status(core.clock.wall_ms()))

    def status_received(self, peer: str, frame: Status) -> None:
        """Record a member's status. This node stops if the membership record in it excludes this node."""
        self._core.membership.heard_status(peer, frame)
        self._core.admission.check_self()
        self._core.on_status()
        self._core.request_step()

    def bytes_arrived(self, peer: str) -> None:
        """Treat part of a large frame as a sign of life, because keepalives and their replies are queued behind it."""
        core = self._core
        if core.library.leads:
            if core.membership.counts(peer):
                core.library.mark_alive(peer)
        elif core.library.leader == peer:
            core.election.leader_heard()
            self._links.leader_heard()
            now = core.clock.monotonic_ms()
            if now - self._replied_ms >= core.times.election_timeout_min_ms and not core.disk_health.is_hung():
                self._replied_ms = now
                core.network.send(peer, core.pace.reply(core.library.term, NO_ROUND))  # It confirms no read.

    def keepalive_received(self, peer: str, frame: Keepalive) -> None:
        """Follow a live leader and answer at once, even while this node's disk stalls, but not once it hangs (P7)."""
        core = self._core
        library = core.library
        if frame.term < library.term:
            core.network.send(peer, StaleTerm(library.term))
            return
        # This ignores the term: a node with a stuck disk can't adopt a later one, but must learn that it is slow.
        core.pace.keepalive_received(frame)
        if frame.term == library.term and library.leader is None and not library.leads:
            library.follow(peer)
        if frame.term == library.term and library.leader == peer:
            core.election.leader_heard()
            self._links.leader_heard()
            core.log_time.heard(frame.log_time_ms, frame.elapsed_ms, frame.term)
            core.log_time.excess_ms, core.log_time.led_ms = frame.excess_ms, frame.elapsed_ms
            # Requests may be waiting for a leader or for log time, and an idle leader triggers no step here.
            self._observe()
        if frame.round != NO_ROUND and not core.disk_health.is_hung():
            core.network.send(peer, core.pace.reply(frame.term, frame.round, core.clock.wall_ms()))
