"""Gray failures: the member keeps running and keeps its clients' connections, but is of little or no use."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import repeat

from tests.sim.faults.nemesis import FOREVER_US
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.time import US_PER_MS

Cure = Callable[[], None]


def stick_disk(cluster: SimCluster, host: Host) -> Cure:
    host.speed.hung_until_us = cluster.world.now_us + FOREVER_US
    return partial(setattr, host.speed, "hung_until_us", 0)


def slow_syncs(sync_ms: int, _cluster: SimCluster, host: Host) -> Cure:
    host.speed.job_us = sync_ms * US_PER_MS
    return partial(setattr, host.speed, "job_us", 0)


def stall(times_ms: Iterable[tuple[int, int]], cluster: SimCluster, hosts: Sequence[Host]) -> Cure:
    """Stops the hosts together again and again. Each pair has the length of a stall, and of the run after it."""
    cures: list[bool] = []
    remaining = iter(times_ms)

    def stop() -> None:
        if not cures:
            stall_ms, run_ms = next(remaining)
            for process in filter(None, (host.process for host in hosts)):
                cluster.world.pause(process, stall_ms * US_PER_MS)
            cluster.world.at((stall_ms + run_ms) * US_PER_MS, stop)

    stop()
    return partial(cures.append, True)


def throttle(run_ms: int, period_ms: int, cluster: SimCluster, host: Host) -> Cure:
    return stall(repeat((period_ms - run_ms, run_ms)), cluster, [host])


SICKNESSES: dict[str, Callable[[SimCluster, Host], Cure]] = {
    "a stuck disk": stick_disk,
    "syncs of 2 s": partial(slow_syncs, 2000),
    "syncs of 700 ms": partial(slow_syncs, 700),
}
