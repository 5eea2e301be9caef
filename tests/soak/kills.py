"""The faults of a soak run.

Each shard has a loop of its own, so faults of different shards can overlap. Within a shard, the next fault waits until
all members are ready again. A shard's first fault kills its leader, and the run's next faults cover every other kind
once, so that even a short run has them all. In the last third of the run, one member of each shard is spared, which
shows how much memory a long-lived process needs.
"""

import asyncio
import random
import time

from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.soak.world import World

KILL_LEADER, KILL_FOLLOWER = "fault: kill -9 of a leader", "fault: kill -9 of a follower"
KILL_ALL, MOVE_LEADER = "fault: kill -9 of a whole shard", "fault: leader transfer"
TERMINATE, WIPE = "fault: SIGTERM", "fault: lost disk"
WEIGHTS = {KILL_ALL: 1, MOVE_LEADER: 2, WIPE: 1, TERMINATE: 2, KILL_FOLLOWER: 3, KILL_LEADER: 4}
NEED_THE_LEADER = (KILL_ALL, MOVE_LEADER, KILL_LEADER)
SPARED_FROM = 2 / 3
DOWN_SECONDS = (0.2, 3.0)
WHOLE_SECONDS = 120.0
PAUSE_SECONDS = 0.2
OK = 200


def kill_in(shard: str) -> str:
    return f"fault: kill -9 in {shard}"


class Faults:
    """Injects faults into shards until `seconds` after its creation."""

    def __init__(self, world: World, rng: random.Random, *, seconds: float, interval_seconds: float) -> None:
        self._world = world
        self._rng = rng
        self._begin = time.monotonic()
        self._seconds = seconds
        self._interval_seconds = interval_seconds
        self._unused = [kind for kind in WEIGHTS if kind != KILL_LEADER]

    async def run(self, name: str, shard: Cluster) -> None:
        """Injects faults into one shard, and returns with all its members ready."""
        spared: Node | None = None
        is_first = True
        while True:
            await asyncio.sleep(self._interval_seconds * self._rng.uniform(0.5, 1.5))
            await whole(shard)
            progress = (time.monotonic() - self._begin) / self._seconds
            if progress >= 1:
                return
            if spared is None and progress > SPARED_FROM and not is_first:
                spared = await shard.leader()
            leader = await shard.leader()
            kind = KILL_LEADER if is_first else self._choose(spared is not None, is_leader_spared=leader is spared)
            follower = self._rng.choice([node for node in shard.nodes.values() if node not in (leader, spared)])
            is_first = False
            await self._inject(kind, name, shard, leader if kind == KILL_LEADER else follower, spared)
            self._world.counts.update([kind] + [kill_in(name)] * ("kill -9" in kind))
            await whole(shard)

    def _choose(self, has_spared: bool, *, is_leader_spared: bool) -> str:
        excluded = NEED_THE_LEADER if is_leader_spared else (KILL_ALL,) if has_spared else ()
        kinds = [kind for kind in WEIGHTS if kind not in excluded]
        if unused := [kind for kind in self._unused if kind in kinds]:
            self._unused.remove(unused[0])
            return unused[0]
        return self._rng.choices(kinds, [WEIGHTS[kind] for kind in kinds])[0]

    async def _inject(self, kind: str, name: str, shard: Cluster, victim: Node, spared: Node | None) -> None:
        if kind == MOVE_LEADER:
            path, body = f"/v1/cluster/leader?shard={name}", {"to": victim.name}
            await self._world.retry("POST", path, "administrative request", json=body, headers=self._world.admin)
            return
        if kind == KILL_ALL:
            shard.kill_all()
        elif kind == TERMINATE:
            victim = self._rng.choice([node for node in shard.nodes.values() if node is not spared])
            if code := await asyncio.to_thread(victim.terminate):
                self._world.fail("a node exits with 0 after SIGTERM", f"{victim.data}: {code}\n{victim.log_tail()}")
        else:
            victim.kill()
            if kind == WIPE:
                victim.wipe()
        await asyncio.sleep(self._rng.uniform(*DOWN_SECONDS))
        shard.start(*(() if kind == KILL_ALL else (victim.name,)))


async def whole(cluster: Cluster) -> None:
    """Waits until all members are ready. Raises if one has exited by itself, or if the wait takes too long."""
    end = time.monotonic() + WHOLE_SECONDS
    while True:
        for node in cluster.nodes.values():
            if not node.is_running:
                raise RuntimeError(f"{node.data} exited with {node.wait()}:\n{node.log_tail()}")
        responses = {node.name: await cluster.http.ask(node, "/readyz") for node in cluster.nodes.values()}
        if all(response is not None and response.status == OK for response in responses.values()):
            return
        if time.monotonic() > end:
            bodies = {
                name: "no response" if response is None else response.body for name, response in responses.items()
            }
            tails = "\n".join(f"{node.name}:\n{node.log_tail()}" for node in cluster.nodes.values())
            raise TimeoutError(f"not all members are ready after {WHOLE_SECONDS:.0f} s: {bodies}\n{tails}")
        await asyncio.sleep(PAUSE_SECONDS)
