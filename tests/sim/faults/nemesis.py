"""The nemesis injects the recurring faults of a profile at random times, and finally heals them all.

Each fault in `kinds.KINDS` is a method of the same name, here or in a helper. A method returns False if the fault is
impossible at the moment. At most a minority of disks is lost or damaged at a time, because the product promises nothing
beyond that.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from tests.sim.faults.clocks import AllClocks
from tests.sim.faults.low_disks import set_disks
from tests.sim.faults.member_changes import MemberChanges
from tests.sim.faults.mistakes import OperatorMistakes
from tests.sim.faults.releases import Releases
from tests.sim.faults.stores import StoreFaults
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.time import US_PER_MS, US_PER_S

DISK_TROUBLE_MARGIN_US = 15 * US_PER_S
"""A node may hit a disk error this long after the fault was injected."""
HEALED_BYTES_PER_S = 100_000_000
FOREVER_US = 3600 * US_PER_S
LASTING_SHARE = 0.3


class Nemesis:
    """Injects faults into one cluster until `heal` is called."""

    def __init__(
        self,
        cluster: SimCluster,
        leader: Callable[[], Host | None],
        counts_again: Callable[[Host], bool],
        member_changes: MemberChanges,
        all_clocks: AllClocks,
    ) -> None:
        self.member_changes = member_changes
        self._all_clocks = all_clocks
        self._cluster = cluster
        self._world = cluster.world
        self._leader = leader
        self._counts_again = counts_again
        self._is_over = False
        self._mistakes = OperatorMistakes(cluster, self._may_lose, self._any)
        self._releases = Releases(cluster)
        self.stores = StoreFaults(cluster, leader)

    def start(self) -> None:
        """Schedules the first fault of each kind. A wrong clock is wrong from the beginning."""
        if self._cluster.profile.wrong_clock:
            self.inject("wrong_clock")
        for fault, mean_ms in self._cluster.profile.faults.items():
            # Each fault has its own generator, so that a change of the product's timing does not move its times.
            self._again(fault, mean_ms, Random(self._world.random.getrandbits(64)))

    @property
    def has_healed(self) -> bool:
        return self._is_over

    def heal(self) -> None:
        """Ends every fault and starts every node."""
        self._is_over = True
        self._mistakes.heal()
        self.member_changes.heal()
        self._releases.heal()
        cluster = self._cluster
        set_disks(cluster, is_low=False)
        for source in cluster.hosts:
            for target in cluster.hosts:
                if source != target:
                    cluster.network.unblock(source, target)
                    link = cluster.network.link(source, target)
                    link.stalled_until_us, link.slow_share = 0, 0.0
        if cluster.profile.has("narrow_link"):
            cluster.network.set_bandwidth(HEALED_BYTES_PER_S)
        for host in cluster.hosts.values():
            host.speed.hung_until_us = 0
            host.speed.slow_share = 0.0
            host.disk.failing_syncs = 0
            host.disk.bytes_max = 1 << 40
            host.is_held_down = False
            cluster.upgrade_if_outdated(host)
            if host.process is not None:
                host.process.crash_after_touches = 0
                self._world.resume(host.process)
            cluster.start(host)
        self._world.note("nemesis", "heals", "")

    def _again(self, fault: str, mean_ms: int, times: Random) -> None:
        delay_us = int(times.expovariate(1 / mean_ms) * US_PER_MS)

        def inject() -> None:
            if self._is_over:
                return
            self.inject(fault)
            self._again(fault, mean_ms, times)

        self._world.at(delay_us, inject)

    def inject(self, fault: str) -> None:
        """Injects one fault of this kind now, if that is possible."""
        places = (self._mistakes, self._releases, self.member_changes, self._all_clocks, self.stores)
        action: Callable[[], object] = getattr(self, f"_{fault}", None) or next(
            getattr(place, fault) for place in places if hasattr(place, fault)
        )
        if action() is not False:
            self._cluster.counts.faults[fault] += 1
            self._world.note("nemesis", "injects", fault)

    # Processes.

    def _crash(self) -> bool:
        host = self._any_live()
        if host is None:
            return False
        self._cluster.counts.crashes += 1
        self._cluster.crash(host)
        return True

    def _leader_crash(self) -> bool:
        host = self._leader()
        if host is None:
            return False
        self._cluster.counts.crashes += 1
        self._cluster.crash(host, is_power_loss=self._world.happens(0.5))
        return True

    def _crash_inside(self) -> bool:
        host = self._any_live()
        if host is None:
            return False
        self._cluster.crash_within(host, self._world.random.randrange(1, self._world.random.choice((10, 100, 1000))))
        return True

    def _power_loss(self) -> bool:
        host = self._any_live()
        if host is None:
            return False
        self._cluster.crash(host, is_power_loss=True)
        return True

    def _power_loss_of_all(self) -> None:
        for host in self._cluster.hosts.values():
            self._cluster.crash(host, is_power_loss=True)

    def _crash_of_all(self) -> None:
        for host in self._cluster.hosts.values():
            self._cluster.counts.crashes += 1
            self._cluster.crash(host)

    def _restart_loop(self) -> bool:
        host = self._any_live()
        if host is None:
            return False
        at_us = 0
        for _ in range(self._world.random.randrange(3, 8)):
            at_us += self._world.random.randrange(10 * US_PER_MS, 700 * US_PER_MS)
            self._later(at_us, lambda: self._crash_and_start(host))
        return True

    def _crash_and_start(self, host: Host) -> None:
        self._cluster.counts.crashes += 1
        self._cluster.crash(host, is_power_loss=self._world.happens(0.3), restart=False)
        self._cluster.restart_later(host, self._world.random.randrange(50 * US_PER_MS))

    def _pause(self) -> bool:
        host = self._any_live()
        if host is None:
            return False
        self._cluster.pause(host, self._world.random.randrange(50 * US_PER_MS, 4 * US_PER_S))
        return True

    def _long_pause(self) -> bool:
        host = self._any_live()
        if host is None:
            return False
        self._cluster.pause(host, self._world.random.randrange(4 * US_PER_S, 60 * US_PER_S))
        return True

    def _handover(self) -> bool:
        """Shuts a node down gracefully, and restarts it."""
        host = self._leader() if self._world.happens(0.7) else self._any_live()
        if host is None or host.node is None:
            return False
        node = host.node

        def end() -> None:
            if host.node is node:
                self._cluster.crash(host)
                if self._is_over and not host.is_held_down:
                    self._cluster.start(host)  # Healing has started every node, so this one must not stay away.

        def schedule_end() -> None:
            self._world.at(0, end)

        def leave() -> None:
            node.leave(schedule_end)

        # Like a supervisor, this kills the node if its shutdown takes too long.
        self._world.at(4 * US_PER_S, end)
        return self._cluster.run_as(host, leave)

    # The network.

    def _partition(self) -> None:
        names = list(self._cluster.hosts)
        self._world.random.shuffle(names)
        split = self._world.random.randrange(1, len(names) // 2 + 1)
        self._cut_off(names[:split], names[split:], both_ways=True)

    def _leader_isolated(self) -> bool:
        host = self._leader()
        if host is None:
            return False
        others = [name for name in self._cluster.hosts if name != host.name]
        self._cut_off([host.name], others, both_ways=self._world.happens(0.7))
        return True

    def _one_way(self) -> None:
        source, *rest = self._shuffled()
        targets = rest if self._world.happens(0.5) else rest[:1]
        if self._world.happens(0.5):
            self._cut_off([source], targets, both_ways=False)
        else:
            self._cut_off(targets, [source], both_ways=False)

    def _partial(self) -> None:
        first, second, *_ = self._shuffled()
        self._cut_off([first], [second], both_ways=True)

    def _cut_off(self, sources: list[str], targets: list[str], *, both_ways: bool) -> None:
        network = self._cluster.network
        pairs = [(source, target) for source in sources for target in targets]
        if both_ways:
            pairs += [(target, source) for source, target in pairs]
        for pair in pairs:
            network.block(*pair)
        self._world.note("nemesis", "blocks", " ".join(f"{source}>{target}" for source, target in pairs))

        def repair() -> None:
            for pair in pairs:
                network.unblock(*pair)
            self._world.note("nemesis", "unblocks", " ".join(f"{source}>{target}" for source, target in pairs))

        longest_us = self._world.random.choice((1, 5, 12)) * US_PER_S
        self._later(self._duration_us(100 * US_PER_MS, longest_us), repair)

    def _cut(self) -> None:
        first, second, *_ = self._shuffled()
        self._cluster.network.cut(first, second)

    def _stall(self) -> None:
        source, target, *_ = self._shuffled()
        until_us = self._world.now_us + self._world.random.randrange(50 * US_PER_MS, 3 * US_PER_S)
        self._cluster.network.link(source, target).stalled_until_us = until_us

    def _narrow_link(self) -> None:
        source, target, *_ = self._shuffled()
        link = self._cluster.network.link(source, target)
        link.bytes_per_s = self._world.random.choice((5_000, 30_000, 100_000))
        self._world.note("nemesis", "narrows", f"{source}>{target} to {link.bytes_per_s} bytes a second")

        def repair() -> None:
            link.bytes_per_s = self._cluster.profile.bytes_per_s

        self._later(self._duration_us(US_PER_S, 12 * US_PER_S), repair)

    # Disks.

    def _slow_disk(self) -> None:
        host = self._any()
        before = host.speed.slow_share, host.speed.slow_us
        host.speed.slow_share, host.speed.slow_us = 0.7, self._world.random.choice((50, 300, 1500)) * US_PER_MS

        def repair() -> None:
            host.speed.slow_share, host.speed.slow_us = before

        self._later(self._duration_us(US_PER_S, 8 * US_PER_S), repair)

    def _hung_disk(self) -> None:
        host = self._leader() if self._world.happens(0.5) else self._any()
        host = host or self._any()
        host.speed.hung_until_us = self._world.now_us + self._duration_us(300 * US_PER_MS, 9 * US_PER_S)
        self._world.note(host.name, "disk hangs", f"until {host.speed.hung_until_us / US_PER_S:.3f}")

    def _failing_sync(self) -> None:
        host = self._any()
        host.disk.failing_syncs = self._world.random.choice((1, 1, 2, 5))
        host.disk_trouble_until_us = self._world.now_us + DISK_TROUBLE_MARGIN_US

        def repair() -> None:
            host.disk.failing_syncs = 0

        self._later(self._world.random.randrange(US_PER_S, 6 * US_PER_S), repair)
        self._world.note(host.name, "syncs fail", host.disk.failing_syncs)

    def _full_disk(self) -> None:
        host = self._leader() if self._world.happens(0.5) else self._any()
        host = host or self._any()
        host.disk.bytes_max = host.disk.used_bytes + self._world.random.choice((0, 500, 5000))
        host.disk_trouble_until_us = self._world.now_us + DISK_TROUBLE_MARGIN_US

        def repair() -> None:
            host.disk.bytes_max = 1 << 40

        self._later(self._world.random.randrange(US_PER_S, 8 * US_PER_S), repair)
        self._world.note(host.name, "disk is full", "")

    def _low_disks(self) -> None:
        set_disks(self._cluster, is_low=True)
        self._later(
            self._world.random.randrange(US_PER_S, 3 * US_PER_S), partial(set_disks, self._cluster, is_low=False)
        )

    def _wipe(self) -> bool:
        host = self._any()
        if not self._may_lose(host):
            return False
        self._cluster.wipe(host)
        return True

    def _bit_flip(self) -> bool:
        host = self._any()
        if not self._may_lose(host):
            return False
        self._cluster.crash(host, restart=False)
        damage = host.disk.flip_bit()
        self._cluster.restart_later(host)
        if damage is None:
            return False
        host.is_damaged = host.is_lossy = True
        self._world.note(host.name, "bit flipped", damage)

        def find_out() -> None:
            if host.is_damaged:
                self._cluster.wipe(host)

        self._world.at(self._world.random.randrange(US_PER_S, 15 * US_PER_S), find_out)
        return True

    def _may_lose(self, host: Host) -> bool:
        """Whether only a minority would be without its data if this disk were lost as well."""
        hosts = self._cluster.hosts.values()
        for other in hosts:
            if other.is_lossy and not other.is_damaged and self._counts_again(other):
                other.is_lossy = False
        lossy = sum(1 for other in hosts if other.is_lossy and other is not host)
        return lossy + 1 <= (self.member_changes.lasting_count() - 1) // 2

    # Clocks.

    def _clock_jump(self) -> None:
        host = self._any()
        jump_us = self._world.random.choice((-1, 1)) * self._world.random.randrange(
            self._world.random.choice((1, 60, 8 * 3600)) * US_PER_S
        )
        host.wall_offset_us += jump_us
        if host.process is not None:
            host.process.clock.wall_offset_us += jump_us
        self._world.note(host.name, "clock jumps", f"{jump_us / US_PER_S:.1f} s")

    def _clock_drift(self) -> None:
        host = self._any()
        host.rate = 1 + self._world.random.uniform(-0.03, 0.03)
        if host.process is not None:
            host.process.clock.rate = host.rate

    # Random choices.

    def _duration_us(self, least_us: int, most_us: int) -> int:
        if self._cluster.profile.has("lasting_faults") and self._world.happens(LASTING_SHARE):
            self._cluster.counts.faults["lasting_faults"] += 1
            return FOREVER_US
        return self._world.random.randrange(least_us, most_us)

    def _later(self, delay_us: int, action: Callable[[], None]) -> None:
        def act() -> None:
            if not self._is_over:
                action()

        self._world.at(delay_us, act)

    def _any(self) -> Host:
        return self._world.random.choice(list(self._cluster.hosts.values()))

    def _any_live(self) -> Host | None:
        hosts = self._cluster.live_hosts()
        return self._world.random.choice(hosts) if hosts else None

    def _shuffled(self) -> list[str]:
        names = list(self._cluster.hosts)
        self._world.random.shuffle(names)
        return names
