"""One seed from start to verdict.

What lives here: the run: chaos, healing, convergence, the checks at the end.
Rules: everything comes from the seed. After healing there is one leader within 5 virtual seconds, every node serves
and has applied the same within 30, and every node takes a message.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from random import Random

from falconq_cluster.machine.commands.capacity import RETENTION_DEFAULT_MS
from falconq_cluster.machine.commands.codec import ClientOperation
from falconq_cluster.machine.commands.deliver import Leased
from falconq_cluster.machine.commands.topics import ApplyRetentionWithGaps
from falconq_cluster.machine.machine import Machine
from falconq_cluster.machine.stored_settings import Retention
from falconq_cluster.machine.views.retention_scan import trim_now
from tests.sim.clients.batches import Batches
from tests.sim.clients.dedupe_windows import Windows
from tests.sim.clients.keyed_batches import KeyedBatches
from tests.sim.clients.ordered import Ordered, has_left, short_expiry
from tests.sim.clients.pipelines import Pipelines
from tests.sim.clients.pollers import Pollers
from tests.sim.clients.producers import Producers
from tests.sim.clients.publishers import DONE, REFUSED, UNKNOWN, Asked, Clients
from tests.sim.clients.reads import SHOWN, Read, Reads
from tests.sim.clients.retention import KEPT_TOPICS, Keepers
from tests.sim.clients.sqs import SqsClients
from tests.sim.clients.tenants import TENANTS, Tenants
from tests.sim.clients.timed import Timed
from tests.sim.clients.workers import Workers
from tests.sim.faults.absence import bring_back, choose_dispensable, handicap, keep_away
from tests.sim.faults.nemesis import HEALED_BYTES_PER_S, Nemesis
from tests.sim.faults.releases import two_releases
from tests.sim.faults.shares import chance_of, profile_of
from tests.sim.faults.swarm import Profile
from tests.sim.faults.turnover import Turnover
from tests.sim.faults.windows import widening_windows
from tests.sim.models.invariants import Committed, Invariants
from tests.sim.models.reference import Reference
from tests.sim.models.retention_end import check_kept
from tests.sim.world.cluster import RESTART_US_MAX, Host, SimCluster
from tests.sim.world.disk import tokens_in
from tests.sim.world.nodes import MACHINE_LIMITS, RunningNode, build_node, controlled_library, small_limits
from tests.sim.world.store import SimStore
from tests.sim.world.time import US_PER_MS, US_PER_S, Process, Violation, World

LEADER_WITHIN_US = 5 * US_PER_S
CONVERGED_WITHIN_US = 30 * US_PER_S
HANDICAPPED_WITHIN_US = 15 * US_PER_S
NARROW_BYTES_PER_S = 100_000
QUIET_US = 500 * US_PER_MS
NOT_CONVERGED = "not converged"


@dataclass(slots=True)
class Report:
    """What became of a seed."""

    seed: int
    node_count: int
    violation: str = ""
    digest: str = ""
    virtual_s: float = 0.0
    event_count: int = 0
    frame_count: int = 0
    acknowledged: int = 0
    reads: int = 0
    leases: int = 0
    produced: int = 0
    """Messages that were acknowledged through a publisher."""
    polled: int = 0
    """Messages that were delivered through a dispatcher."""
    batches: int = 0
    forwarded: int = 0
    """Messages that were acknowledged together with their results."""
    keyed: int = 0
    """Acknowledged messages of batches with a key."""
    turns: int = 0
    """Deliveries of the fair topic."""
    received: int = 0
    """Deliveries of SQS queues."""
    trimmed: int = 0
    expired: int = 0
    """Consumers."""
    refused: int = 0
    unknown: int = 0
    committed: int = 0
    elections: int = 0
    crashes: int = 0
    power_losses: int = 0
    disk_stops: int = 0
    wipes: int = 0
    refusals_to_start: int = 0
    snapshots: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    transcript: list[str] = field(default_factory=list)

    @property
    def is_liveness(self) -> bool:
        """Whether what failed is liveness, not safety."""
        return self.violation.startswith(NOT_CONVERGED)


class Run:
    """A seed's world with everything in it."""

    def __init__(self, seed: int, node_count: int, profile: Profile | None = None) -> None:
        self.world = World(chance_of(seed, node_count))
        self.profile = profile or profile_of(seed, self.world.random, node_count=node_count)
        self.cluster = SimCluster(self.world, self.profile, build_node)
        self.begin_anew(Committed())
        self.world.after_event = self._after_event
        self.clients = Clients(self.cluster, self._acknowledged, has_admin=seed % 2 == 0)
        self.reads = Reads(self.cluster, Random(f"{seed}/{node_count}/reads"))
        self.workers = Workers(self.cluster, self.clients, Random(f"{seed}/{node_count}/workers"))
        self.pollers = Pollers(self.cluster, self.clients, Random(f"{seed}/{node_count}/pollers"))
        self.producers = Producers(self.cluster, self.clients, Random(f"{seed}/{node_count}/producers"))
        self.batches = Batches(self.cluster, Random(f"{seed}/{node_count}/batches"))
        self.windows = Windows(self.cluster, self.clients, Random(f"{seed}/{node_count}/windows"))
        self.keepers = Keepers(self.cluster, self.clients, Random(f"{seed}/{node_count}/keepers"))
        self.timed = Timed(self.cluster, self.clients, Random(f"{seed}/{node_count}/timed"))
        self.ordered = Ordered(self.cluster, self.clients, Random(f"{seed}/{node_count}/ordered"))
        self.tenants = Tenants(self.cluster, self.clients, Random(f"{seed}/{node_count}/tenants"))
        self.pipelines = Pipelines(self.cluster, self.clients, Random(f"{seed}/{node_count}/pipelines"))
        self.keyed_batches = KeyedBatches(self.cluster, self.clients, Random(f"{seed}/{node_count}/keyed batches"))
        self.sqs = SqsClients(self.cluster, self.clients, Random(f"{seed}/{node_count}/sqs"))
        self.nemesis = Nemesis(self.cluster, self.leader, _is_ready, Turnover(self.cluster, self._ask_for_members))
        self.report = Report(seed, node_count)
        self.snapshot_count = 0

    def begin_anew(self, committed: Committed) -> None:
        """What was seen of the cluster so far says nothing of what comes."""
        self.invariants = Invariants(self.world, committed, self.configurations)
        self.cluster.on_start = self.invariants.started

    def go(self) -> Report:
        """Run all of it; a violation is in the report."""
        report = self.report
        expiry = short_expiry() if self.profile.has_orders else nullcontext()
        releases = two_releases(self.cluster) if self.profile.has_upgrades else nullcontext()
        windows = widening_windows(lambda: self.nemesis.has_healed)
        with controlled_library(self.world), small_limits(), expiry, releases, windows:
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
        self.reads.start(self.profile.readers)
        if self.profile.has_workers:
            self.workers.start()
        if self.profile.has_producers:
            self.producers.start()
        if self.profile.has_pollers:
            self.pollers.start()
        if self.profile.has_keepers:
            self.keepers.start()
        if self.profile.has_orders:
            self.ordered.start()
        if self.profile.has_tenants:
            self.tenants.start()
        if self.profile.wrong_clock:
            self.timed.start()
        self.batches.start(self.profile.batch_publishers)
        if self.profile.has_windows:
            self.windows.start()
        if self.profile.has_pipelines:
            self.pipelines.start()
        if self.profile.has_keyed_batches:
            self.keyed_batches.start()
        if self.profile.has_sqs:
            self.sqs.start()
        self.nemesis.start()
        self.world.run(self.profile.chaos_ms * US_PER_MS)
        self.finish()

    def finish(self) -> None:
        """Heal everything and check all that must be true after any run. Raises: Violation."""
        self.nemesis.heal()
        damaged = {host.name for host in self.cluster.hosts.values() if host.is_damaged}
        if self.profile.has_absence and (absent := choose_dispensable(self.cluster, self.leader())) is not None:
            keep_away(self.cluster, absent)
            self._expect(f"a commit without {absent.name}", self._has_one_leader, LEADER_WITHIN_US)
            bring_back(self.cluster, absent)
        if self.profile.has_handicap and (ill := choose_dispensable(self.cluster, self.leader())) is not None:
            self._expect_publish_beside(ill)
        self._expect("one leader", self._has_one_leader, LEADER_WITHIN_US)
        if self.nemesis.turnover.has_begun:
            self._expect("members are who they shall be", self._are_members_settled, CONVERGED_WITHIN_US)
        self._expect("all serve", self._all_serve, CONVERGED_WITHIN_US)
        self.clients.stop()
        self.reads.stop()
        self.workers.stop()
        self.producers.stop()
        self.pollers.stop()
        self.keepers.stop()
        self.ordered.stop()
        self.tenants.stop()
        self.timed.stop()
        self.batches.stop()
        self.windows.stop()
        self.pipelines.stop()
        self.keyed_batches.stop()
        self.sqs.stop()
        for host in self.cluster.hosts.values():
            # A flipped bit that is found only now costs a wipe and the time until somebody starts the node again.
            within_us = LEADER_WITHIN_US + (RESTART_US_MAX if host.name in damaged else 0)
            self._expect_publish(host, within_us)
            self._expect_read(host, within_us)
        if self.profile.has_narrow_links:
            self.cluster.network.set_bandwidth(NARROW_BYTES_PER_S)
            for host in self.cluster.hosts.values():
                self._expect_publish(host, CONVERGED_WITHIN_US, deadline_ms=10_000)
            self.cluster.network.set_bandwidth(HEALED_BYTES_PER_S)
        self._expect("deleted topics are trimmed", self._all_trimmed, CONVERGED_WITHIN_US)
        self._expect("all applied the same", self._all_equal, CONVERGED_WITHIN_US)
        self.world.run(self.world.now_us + QUIET_US)
        # Keys of a deduplication window that ended meanwhile are erased by one more entry.
        self._expect(
            "all applied the same, at rest", lambda: self._all_equal() and self._all_trimmed(), CONVERGED_WITHIN_US
        )
        self._check_end()

    def _expect(self, what: str, is_true: Callable[[], bool], within_us: int) -> None:
        if not is_true() and not self.world.run(self.world.now_us + within_us, stop=is_true):
            raise Violation(f"{NOT_CONVERGED}: {what}, within {within_us / US_PER_S:.0f} s of healing: {self.states()}")

    def _expect_publish(self, host: Host, within_us: int, *, deadline_ms: int = 2000) -> None:
        """The node takes a message; clients repeat, as the first try may meet an opening or a change of leader."""
        answers: list[Asked] = []

        def again(asked: Asked) -> None:
            answers.append(asked)
            if asked.state != DONE:
                self.world.at(100 * US_PER_MS, lambda: self.clients.publish(host, again, deadline_ms=deadline_ms))

        self.clients.publish(host, again, deadline_ms=deadline_ms)
        self._expect(f"{host.name} takes a message", lambda: bool(answers) and answers[-1].state == DONE, within_us)

    def _expect_publish_beside(self, ill: Host) -> None:
        """One of the other nodes takes a message while this member keeps a fault."""
        end_handicap = handicap(self.cluster, ill)
        answers: list[Asked] = []

        def is_acknowledged() -> bool:
            return any(asked.state == DONE for asked in answers)

        def publish() -> None:
            if not is_acknowledged():
                host = self.world.random.choice([host for host in self.cluster.hosts.values() if host is not ill])
                self.clients.publish(host, answers.append, deadline_ms=2000)
                self.world.at(300 * US_PER_MS, publish)

        publish()
        self._expect(f"a message is taken without {ill.name}", is_acknowledged, HANDICAPPED_WITHIN_US)
        end_handicap()

    def _expect_read(self, host: Host, within_us: int) -> None:
        """The node answers a linearizable read."""
        reads: list[Read] = []

        def again(read: Read) -> None:
            reads.append(read)
            if read.state != SHOWN:
                self.world.at(100 * US_PER_MS, ask)

        def ask() -> None:
            self.reads.read(host, 2000, again)

        ask()
        self._expect(f"{host.name} answers a read", lambda: bool(reads) and reads[-1].state == SHOWN, within_us)

    def _check_end(self) -> None:
        reference = Reference(self.invariants.committed, MACHINE_LIMITS)
        for host in self.cluster.hosts.values():
            node = _node(host)
            assert node is not None
            assert isinstance(node.node.store, SimStore)
            reference.check_store(host.name, node.node.store.pairs())
        reference.check_ledger(self.clients.ledger, self.invariants.committed)
        reference.check_deliveries()
        self.report.produced = self.producers.check(reference.machine, reference.store)
        self.report.polled = self.pollers.check(self.invariants.committed)
        self.batches.check(reference.machine, reference.store)
        self.report.forwarded = self.pipelines.check(reference.machine, reference.store)
        self.report.keyed = self.keyed_batches.check(reference.machine, reference.store)
        if self.profile.has_sqs:
            self.report.received = self.sqs.check(self.invariants.committed)
        reference.check_topics(self.clients.ledger)
        check_kept(reference.kept, reference.machine, reference.store, self.clients.ledger.asked)
        self.report.trimmed = reference.kept.trimmed_count
        self.report.expired = reference.orders.expired_count
        self.report.turns = reference.tenants.delivered_count

    # What is seen of the cluster.

    def leader(self) -> Host | None:
        """The host that leads the highest term, as far as anybody says so."""
        leading = [(node.term, host) for host in self.cluster.hosts.values() if (node := _node(host)) and node.leads]
        return max(leading, key=lambda pair: pair[0])[1] if leading else None

    def states(self) -> str:
        """Each node in a few words."""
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
        return not self.nemesis.turnover.is_pending()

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

    def check_tokens(self, asked: Sequence[Asked]) -> None:
        """All stores are equal and hold what was acknowledged, for a cluster whose log does not begin at 1."""
        stores = [node.node.store for host in self.cluster.hosts.values() if (node := _node(host)) is not None]
        pairs = [store.pairs() for store in stores if isinstance(store, SimStore)]
        if any(each != pairs[0] for each in pairs):
            raise Violation("the stores differ")
        held = {token for value in pairs[0].values() for token in tokens_in(value)}
        lost = [one.token for one in asked if one.state == DONE and one.token and one.token not in held]
        if lost:
            raise Violation(f"{len(lost)} acknowledged messages are in no store, first {lost[0].decode()}")

    def _all_equal(self) -> bool:
        nodes = [_node(host) for host in self.cluster.hosts.values()]
        applied = {None if node is None else node.applied_index for node in nodes}
        return len(applied) == 1 and applied == {self.invariants.committed.last_index} and self._all_serve()

    def configurations(self) -> list[set[str]]:
        """The members of which a majority must hold what is acknowledged: by the leader's record, or by its log."""
        if not self.nemesis.turnover.has_begun:
            return [set(self.cluster.hosts)]
        leader = self.leader()
        nodes = [node for host in ([leader] if leader else self.cluster.live_hosts()) if (node := _node(host))]
        found = [set(node.node.machine.members) for node in nodes if node.node.machine.members]
        found += [set(node.node.driver.core.membership.voters) for node in nodes]
        return found or [set(self.profile.nodes)]

    def _ask_for_members(self, host: Host, operation: ClientOperation, answered: Callable[[bool], None]) -> None:
        self.clients.ask(host, operation, b"", 3000, lambda asked: answered(asked.state == DONE))

    def _acknowledged(self, asked: Asked) -> None:
        """In the middle of the event that gives the answer: first see what the event has done so far."""
        # What a topic may drop, a reader need not see.
        is_kept = getattr(asked.operation, "topic", "") not in (*KEPT_TOPICS, TENANTS)
        self.reads.acknowledged(asked.index, asked.result, asked.token if is_kept else b"")
        if not asked.token:
            return
        host = self.cluster.hosts.get(asked.node)
        if host is not None and host.process is not None:
            self._after_event(host.process)
        self.invariants.acknowledged(self.cluster.hosts, asked.token, asked.index, asked.node)

    def _after_event(self, process: Process) -> None:
        host = self.cluster.host_of(process)
        node = host.node
        if node is not None and host.process is process and not host.is_stranger:
            assert isinstance(node, RunningNode)
            self.invariants.check(host, node)

    def _fill(self, report: Report) -> None:
        counts, ledger = self.cluster.counts, self.clients.ledger
        report.digest = self.world.trace.digest()
        report.virtual_s = self.world.now_us / US_PER_S
        report.event_count = self.world.trace.event_count
        report.frame_count = self.cluster.network.frame_count
        report.acknowledged = ledger.count(DONE)
        report.reads = self.reads.count(SHOWN)
        report.leases = sum(len(asked.messages) for asked in ledger.asked if isinstance(asked.result, Leased))
        report.batches = self.batches.acknowledged_count
        report.refused, report.unknown = ledger.count(REFUSED), ledger.count(UNKNOWN)
        report.committed = self.invariants.committed.last_index
        report.elections = self.invariants.election_count
        report.crashes, report.power_losses = counts.crashes, counts.power_losses
        report.disk_stops, report.wipes = counts.disk_stops, counts.wipes
        report.refusals_to_start = counts.refusals_to_start
        report.faults = counts.faults


def run_seed(seed: int, node_count: int, *, chaos_ms: int = 0, collects: bool = True) -> Report:
    """Run one seed, with its faults cut short after `chaos_ms` if that is given.

    Only the report stays in memory. Without `collects`, the end of the process frees the rest.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    # What was there before need not be looked through for what the seed leaves.
    gc.freeze()
    try:
        run = Run(seed, node_count)
        if chaos_ms:
            run.profile = replace(run.profile, chaos_ms=chaos_ms)
        return run.go()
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
    return bool(command.topics or command.scans or (is_leader and isinstance(command, ApplyRetentionWithGaps)))


def _is_trimmed(machine: Machine, is_leader: bool) -> bool:
    """Whether nothing is to be trimmed, erased or expired, now or by time alone."""
    state = machine.state
    if state.deletions or has_left(state):
        return False
    # What is kept for as long as by default outlasts every run.
    unlimited = Retention(), Retention(ms=RETENTION_DEFAULT_MS), Retention(ms=RETENTION_DEFAULT_MS, acked=True)
    return not any(
        _is_due(machine, topic.name, is_leader)
        or topic.redrive_left
        or (topic.config.retention not in unlimited and topic.config.retention.ms and topic.retained_count)
        or (topic.config.retention not in unlimited and topic.delayed_count)
        for topic in state.topics.values()
    )


def _is_ready(host: Host) -> bool:
    """What /readyz says: only then may an operator go on to the next disk (P4)."""
    node = _node(host)
    return node is not None and not node.node.raft.readiness()


def _serves(host: Host) -> bool:
    node = _node(host)
    return node is not None and node.is_serving
