"""The simulated hosts, and the life cycle of the node processes on them.

Each host has a disk and a clock, and runs at most one process. A process dies instantly, sometimes together with a
power loss, and is restarted later as a supervisor would restart it. A node may exit by itself only for a reason that an
injected fault explains, such as a full disk. Any other exit or exception is a `Violation` and ends the run.
"""

import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from falconq_cluster.common.errors import (
    EXIT_CONFIGURATION,
    EXIT_DISK,
    ConfigurationError,
    CorruptionError,
    StopProcess,
)
from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.versions import FIRST_VERSION, LATEST_VERSION
from falconq_cluster.server.node.disk.damage import RestartProcess
from falconq_cluster.server.storage.store import StoreClosedError
from tests.sim.profiles import Profile
from tests.sim.world.disk import SimDisk, SimFileSystem
from tests.sim.world.disk_speed import DiskSpeed
from tests.sim.world.network import SimNetwork
from tests.sim.world.time import US_PER_MS, US_PER_S, Process, ProcessClock, Violation, World

START_OF_TIME_US = 1_700_000_000 * US_PER_S
RESTART_US_MAX = 4 * US_PER_S


class SimNode(Protocol):
    """The program that runs on a host."""

    def start(self) -> None: ...

    def leave(self, done: Callable[[], None]) -> None: ...


@dataclass(slots=True)
class Host:
    """One simulated machine. It outlives the processes that run on it."""

    name: str
    disk: SimDisk
    speed: DiskSpeed
    rate: float
    wall_offset_us: int
    process: Process | None = None
    node: SimNode | None = None
    incarnation: int = 0
    is_held_down: bool = False
    """While this is set, the node is not restarted. The fault that set it also clears it."""
    is_damaged: bool = False
    """Bits on the disk were flipped. The node may refuse to start, and its disk is then wiped."""
    has_store_damage: bool = False
    """A store on this host has been damaged. The node may restart itself in order to repair it."""
    may_refuse_repair: bool = False
    """The rules forbid a repair, so the node may exit, and then stays down."""
    free_bytes: int = 1
    disk_bytes: int = 1
    """What the node measures as its disk's free space and size. A disk this small is never low."""
    disk_trouble_until_us: int = 0
    """Until this time, the node may exit because of disk errors."""
    is_lossy: bool = False
    """The host has lost data, and its node does not yet count towards a majority again."""
    has_former_disk: bool = False
    """An old disk was put back in. The node may be refused by the cluster, and its disk is then wiped."""
    is_stranger: bool = False
    """The disk belongs to another cluster, so this cluster's invariants do not apply to the node."""
    told: tuple[str, ...] = ()
    """A wrong list of members in the node's settings. While it is set, the node may exit at every start."""
    peers: tuple[str, ...] = ()
    """The list of members in the node's settings, if it differs from the cluster's initial list."""
    is_leaving: bool = False
    """The node is being removed from the cluster, and exits once it has been."""
    reads_version: int = LATEST_VERSION
    """The highest cluster version that the installed release supports. It takes effect at the next start."""


@dataclass(slots=True)
class Counts:
    """Counters for the summary of a run."""

    crashes: int = 0
    power_losses: int = 0
    disk_stops: int = 0
    wipes: int = 0
    refusals_to_start: int = 0
    faults: Counter[str] = field(default_factory=Counter)


Build = Callable[["SimCluster", Host, Process], SimNode]


class SimCluster:
    """All hosts of a simulation, and the network between them."""

    def __init__(self, world: World, profile: Profile, build: Build) -> None:
        self.world = world
        self.profile = profile
        self.counts = Counts()
        self.version = FIRST_VERSION
        """The latest cluster version that a node has applied."""
        self.capacity = Capacity()
        """The capacity limits in the nodes' settings. A change takes effect at a node's next start."""
        self.had_low_disks = False
        self.network = SimNetwork(world, lambda source, target: profile.make_link(world.random))
        self._build = build
        self.hosts = {name: self._make_host(name) for name in profile.nodes}
        self._all_hosts = dict(self.hosts)
        """Every host that ever existed, including the removed ones."""
        self.on_start: Callable[[Host], None] = lambda host: None
        self.on_end: Callable[[Host], None] = lambda host: None
        world.on_crash = self._process_crashed
        world.on_error = self._process_failed

    @property
    def right_offset_us(self) -> int:
        """The offset from simulated time to a correct wall clock."""
        return START_OF_TIME_US

    def add_host(self, name: str) -> Host:
        """Adds a host with an empty disk."""
        host = self.hosts[name] = self._all_hosts[name] = self._make_host(name)
        return host

    def host_of(self, process: Process) -> Host:
        """Returns the host on which the process runs or ran."""
        return self._all_hosts[process.name]

    def live_hosts(self) -> list[Host]:
        """Returns the hosts that have a node process, including paused ones."""
        return [host for host in self.hosts.values() if host.process is not None and host.node is not None]

    # Starting, killing and pausing processes.

    def start_all(self) -> None:
        for host in self.hosts.values():
            self.start(host)

    def start(self, host: Host) -> None:
        """Starts the node, unless it is already running or is held down."""
        if host.process is not None or host.is_held_down:
            return
        staying = {each.name for each in self.hosts.values() if not each.is_leaving} - {host.name}
        if host.is_lossy and staying and staying.isdisjoint(host.peers or self.profile.nodes):
            # A node with an empty disk knows only `peers`. The operator updates that list as late as possible.
            host.peers = tuple(sorted(self.hosts))
        host.incarnation += 1
        clock = ProcessClock(self.world, rate=host.rate, wall_offset_us=host.wall_offset_us)
        process = Process(self.world, host.name, clock)
        host.process = process
        self.world.note(host.name, "starts", f"run {host.incarnation}")

        def begin() -> None:
            node = self._build(self, host, process)
            host.node = node
            self.on_start(host)
            node.start()

        self.world.enter(process, begin)

    def crash(self, host: Host, *, is_power_loss: bool = False, restart: bool = True) -> None:
        """Kills the process. A power loss also discards a random part of the writes that were not synced."""
        process = host.process
        if process is not None:
            process.is_alive = False
            self.world.note(host.name, "loses power" if is_power_loss else "is killed", "")
            self._remove_process(host, process, is_power_loss=is_power_loss)
        elif is_power_loss:
            host.disk.lose_power()
        if restart:
            self.restart_later(host)

    def restart_later(self, host: Host, delay_us: int | None = None) -> None:
        """Schedules a restart, by default after a random delay."""
        if delay_us is None:
            delay_us = int(RESTART_US_MAX * self.world.random.random() ** 3)
        self.world.at(delay_us, lambda: self.start(host))

    def crash_within(self, host: Host, touches: int) -> None:
        """Makes the process crash in the middle of its work, at its `touches`-th I/O call from now."""
        if host.process is not None:
            host.process.crash_after_touches = touches

    def pause(self, host: Host, duration_us: int) -> None:
        """Suspends the process, as SIGSTOP would."""
        process = host.process
        if process is None:
            return
        self.world.pause(process, duration_us)
        self.world.note(host.name, "stands still", f"{duration_us / US_PER_MS:.0f} ms")
        self.network.paused(process)

    def wipe(self, host: Host) -> None:
        """Kills the process, replaces its disk with an empty one, and schedules a restart."""
        self.crash(host, restart=False)
        # An operator would never put back a disk that is damaged or was already put back once.
        host.disk.wipe(keeps=not host.is_damaged and not host.has_former_disk)
        host.is_damaged = host.has_former_disk = False
        host.is_lossy = True
        self.counts.wipes += 1
        self.world.note(host.name, "is wiped", "")
        self.restart_later(host)

    def exchange(self, host: Host) -> None:
        """Kills the process, puts back the disk that was replaced last, and schedules a restart."""
        self.crash(host, restart=False)
        host.disk.bring_back()
        host.is_lossy = host.has_former_disk = True
        self.world.note(host.name, "has a former disk", "")
        self.restart_later(host)

    def run_as(self, host: Host, call: Callable[[], None]) -> bool:
        """Runs `call` inside the host's process. Returns False if the process is down or paused."""
        process = host.process
        if process is None or host.node is None or process.paused_until_us > self.world.now_us:
            return False
        self.world.enter(process, call)
        return True

    def read_as(self, host: Host, read: Callable[[], None]) -> None:
        """Runs `read` inside the host's process, as a gateway's read handler would run.

        While a snapshot replaces the store, the gateway responds with 503. Here, `read` is abandoned.
        """

        def call() -> None:
            with suppress(StoreClosedError):
                read()

        self.run_as(host, call)

    def is_paused(self, host: Host) -> bool:
        return host.process is not None and host.process.paused_until_us > self.world.now_us

    def fatal(self, host: Host, process: Process) -> Callable[[StopProcess], None]:
        """Returns the callback through which the node exits after a fatal error."""

        def stop(reason: StopProcess) -> None:
            if process.is_alive:
                process.is_alive = False
                self._handle_exit(host, process, reason)

        return stop

    # Handling the end of a process.

    def _process_crashed(self, process: Process) -> None:
        host = self.host_of(process)
        if host.process is process:
            self.counts.crashes += 1
            self._remove_process(host, process, is_power_loss=self.world.happens(0.3))
            self.restart_later(host)

    def _process_failed(self, process: Process, error: BaseException) -> None:
        """Handles an exception that escaped from the node. Raises Violation unless a fault explains it."""
        host = self.host_of(process)
        process.is_alive = False
        if isinstance(error, StopProcess):
            self._handle_exit(host, process, error)
            return
        if isinstance(error, ConfigurationError) and self._may_be_refused(host):
            self._refused(host, process)
            return
        if isinstance(error, CorruptionError) and host.is_damaged:
            self.counts.refusals_to_start += 1
            self._remove_process(host, process, is_power_loss=False)
            self.wipe(host)
            return
        if isinstance(error, CorruptionError) and host.may_refuse_repair:
            self.counts.refusals_to_start += 1
            self._remove_process(host, process, is_power_loss=False)
            return
        if isinstance(error, OSError) and self._has_disk_trouble(host):
            self._stopped_for_disk(host, process)
            return
        text = "".join(traceback.format_exception(error)[-6:])
        raise Violation(f"{host.name} failed with {error!r}\n{text}")

    def _handle_exit(self, host: Host, process: Process, reason: StopProcess) -> None:
        self.world.note(host.name, "stops itself", reason.reason)
        if host.has_store_damage and (isinstance(reason, RestartProcess) or host.may_refuse_repair):
            self._remove_process(host, process, is_power_loss=False)
            self.restart_later(host, self.world.random.randrange(US_PER_S))
            return
        if reason.exit_code == EXIT_DISK and self._has_disk_trouble(host):
            self._stopped_for_disk(host, process)
            return
        if reason.exit_code == EXIT_CONFIGURATION and self._may_be_refused(host):
            self._refused(host, process)
            return
        if host.is_damaged:
            self.counts.refusals_to_start += 1
            self._remove_process(host, process, is_power_loss=False)
            self.wipe(host)
            return
        raise Violation(f"{host.name} stopped itself: {reason.reason} (exit code {reason.exit_code})")

    def _refused(self, host: Host, process: Process) -> None:
        """Handles a node that exited because the cluster refused it.

        A removed node stays down. A node with wrong settings or an outdated release restarts. Any other is wiped.
        """
        self.counts.refusals_to_start += 1
        self._remove_process(host, process, is_power_loss=False)
        if host.is_leaving:
            return
        if host.told or self.upgrade_if_outdated(host):
            self.restart_later(host)
        else:
            self.wipe(host)

    def _may_be_refused(self, host: Host) -> bool:
        return bool(host.told) or host.is_leaving or host.has_former_disk or self._is_outdated(host)

    def _is_outdated(self, host: Host) -> bool:
        return host.reads_version < self.version

    def upgrade_if_outdated(self, host: Host) -> bool:
        """Upgrades the host if its release is too old for the cluster, and returns whether it was."""
        is_outdated = self._is_outdated(host)
        if is_outdated:
            host.reads_version = self.version
            self.note_release(host)
        return is_outdated

    def note_release(self, host: Host) -> None:
        self.world.note(host.name, "gets a release", f"that reads version {host.reads_version}")

    def _stopped_for_disk(self, host: Host, process: Process) -> None:
        self.counts.disk_stops += 1
        self._remove_process(host, process, is_power_loss=False)
        self.restart_later(host, self.world.random.randrange(200 * US_PER_MS, RESTART_US_MAX))

    def _has_disk_trouble(self, host: Host) -> bool:
        return self.world.now_us <= host.disk_trouble_until_us

    def _remove_process(self, host: Host, process: Process, *, is_power_loss: bool) -> None:
        """Removes a dead process from its host and from the network."""
        if is_power_loss:
            self.counts.power_losses += 1
            host.disk.lose_power()
        host.disk.lose_stores()
        self.network.detach(process, is_power_loss=is_power_loss)
        host.process = None
        host.node = None
        self.on_end(host)

    def files(self, host: Host, process: Process) -> SimFileSystem:
        """Returns the process's view of the host's disk."""
        return SimFileSystem(process, host.disk)

    def _make_host(self, name: str) -> Host:
        random = self.world.random
        skew_us = (
            random.randrange(-3600, 3600) * US_PER_S if self.profile.has("clock_skew") else random.randrange(50_000)
        )
        profile_disk = self.profile.disk
        speed = DiskSpeed(profile_disk.step_us, profile_disk.jitter_us, profile_disk.slow_share, profile_disk.slow_us)
        disk = SimDisk(Random(random.getrandbits(64)))
        return Host(
            name,
            disk,
            speed,
            rate=1.0,
            wall_offset_us=START_OF_TIME_US + skew_us,
            reads_version=self.profile.old_version,
        )
