"""Gray failures: the member keeps running and keeps its clients' connections, but is of little or no use."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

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


def throttle(run_ms: int, period_ms: int, cluster: SimCluster, host: Host) -> Cure:
    cures: list[bool] = []

    def stop() -> None:
        if not cures and host.process is not None:
            cluster.world.pause(host.process, (period_ms - run_ms) * US_PER_MS)
            cluster.world.at(period_ms * US_PER_MS, stop)

    stop()
    return partial(cures.append, True)


SICKNESSES: dict[str, Callable[[SimCluster, Host], Cure]] = {
    "a stuck disk": stick_disk,
    "syncs of 2 s": partial(slow_syncs, 2000),
    "syncs of 700 ms": partial(slow_syncs, 700),
    "20 ms of each 250": partial(throttle, 20, 250),
    "10 ms of each 500": partial(throttle, 10, 500),
}
