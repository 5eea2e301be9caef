"""One member of the cluster: journal, replica, consensus and broker.

Rules:
- Start and stop have the same order in a process and in a simulation.
- The journal and the store are aligned before the node takes part (P8). If the store is ahead, the journal restarts at
  the store's last entry. If entries between the two are missing, the store counts as damaged.
- A node with a damaged store starts without it if it may repair it (P27), and is refused otherwise.
- A clean stop flushes the store.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter

from falconq_cluster.common.errors import EXIT_BUG, REPLACE_DATA, ConfigurationError, CorruptionError, StopProcess
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.events import Erased, ValuesErased
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.room.rule import Depth
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.node.disk.compaction import Compaction
from falconq_cluster.server.node.disk.damage import DamageGuard, RepairLimits, finding_of, salvage_journal
from falconq_cluster.server.node.disk.data_check import CheckLimits, DataCheck
from falconq_cluster.server.node.disk.disk_space import DiskWatch, Space
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.driver import RaftDriver
from falconq_cluster.server.raft.elections.timer import Election, ElectionTimes
from falconq_cluster.server.raft.frames import Hello
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.log_time import LogTime
from falconq_cluster.server.raft.membership.admission import Admission, removed_node_advice, replaced_disk_advice
from falconq_cluster.server.raft.membership.configuration import Configuration
from falconq_cluster.server.raft.membership.disk_identity import DiskIdentity, load_or_create_identity
from falconq_cluster.server.raft.membership.logged_disks import LoggedDisks, asks_for_other_members
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.membership.record import AppliedRecord
from falconq_cluster.server.raft.membership.versions import Versions
from falconq_cluster.server.raft.ports import DiskWorker, EventLog, Network, PeerEvents
from falconq_cluster.server.raft.repair.checkpoints import Checkpoints, checkpoint_of
from falconq_cluster.server.raft.repair.damaged_store import DamagedStore
from falconq_cluster.server.raft.repair.journal_repair import repair_journal
from falconq_cluster.server.raft.repair.room import FreeSpace
from falconq_cluster.server.raft.replica import Replica, refuse_gap
from falconq_cluster.server.raft.snapshots.backup import refuse_unfinished
from falconq_cluster.server.raft.snapshots.freeze import Freeze
from falconq_cluster.server.raft.snapshots.offline import FLOOR_FILE, RESTORE_FILE
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.raft.view import NodeView
from falconq_cluster.server.storage.disk_errors import InconsistentData, stop_for
from falconq_cluster.server.storage.files import FileSystem
from falconq_cluster.server.storage.store import Store, StoreClosedError, StoreDamageError

MakeNetwork = Callable[[Callable[[], PeerEvents], Callable[[], Hello], Callable[[Hello], str | None]], Network]


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """Settings of a member; see docs/reference/configuration.md."""

    node_id: str
    members: tuple[str, ...]
    """All member ids, including this one, sorted."""
    data_dir: str
    times: RaftTimes = field(default_factory=RaftTimes)
    broker: BrokerLimits = field(default_factory=BrokerLimits)
    machine: MachineLimits = field(default_factory=MachineLimits)
    check: CheckLimits = field(default_factory=CheckLimits)
    repair: RepairLimits = field(default_factory=RepairLimits)
    journal_segment_bytes: int = 16 * 1024 * 1024
    journal_cache_bytes: int = 64 * 1024 * 1024
    disk_low_bytes: int = 0
    """New messages are refused while a majority of members have less free space than this. 0 turns that off."""
    http_address: str = ""
    """This node's HTTP address for clients. The other members learn it, and show it in their status."""
    reads_version: int = LATEST_VERSION
    """The latest cluster version that this release can read. Tests change it to imitate older and newer releases."""
    shard: str = FIRST_SHARD
    """The name of the shard that this member belongs to. Each shard has its own `data_dir` and connections."""
    alone_wait_ms: int = 0
    """How long an empty node waits before it forms a cluster, if it is alone in `members` but listens for others."""


@dataclass(frozen=True, slots=True)
class NodeParts:
    """What a member needs from its environment: real in a process, simulated in tests."""

    clock: Clock
    files: FileSystem
    disk: DiskWorker
    """The worker that syncs the journal. It does nothing else, so that no other work delays a sync."""
    background: DiskWorker
    """The worker for flushes, compactions and removals, which may take long."""
    open_store: Callable[[str], Store]
    rng: random.Random
    """The source of random timeouts and ids. A real process seeds it from the operating system."""
    make_network: MakeNetwork
    on_fatal: Callable[[StopProcess], None]
    log: EventLog
    disk_space: Callable[[], Space] = lambda: Space(1, 1)
    """Free space of the data directory's disk."""
    disconnect: Callable[[], None] = lambda: None
    """Closes all listeners and connections, before blocking work after which the process ends."""


class Node:
    """A member that runs once `start` is called."""

    def __init__(self, settings: NodeSettings, parts: NodeParts) -> None:
        """Opens the data on disk. Raises: CorruptionError, ConfigurationError, OSError."""
        self.settings = settings
        self._parts = parts
        files, data_dir = parts.files, settings.data_dir
        refuse_unfinished(files, data_dir)
        identity = load_or_create_identity(
            files, data_dir, node_id=settings.node_id, rng=parts.rng, shard=settings.shard
        )
        self.damage = DamageGuard(files, data_dir, settings.node_id, settings.repair, parts.clock, parts.on_fatal)
        noted = self.damage.read_note()
        self.journal, self._logged_disks = self._open_journal(identity, is_store_damaged=noted is not None)
        if self.journal.recovered is not None and self.journal.recovered.file is not None:
            parts.log("journal_tail_cut", detail=str(self.journal.recovered))
        checkpoints = self._checkpoints = Checkpoints(files, data_dir)
        requested = self.damage.take_request(checkpoints.held_by(self.journal.term_at))
        self.replica = self._open_replica(checkpoints, noted or requested)
        refuse_lost_journal(self.journal.last_index, self.replica.machine, identity.disk_id)
        is_about_to_change = _check_members(self.replica, self.journal, settings, identity.disk_id)
        if self.replica.damaged is None:
            checkpoints.reset(checkpoint_of(self.machine))
            align_journal(self.journal, self.replica.machine)
            _raise_floor(files, data_dir, self.journal, self.replica.machine)
        # Ignore the membership changes in journal entries that the store has already applied. After `node recover`,
        # they describe the previous cluster.
        self._logged_disks.applied(self.replica.base_index)
        self._restore_id = (files.read_file(f"{data_dir}/{RESTORE_FILE}") or b"").decode()
        core = self._make_core(identity.disk_id)
        core.freeze = Freeze.load(files, data_dir, parts.log)
        if len(settings.members) > 1:
            # After a standalone restore, a node's clock stays frozen until its first write. With several members, end
            # that now, because the others would not know of a write that this one takes.
            core.freeze.thaw()
        core.membership.configuration.is_about_to_change = is_about_to_change
        core.membership.configuration.forms_from_ms = parts.clock.monotonic_ms() + settings.alone_wait_ms
        self.driver = RaftDriver(core, disk=parts.disk, background=parts.background, fatal=self._end)
        self.raft = NodeView(self.driver)
        self.why_unavailable: Callable[[], str | None] = lambda: None
        """Returns why this node's Raft group can't serve as a shard even if Raft works, or None if it can."""
        self.engine = BrokerEngine(
            raft=self.raft,
            state=partial(attrgetter("machine", "store"), self.replica),  # Every request calls this.
            clock=parts.clock,
            limits=settings.broker,
            random_bytes=parts.rng.randbytes,
            freeze=core.freeze,
        )
        self.driver.core.upcalls = self.engine
        self._compaction = Compaction(
            lambda: self.store, parts.background, parts.clock, parts.on_fatal, lambda: self._disk_watch.mark_bytes
        )
        self.engine.listen(self._compaction.applied, frozenset((Erased, ValuesErased)))
        self._disk_watch = DiskWatch(
            parts.disk_space,
            low_bytes=settings.disk_low_bytes,
            clock=parts.clock,
            log=parts.log,
            changed=self._disk_space_changed,
        )
        self.engine.upkeep.retention.is_disk_tight = lambda: self._disk_watch.is_tight
        core.on_written, core.on_status = self._disk_watch.note_written, self.engine.disks_changed
        self.data_check = DataCheck(
            self.replica,
            self.journal,
            store_damaged=self.store_failed,
            journal_damaged=self._journal_damaged,
            files=files,
            data_dir=data_dir,
            background=parts.background,
            clock=parts.clock,
            limits=settings.check,
            log=parts.log,
        )
        core.on_snapshot_grown = self._keep_room_for_snapshot
        core.request_check = self.data_check.request
        core.membership.is_repairing = lambda: self.raft.is_repairing

    def _open_journal(self, identity: DiskIdentity, *, is_store_damaged: bool) -> tuple[Journal, LoggedDisks]:
        """Opens the journal. A damaged part is dropped if the store has applied all of its entries (P27)."""
        settings, parts = self.settings, self._parts

        def open_journal() -> tuple[Journal, LoggedDisks]:
            logged_disks = LoggedDisks()
            journal = Journal.open(
                parts.files,
                f"{settings.data_dir}/journal",
                node_id=settings.node_id,
                disk_id=identity.disk_id,
                segment_bytes=settings.journal_segment_bytes,
                cache_bytes=settings.journal_cache_bytes,
                watch=logged_disks,
            )
            return journal, logged_disks

        try:
            return open_journal()
        except CorruptionError as error:
            if is_store_damaged or not settings.repair.store_repair:
                raise
            if not salvage_journal(
                parts.files,
                settings.data_dir,
                parts.open_store,
                identity,
                is_leaving=False,
                reads_version=settings.reads_version,
            ):
                raise
            parts.log("journal_repaired", finding=finding_of(error))
        return open_journal()

    def _journal_damaged(self, error: BaseException, go_on: Callable[[], None]) -> None:
        """Repairs the damaged journal, or ends the process.

        A ConfigurationError means that a segment belongs to another node, so the directory was exchanged. That is never
        repaired.
        """

        def repaired() -> None:
            self._parts.log("journal_repaired", finding=finding_of(error))
            go_on()

        if isinstance(error, ConfigurationError) or not self.settings.repair.store_repair:
            self.damage.journal_damaged(error)
            return
        repair_journal(
            self.driver.core,
            background=self._parts.background,
            guarded=self.driver.guarded,
            repaired=repaired,
            failed=self.damage.journal_damaged,
        )

    def _open_replica(self, checkpoints: Checkpoints, finding: str | None) -> Replica:
        """Opens the store. Begins a repair instead if `finding` names earlier damage, or if opening reveals some."""
        settings, parts = self.settings, self._parts

        def open_replica(damaged: DamagedStore | None) -> Replica:
            return Replica(
                files=parts.files,
                directory=f"{settings.data_dir}/store",
                open_store=parts.open_store,
                limits=settings.machine,
                reads_version=settings.reads_version,
                checkpoints=checkpoints,
                damaged=damaged,
            )

        if finding is None:
            replica = None
            try:
                replica = open_replica(None)
                refuse_gap(self.journal.first_index, replica.machine.applied_index)
            except CorruptionError as error:
                finding = finding_of(error)
                if replica is not None:
                    replica.store.discard()
            else:
                return replica
        damaged = self.damage.begin_repair(finding, checkpoints.held_by(self.journal.term_at), self._free_space)
        replica = open_replica(damaged)  # This also frees the room of an unfinished snapshot.
        damaged.measure()
        parts.log("store_repair_started", finding=finding)
        return replica

    def _keep_room_for_snapshot(self) -> None:
        """Restarts into a repair, which may delete the store first, before an incoming snapshot fills the disk."""
        space = self._free_space()
        if space.free < 2 * space.burst_bytes:  # The store in use may write too.
            self.damage.store_outdated(self._checkpoints.held_by(self.journal.term_at))

    def _free_space(self) -> FreeSpace:
        space = self._parts.disk_space()
        return FreeSpace(space.free, space.size, space.mark(self.settings.disk_low_bytes))

    def _make_core(self, disk_id: str) -> Core:
        settings, parts, times = self.settings, self._parts, self.settings.times
        clock = parts.clock
        own_record = AppliedRecord(self.replica).read
        membership = Membership(
            node_id=settings.node_id,
            configuration=Configuration(
                settings.members,
                own_record=own_record,
                logged=self._logged_disks,
                applied_index=lambda: self.replica.base_index,
            ),
            disk_id=disk_id,
            restore_id=lambda: self.replica.cluster.origin if self.replica.cluster.cluster_id else self._restore_id,
            own_record=own_record,
            logged_disk=self._logged_disk,
            now_ms=clock.monotonic_ms,
            versions=Versions(
                node_id=settings.node_id, reads=settings.reads_version, own=lambda: self.replica.cluster.version
            ),
            http_address=settings.http_address,
            started_ms=clock.wall_ms(),
            shard=settings.shard,
        )
        admission = Admission(membership, log=parts.log, now_ms=clock.monotonic_ms, stop=self._stop)
        network = parts.make_network(lambda: self.driver, self.hello, admission.check_hello)
        return Core(
            node_id=settings.node_id,
            times=times,
            clock=clock,
            rng=parts.rng,
            network=network,
            membership=membership,
            admission=admission,
            logged_disks=self._logged_disks,
            election=Election(
                ElectionTimes(times.election_timeout_min_ms, times.election_timeout_max_ms),
                now_ms=clock.monotonic_ms,
                rng=parts.rng,
            ),
            log_time=LogTime(clock),
            journal=self.journal,
            replica=self.replica,
            log=parts.log,
            request_step=lambda: None,
        )

    def _disk_space_changed(self, depth: Depth) -> None:
        """Tells the other members and the broker how low this node's disk is.

        If the free space has shrunk, this also frees old journal entries and any damaged store that was set aside.
        """
        membership = self.driver.core.membership
        has_fallen, membership.disk_depth = depth > membership.disk_depth, depth
        self.engine.disk_mark_bytes = self._disk_watch.mark_bytes
        self.driver.guarded(self.driver.heartbeats.send_status)
        self.engine.disks_changed()
        self.driver.beat_timer.wake()
        if has_fallen:
            self.driver.guarded(lambda: self.driver.installing.flush(is_urgent=True))
            self._parts.background.submit([self.damage.notes.remove_set_aside], self._set_aside_removed)

    def _set_aside_removed(self, error: BaseException | None) -> None:
        if error is not None:
            self._end(stop_for("the damaged store could not be removed", error))

    def store_failed(self, error: CorruptionError | OSError) -> None:
        """Ends the process because a store is damaged or can't be read. It may be called in any thread."""
        if isinstance(error, StoreDamageError) and error.path == self.replica.path:
            self.damage.store_damaged(error, self.machine)
        # No repair is needed here. A failed read may work after the next start, and if the damage is in a snapshot that
        # is being received, that start discards it.
        else:
            self._parts.on_fatal(stop_for("the store could not be read", error))

    def _end(self, reason: StopProcess) -> None:
        """Ends the process. If the reason looks like a bug, the store is checked first, at full speed (P26).

        A damaged store gives wrong results, and only this check can tell such damage from a bug.
        """
        if reason.exit_code == EXIT_BUG or isinstance(reason, InconsistentData):
            self._parts.log("store_suspected", reason=reason.reason)
            # The check may block for minutes, so make clients and other members turn to other nodes now.
            self._parts.disconnect()
            try:
                with suppress(OSError, StoreClosedError):
                    for _step in self.store.check():
                        pass
            except StoreDamageError as error:
                self.store_failed(error)
                return
        self._parts.on_fatal(reason)

    def _stop(self, reason: StopProcess) -> None:
        self.driver.stop_with(reason)

    def _logged_disk(self, member: str, index: int) -> str | None:
        return self._logged_disks.last_named(member, after=max(index, self.replica.base_index))

    @property
    def machine(self) -> Machine:
        """The applied state; replaced by another object when a snapshot is installed."""
        return self.replica.machine

    @property
    def store(self) -> Store:
        """The machine's store; replaced by another object when a snapshot is installed."""
        return self.replica.store

    @property
    def network(self) -> Network:
        """The connections to the other members."""
        return self.driver.core.network

    def readiness(self) -> list[str]:
        """Returns the reasons why clients should not use this node."""
        reason = None if self.raft.is_repairing else self.why_unavailable()
        return self.raft.readiness() + ([] if reason is None else [reason])

    def hello(self) -> Hello:
        """The greeting that this member sends on a new connection."""
        core = self.driver.core
        time = core.log_time
        return core.membership.hello(core.clock.wall_ms(), time.now_ms(), time.counted_ms(), time.term)

    def start(self) -> None:
        """Joins the cluster and accepts operations."""
        self.raft.stalls.start()
        self._disk_watch.start()
        self.data_check.start()
        self.driver.start()
        self.engine.start()

    def stop(self, done: Callable[[BaseException | None], None]) -> None:
        """Stops the node. Calls `done(error)` once all work on the store has ended, and it is durable and closed."""
        self.raft.is_stopping = True
        self.engine.stop()
        self.raft.stalls.stop()
        self._disk_watch.stop()
        self.data_check.stop()
        self._compaction.stop()
        self.driver.stop()
        self._parts.background.submit([self.replica.close_job()], done)


def _check_members(replica: Replica, journal: Journal, settings: NodeSettings, disk_id: str) -> bool:
    """Returns True if the settings name other members than the store, but an unapplied change may explain that.

    Raises: ConfigurationError if the difference has no such explanation, or if this disk was retired.
    """
    cluster = replica.cluster
    if disk_id in cluster.retired:
        advice = replaced_disk_advice if settings.node_id in cluster.members else removed_node_advice
        raise ConfigurationError(advice(settings.node_id, disk_id))
    recorded = sorted(cluster.members)
    if cluster.cluster_id and recorded != sorted(settings.members) and cluster.changes is None:
        entries = journal.entries(replica.base_index + 1, journal.last_index)
        # A node with a new disk may have stopped while it was catching up, before it got the entries that changed the
        # members.
        is_new = cluster.members.get(settings.node_id) != disk_id
        if is_new or any(asks_for_other_members(entry) for entry, _, _ in entries):
            return True
        message = (
            f"{settings.data_dir} holds the cluster of {', '.join(recorded)}, but this start names "
            f"{', '.join(sorted(settings.members))}: give the same members (addresses may change), "
            f"or stop all nodes and run 'falconq node reconfigure --members ...' on each. If members were changed "
            f"while this node was down, start it once with the old list"
        )
        raise ConfigurationError(message)
    return False


def align_journal(journal: Journal, machine: Machine) -> None:
    """Makes the journal start at, or contain, the store's last applied entry, keeping term and vote (P8).

    Raises: CorruptionError when entries between the two are missing.
    """
    index, term = machine.applied_index, machine.applied_term
    if index == 0 and len(journal) == 0:
        return
    if len(journal):
        refuse_gap(journal.first_index, index)
    if index and (len(journal) == 0 or index > journal.last_index or journal.term_at(index) not in (term, None)):
        journal.restart_at(index, term)
        if journal.getCurrentTerm() < term:
            journal.setCurrentTerm(term, None)


def refuse_lost_journal(last_index: int, machine: Machine, disk_id: str) -> None:
    """Raises: CorruptionError if a member has lost its journal, and so its votes and acknowledged entries (P4)."""
    if last_index == 0 and disk_id in machine.members.values():
        raise CorruptionError(
            f"the store has applied entry {machine.applied_index}, but the journal is empty: its files are missing; "
            f"{REPLACE_DATA}. If no other member has data, 'falconq node recover --sole-survivor' keeps what the "
            "store has"
        )


def _raise_floor(files: FileSystem, data_dir: str, journal: Journal, machine: Machine) -> None:
    """Drops entries from before an offline change of members, so that new members get a snapshot instead."""
    data = files.read_file(f"{data_dir}/{FLOOR_FILE}")
    if data is not None and len(journal):
        index = min(int(data), machine.applied_index, journal.last_index)
        if index > journal.first_index:
            journal.cut_front(index)
