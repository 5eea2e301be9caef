"""Runs one seed: injects faults while clients work, heals the cluster, lets it converge, and checks the outcome.

A run depends only on its seed and its profile. After healing there must be one leader within 5 simulated seconds, all
nodes must serve and agree within 30, and each node must accept a message. In the last phase, all accepted jobs must end
while limits are in force (room/workload.py).
"""

import gc
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from random import Random

from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.topics import ApplyRetentionWithGaps
from falconq_cluster.server.machine.format.keys import KeptKind
from falconq_cluster.server.machine.format.topic_rows import Sweep
from falconq_cluster.server.machine.machine import NO_OP, Machine
from falconq_cluster.server.machine.operations.retention import removes_settled
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import REJECT, RETENTION_DEFAULT_MS, Retention
from tests.sim.clients.ordered import has_expiring_consumers, short_expiry
from tests.sim.clients.publishers import DONE, REFUSED, UNKNOWN, Clients, Request
from tests.sim.clients.reads import SHOWN, Read
from tests.sim.clients.workload import Workload
from tests.sim.faults.absence import bring_back, choose_dispensable, impair, keep_away
from tests.sim.faults.clocks import AllClocks
from tests.sim.faults.low_disks import spared_histories
from tests.sim.faults.member_changes import MemberChanges
from tests.sim.faults.nemesis import HEALED_BYTES_PER_S, Nemesis
from tests.sim.faults.releases import two_releases
from tests.sim.faults.windows import widening_windows
from tests.sim.kinds import KINDS
from tests.sim.models.invariants import Committed, Invariants
from tests.sim.models.reference import Reference
from tests.sim.models.retention_end import check_kept
from tests.sim.profiles import Profile
from tests.sim.replay import operations_of, replay
from tests.sim.shards.groups import Group, Groups, controlled_gateway
from tests.sim.shards.workload import added_shard_profile
from tests.sim.world.cluster import RESTART_US_MAX, Host, SimCluster
from tests.sim.world.disk import markers_in
from tests.sim.world.loop import AsyncWorld
from tests.sim.world.nodes import RunningNode, bounded_upkeep, build_node, controlled_library, small_limits
from tests.sim.world.store import SimStore
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Process, Violation
from tests.unit.server.machine.scans import trim_now

LEADER_WITHIN_US = 5 * US_PER_S
CONVERGED_WITHIN_US = 30 * US_PER_S
FINISHED_WITHIN_US = 90 * US_PER_S
IMPAIRED_WITHIN_US = 15 * US_PER_S
NARROW_BYTES_PER_S = 100_000
NARROW_SNAPSHOT_US = 120 * US_PER_S
"""A node whose flipped bit is detected late is wiped, and needs a snapshot of megabytes over the narrow link."""
QUIET_US = 500 * US_PER_MS

SweepId = tuple[str, int, int, int]


@dataclass(slots=True)
class Report:
    """The outcome of a run."""

    seed: int
    profile: Profile
    violation: str = ""
    digest: str = ""
    """The hash of the run's trace."""
    totals: Counter[str] = field(default_factory=Counter)
    kinds: Counter[str] = field(default_factory=Counter)
    """How often each kind had an effect: a fault was injected, or a client's request succeeded."""
    shared: Counter[str] = field(default_factory=Counter)
    """How often each feature was used on the shared topics."""
    operations: Counter[str] = field(default_factory=Counter)
    """How often each operation of the state machine was applied."""
    transcript: list[str] = field(default_factory=list)

    @property
    def is_liveness(self) -> bool:
        """Whether the violation is one of liveness, and not of safety."""
        return self.violation.startswith(NOT_CONVERGED)


class Run:
    """A simulated cluster with its clients, faults and checks."""

    def __init__(self, seed: int, profile: Profile) -> None:
        self.world = AsyncWorld(f"{seed}/{len(profile.nodes)}")
        self.profile = profile
        if profile.has("shards"):
            self.cluster: SimCluster = Groups(self.world, added_shard_profile(profile)).add(FIRST_SHARD, profile)
        else:
            self.cluster = SimCluster(self.world, profile, build_node)
            self.cluster.on_end = lambda _host: self.world.at(0, self.world.bury)
            self.world.after_event = self._after_event
        self.reset_invariants(Committed())
        self.clients = Clients(self.cluster, self._check_durable)
        self.workloads = {
            name: workload(self.cluster, self.clients, Random(f"{seed}/{name}/clients"))
            for name in profile.kinds
            if (workload := KINDS[name].workload) is not None
        }
        self.clients.families += [family for each in self.workloads.values() for family in each.families]
        self.nemesis = Nemesis(
            self.cluster,
            self.leader,
            _is_ready,
            MemberChanges(self.cluster, self._submit_as_operator),
            AllClocks(self.cluster, self._submit_as_operator),
        )
        self.report = Report(seed, profile)

    def reset_invariants(self, committed: Committed) -> None:
        """Forgets what the invariants have seen, because the cluster is new or restored."""
        self.invariants = Invariants(self.world, committed, self.configurations)
        self.cluster.on_start = self.invariants.started
        if isinstance(self.cluster, Group):
            self.cluster.invariants = self.invariants

    def go(self) -> Report:
        """Runs the seed to its end. A violation is returned in the report."""
        report = self.report
        with ExitStack() as stack:
            stack.enter_context(controlled_library(self.world))
            stack.enter_context(controlled_gateway(self.world))
            stack.enter_context(small_limits())
            stack.enter_context(bounded_upkeep())
            stack.enter_context(short_expiry())
            stack.enter_context(spared_histories())
            stack.enter_context(widening_windows(lambda: self.nemesis.has_healed))
            if self.profile.has("next_release"):
                stack.enter_context(two_releases(self.cluster))
            stack.callback(self.world.close)
            try:
                self._go()
            except Violation as violation:
                report.violation = str(violation)
                self.world.note("checker", "VIOLATION", violation)
                report.transcript = self.world.trace.transcript(400)
            self._fill(report)
        return report

    def _go(self) -> None:
        self.world.note("checker", "profile", self.profile)
        self.cluster.start_all()
        self.clients.start()
        for workload in self.workloads.values():
            workload.start()
        self.nemesis.start()
        self.world.run(self.profile.chaos_ms * US_PER_MS)
        self.finish()

    def finish(self) -> None:
        """Heals all faults, and checks what must be true after any run. Raises: Violation."""
        self.nemesis.heal()
        for workload in self.workloads.values():
            workload.heal()
        if self.profile.has("store_damage"):
            self._expect("all stores are repaired", self.nemesis.stores.are_intact, 2 * CONVERGED_WITHIN_US)
        damaged = {host.name for host in self.cluster.hosts.values() if host.is_damaged}
        if (
            self.profile.has("absent_member")
            and (absent := choose_dispensable(self.cluster, self.leader())) is not None
        ):
            keep_away(self.cluster, absent)
            self._expect(f"a commit without {absent.name}", self._has_one_leader, LEADER_WITHIN_US)
            bring_back(self.cluster, absent)
        if (
            self.profile.has("impaired_member")
            and (impaired := choose_dispensable(self.cluster, self.leader())) is not None
        ):
            self._expect_publish_beside(impaired)
        self._expect("one leader", self._has_one_leader, LEADER_WITHIN_US)
        if self.nemesis.member_changes.has_begun:
            self._expect("members are who they shall be", self._are_members_settled, CONVERGED_WITHIN_US)
        self._expect("all serve", self._all_serve, CONVERGED_WITHIN_US)
        self.clients.stop()
        for workload in self.workloads.values():
            workload.stop()
        for host in self.cluster.hosts.values():
            # A flipped bit that is detected only now costs a wipe and a restart.
            within_us = LEADER_WITHIN_US + (RESTART_US_MAX if host.name in damaged else 0)
            self._expect_publish(host, within_us)
            self._expect_read(host, within_us)
        if self.profile.has("narrow_link"):
            self.cluster.network.set_bandwidth(NARROW_BYTES_PER_S)
            for host in self.cluster.hosts.values():
                within_us = CONVERGED_WITHIN_US + (NARROW_SNAPSHOT_US if host.name in damaged else 0)
                self._expect_publish(host, within_us, deadline_ms=10_000)
            self.cluster.network.set_bandwidth(HEALED_BYTES_PER_S)
        for name, workload in self.workloads.items():
            self._expect_finish(name, workload)
        for workload in self.workloads.values():
            workload.run_last_phase()
        self._expect_trimming()
        self._expect("all applied the same", self._all_equal, CONVERGED_WITHIN_US)
        self.world.run(self.world.now_us + QUIET_US)
        # If a deduplication window has ended meanwhile, one more entry erases its keys.
        self._expect(
            "all applied the same, at rest", lambda: self._all_equal() and self._all_trimmed(), CONVERGED_WITHIN_US
        )
        self._check_end()

    def _expect(self, what: str, is_true: Callable[[], bool], within_us: int) -> None:
        if not is_true() and not self.world.run(self.world.now_us + within_us, stop=is_true):
            raise Violation(f"{NOT_CONVERGED}: {what}, within {within_us / US_PER_S:.0f} s of healing: {self.states()}")

    def _expect_finish(self, name: str, workload: Workload) -> None:
        """An ordered key drains one message per round trip, so there is more time while a backlog keeps halving."""
        while not workload.is_finished():
            before_count = workload.backlog_count()
            is_done = self.world.run(self.world.now_us + FINISHED_WITHIN_US, stop=workload.is_finished)
            if not is_done and 2 * workload.backlog_count() >= before_count:
                raise Violation(f"{NOT_CONVERGED}: the clients of {name} don't finish after healing: {self.states()}")

    def _expect_trimming(self) -> None:
        """An entry handles only a few keys here, so there is more time while the stores shrink or a sweep advances."""
        furthest: dict[SweepId, tuple[object, ...]] = {}
        while not self._all_trimmed():
            before_count = self._key_count()
            is_done = self.world.run(self.world.now_us + CONVERGED_WITHIN_US, stop=self._all_trimmed)
            if is_done or self._key_count() < before_count:
                furthest.clear()
            elif advanced := {sweep: at for sweep, at in self._sweeps().items() if at > furthest.get(sweep, ())}:
                furthest |= advanced
            else:
                raise Violation(f"{NOT_CONVERGED}: deleted topics are no longer being trimmed: {self.states()}")

    def _sweeps(self) -> dict[SweepId, tuple[object, ...]]:
        """Returns how far the leader's sweeps have come. A pass that has deleted something is followed by another."""
        nodes = (node.node for host in self.cluster.hosts.values() if (node := _node(host)) is not None)
        topics = (topic for node in nodes if node.raft.is_leader for topic in node.machine.state.topics.values())
        return {_id_of(topic, topic.sweep): _progress_of(topic.sweep) for topic in topics if topic.sweep}

    def _key_count(self) -> int:
        stores = (node.node.store for host in self.cluster.hosts.values() if (node := _node(host)) is not None)
        return max((sum(1 for _ in store.scan_keys(b"", b"\xff")) for store in stores), default=0)

    def _expect_publish(self, host: Host, within_us: int, *, deadline_ms: int = 2000) -> None:
        """Expects the node to accept a message. The client retries, because its first try may meet a change of
        leader."""
        answers: list[Request] = []

        def again(request: Request) -> None:
            answers.append(request)
            if request.state != DONE:
                self.world.at(100 * US_PER_MS, lambda: self.clients.publish(host, again, deadline_ms=deadline_ms))

        self.clients.publish(host, again, deadline_ms=deadline_ms)
        self._expect(f"{host.name} takes a message", lambda: bool(answers) and answers[-1].state == DONE, within_us)

    def _expect_publish_beside(self, impaired: Host) -> None:
        """Expects another node to accept a message while this member is impaired."""
        end_impairment = impair(self.cluster, impaired)
        answers: list[Request] = []

        def is_acknowledged() -> bool:
            return any(request.state == DONE for request in answers)

        def publish() -> None:
            if not is_acknowledged():
                host = self.world.random.choice([host for host in self.cluster.hosts.values() if host is not impaired])
                self.clients.publish(host, answers.append, deadline_ms=2000)
                self.world.at(300 * US_PER_MS, publish)

        publish()
        self._expect(f"a message is taken without {impaired.name}", is_acknowledged, IMPAIRED_WITHIN_US)
        end_impairment()

    def _expect_read(self, host: Host, within_us: int) -> None:
        """Expects the node to serve a linearizable read."""
        reads: list[Read] = []

        def again(read: Read) -> None:
            reads.append(read)
            if read.state != SHOWN:
                self.world.at(100 * US_PER_MS, read_again)

        def read_again() -> None:
            self.clients.reads.read(host, 2000, again)

        read_again()
        self._expect(f"{host.name} answers a read", lambda: bool(reads) and reads[-1].state == SHOWN, within_us)

    def _check_end(self) -> None:
        reference = Reference(self.invariants.committed, self.profile.machine_limits)
        for host in self.cluster.hosts.values():
            node = _node(host)
            assert node is not None
            assert isinstance(node.node.store, SimStore)
            reference.check_store(host.name, node.node.store.pairs())
        reference.check_ledger(self.clients.ledger, self.invariants.committed)
        reference.check_deliveries()
        reference.check_topics(self.clients.ledger)
        reference.kept.check_early_removals(had_low_disks=self.cluster.had_low_disks)
        check_kept(reference.kept, reference.machine, reference.store, self.clients.ledger.requests)
        report, workloads = self.report, list(self.workloads.values())
        random = Random(f"{report.seed}/replay")
        report.operations += replay(
            self.invariants.committed, self.invariants.digests, workloads, random, self.profile.machine_limits
        )
        for workload in workloads:
            workload.check(reference.machine, reference.store)
        report.totals["trimmed messages"] = reference.kept.trimmed_count
        report.totals["expired consumers"] = reference.orders.expired_count
        report.totals["fair deliveries"] = reference.tenants.delivered_count

    # Observations of the cluster.

    def leader(self) -> Host | None:
        """Returns the host that claims to lead the highest term."""
        leading = [(node.term, host) for host in self.cluster.hosts.values() if (node := _node(host)) and node.leads]
        return max(leading, key=lambda pair: pair[0])[1] if leading else None

    def states(self) -> str:
        """Describes each node, for the message of a violation."""
        words = []
        for host in self.cluster.hosts.values():
            node = _node(host)
            if node is None:
                words.append(f"{host.name}: down")
                continue
            words.append(
                f"{host.name}: {node.node.raft.state()} term {node.term} applied {node.applied_index} "
                f"committed {node.commit_index} log {node.journal.first_index}..{node.journal.last_index} "
                f"{'; '.join(node.node.raft.readiness())}"
            )
        return " | ".join(words)

    def _are_members_settled(self) -> bool:
        return not self.nemesis.member_changes.is_pending()

    def _has_one_leader(self) -> bool:
        nodes = [_node(host) for host in self.cluster.hosts.values()]
        leaders = [node for node in nodes if node is not None and node.leads]
        return len(leaders) == 1 and leaders[0].node.raft.is_leader

    def _all_serve(self) -> bool:
        return all(_serves(host) for host in self.cluster.hosts.values())

    def _all_trimmed(self) -> bool:
        nodes = [_node(host) for host in self.cluster.hosts.values()]
        return all(node is not None and _is_trimmed(node.node.machine, node.node.raft.is_leader) for node in nodes)

    def agree(self) -> bool:
        """Whether all nodes serve and have applied all that is committed."""
        return self._all_equal()

    def check_markers(self, request: Sequence[Request]) -> None:
        """Checks that all stores are equal and hold what was acknowledged. This needs no log that begins at index 1."""
        stores = [node.node.store for host in self.cluster.hosts.values() if (node := _node(host)) is not None]
        pairs = [store.pairs() for store in stores if isinstance(store, SimStore)]
        if any(each != pairs[0] for each in pairs):
            raise Violation("the stores differ")
        held = {marker for value in pairs[0].values() for marker in markers_in(value)}
        lost = [one.marker for one in request if one.state == DONE and one.marker and one.marker not in held]
        if lost:
            raise Violation(f"{len(lost)} acknowledged messages are in no store, first {lost[0].decode()}")

    def _all_equal(self) -> bool:
        nodes = [_node(host) for host in self.cluster.hosts.values()]
        applied = {None if node is None else node.applied_index for node in nodes}
        return len(applied) == 1 and applied == {self.invariants.committed.last_index} and self._all_serve()

    def configurations(self) -> list[set[str]]:
        """Returns the member sets of the leader's state and log. A majority of one must hold what is acknowledged."""
        if not self.nemesis.member_changes.has_begun:
            return [set(self.cluster.hosts)]
        leader = self.leader()
        nodes = [node for host in ([leader] if leader else self.cluster.live_hosts()) if (node := _node(host))]
        found = [set(node.node.machine.members) for node in nodes if node.node.machine.members]
        found += [set(node.node.driver.core.membership.voters) for node in nodes]
        return found or [set(self.profile.nodes)]

    def _submit_as_operator(self, host: Host, operation: ClientOperation, answered: Callable[[bool], None]) -> None:
        self.clients.submit(host, operation, b"", 3000, lambda request: answered(request.state == DONE))

    def _check_durable(self, marker: bytes, index: int, host: Host) -> None:
        """This may be called in the middle of a node's event, so the invariants first see what that has done so far."""
        if host.process is not None:
            self._after_event(host.process)
        self.invariants.acknowledged(self.cluster.hosts, marker, index, host.name)

    def _after_event(self, process: Process) -> None:
        host = self.cluster.host_of(process)
        node = host.node
        if node is not None and host.process is process and not host.is_stranger:
            assert isinstance(node, RunningNode)
            self.invariants.check(host, node)

    def _fill(self, report: Report) -> None:
        counts, ledger = self.cluster.counts, self.clients.ledger
        report.digest = self.world.trace.digest()
        report.totals.update(
            {
                "simulated seconds": self.world.now_us // US_PER_S,
                "acknowledged": ledger.count(DONE),
                "refused": ledger.count(REFUSED),
                "unknown outcomes": ledger.count(UNKNOWN),
                "committed entries": self.invariants.committed.last_index,
                "elections": self.invariants.election_count,
                "crashes": counts.crashes,
                "power losses": counts.power_losses,
                "stops for disk errors": counts.disk_stops,
                "refusals to start": counts.refusals_to_start,
            }
        )
        for name in self.profile.kinds:
            effects = [self.workloads[name].done_count] if name in self.workloads else []
            effects += [counts.faults[name]] if name in self.profile.faults or name in counts.faults else []
            report.kinds[name] = min(effects, default=int(KINDS[name].is_setting))
        for workload in self.workloads.values():
            report.shared += workload.feature_counts
            report.totals += workload.totals
        report.kinds["edits"] = report.operations["CancelMessage"] + report.operations["ChangeMessage"]
        # An added shard may begin with a backup, so its log cannot be replayed. Its operations are only counted.
        for group in self.cluster.groups.groups.values() if isinstance(self.cluster, Group) else ():
            for entry in () if group is self.cluster else group.invariants.committed.entries:
                if len(entry) > len(NO_OP):
                    report.operations.update(type(operation).__name__ for operation in operations_of(entry))


def run_seed(seed: int, profile: Profile, *, collects: bool = True) -> Report:
    """Runs one seed. Without `collects`, its garbage is left for the end of the process."""
    was_enabled = gc.isenabled()
    gc.disable()
    # Objects from before the seed are excluded from the collection after it.
    gc.freeze()
    try:
        return Run(seed, profile).go()
    finally:
        if collects:
            gc.collect()
        gc.unfreeze()
        if was_enabled:
            gc.enable()


def _node(host: Host) -> RunningNode | None:
    return host.node if isinstance(host.node, RunningNode) else None


def _is_due(machine: Machine, topic: str, is_leader: bool) -> bool:
    """A restarted follower has forgotten which gaps are erased, and sweeps them again only if it becomes the leader."""
    command = trim_now(machine, [topic], machine.log_time_ms)
    if is_leader and (isinstance(command, ApplyRetentionWithGaps) or _has_unscanned(machine, topic)):
        return True
    return bool(command.topics or command.scans)


def _has_unscanned(machine: Machine, name: str) -> bool:
    """Whether the leader has yet to look for settled messages in the topic."""
    topic = machine.state.topics[name]
    records = (level.settlements for each in topic.partitions for level in each.levels if level.retained_count)
    return removes_settled(machine.state, topic) and any(
        each is None or each.term != machine.applied_term or each.recent or each.unvisited for each in records
    )


def _id_of(topic: TopicState, sweep: Sweep) -> SweepId:
    """Identifies a sweep by its cause, which is an operator's request or the number of messages that have left.

    A sweep with a new cause rightly begins at the first row. One that restarts for the same cause makes no progress.
    """
    return topic.name, sweep.ended_ms, topic.letters_gone, topic.messages_gone


def _progress_of(sweep: Sweep) -> tuple[object, ...]:
    """Orders the positions of a sweep. Pages and ends come after the timers, although they have no time."""
    until_ms, kind, *_ = sweep.at
    return not sweep.has_deleted, not until_ms and kind in (KeptKind.PAGE, KeptKind.ENDS), *sweep.at


def _is_trimmed(machine: Machine, is_leader: bool) -> bool:
    """Whether nothing is left to trim, erase or expire, now or after more time has passed."""
    state = machine.state
    if state.deletions or has_expiring_consumers(state):
        return False
    # The default retention outlasts every run.
    unlimited = Retention(), Retention(ms=RETENTION_DEFAULT_MS), Retention(ms=RETENTION_DEFAULT_MS, acked=True)
    return not any(
        _is_due(machine, topic.name, is_leader)
        or topic.redrive_left
        or (topic.config.retention not in unlimited and _drops_for_age(topic) and topic.retained_count)
        or (topic.config.retention not in unlimited and topic.delayed_count)
        for topic in state.topics.values()
    )


def _drops_for_age(topic: TopicState) -> bool:
    return topic.config.overflow != REJECT and topic.config.retention.ms > 0


def _is_ready(host: Host) -> bool:
    """Whether /readyz would succeed. Only then may an operator replace the next disk (P4)."""
    node = _node(host)
    return node is not None and not node.node.raft.readiness()


def _serves(host: Host) -> bool:
    node = _node(host)
    return node is not None and node.is_serving
