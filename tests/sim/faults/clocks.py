"""Faults of all wall clocks together: a jump forward, and its correction by an operator."""

from collections.abc import Callable

from falconq_cluster.server.machine.commands.cluster import SetClockBack
from falconq_cluster.server.machine.commands.codec import ClientOperation
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_S

JUMPS_S = 20, 600, 8 * 3600, 365 * 86_400
Submit = Callable[[Host, ClientOperation, Callable[[bool], None]], None]


def reset_of(host: Host) -> SetClockBack | None:
    """Returns what the node would propose for `falconq cluster reset-clock`."""
    if not isinstance(host.node, RunningNode) or not (ahead_ms := host.node.node.raft.log_time_ahead_ms()):
        return None
    return SetClockBack(0, host.node.node.machine.state.clock.offset_ms + ahead_ms)


class AllClocks:
    """Injects these faults into one cluster."""

    def __init__(self, cluster: SimCluster, submit: Submit) -> None:
        self._cluster, self._world, self._submit = cluster, cluster.world, submit

    def all_clocks_jump(self) -> None:
        self._move(self._world.random.choice(JUMPS_S))

    def clock_reset(self) -> None:
        """Sets all clocks ahead and corrects them. An operator then asks any node for the step back."""
        jump_s, corrected_us = self._world.random.choice(JUMPS_S), self._world.random.randrange(US_PER_S, 3 * US_PER_S)
        self._move(jump_s)
        self._world.at(corrected_us, lambda: self._move(-jump_s))
        for number in range(1, 4):
            self._world.at(corrected_us + number * US_PER_S, self._ask)

    def _ask(self) -> None:
        host = self._world.random.choice(list(self._cluster.hosts.values()))
        if (operation := reset_of(host)) is not None:
            self._submit(host, operation, lambda _is_done: None)

    def _move(self, seconds: int) -> None:
        for host in self._cluster.hosts.values():
            host.wall_offset_us += seconds * US_PER_S
            if host.process is not None:
                host.process.clock.wall_offset_us = host.wall_offset_us
        self._world.note("nemesis", "all clocks jump", f"{seconds} s")
