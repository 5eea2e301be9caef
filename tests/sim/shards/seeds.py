"""A random run: clients work through all nodes while an operator adds and splits shards, and faults strike."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from random import Random

from tests.sim.faults.nemesis import Nemesis
from tests.sim.faults.turnover import Turnover
from tests.sim.shards.groups import Group, Groups, begin, until
from tests.sim.shards.ledger import Ledger
from tests.sim.shards.loop import Socket
from tests.sim.stories.player import QUIET
from tests.sim.world.cluster import Host
from tests.sim.world.time import Violation

FAULTS = ("crash", "leader_crash", "power_loss", "pause", "leader_isolated", "one_way", "handover")
CHAOS_S = 20
FAMILIES = 12
PULL_MAX = 3


def run_seed(seed: int) -> Seed:
    """Raises: Violation."""
    random = Random(seed)
    faults = {fault: random.randrange(8000, 40_000) for fault in FAULTS if random.random() < 0.6}
    run = Seed(Groups(seed, replace(QUIET, faults=faults, flush_entries=100, journal_keep_entries=50)), random)
    run.groups.run(run.play())
    return run


class Seed:
    def __init__(self, groups: Groups, random: Random) -> None:
        self.groups = groups
        self.ledger = Ledger(groups)
        self.split_count = 0
        self._random = random
        self._nemeses: list[tuple[Group, Nemesis]] = []
        self._numbers = count()
        self._consumers: list[str] = []
        self._is_over = False

    async def play(self) -> None:
        groups, random = self.groups, self._random
        await groups.form(3)
        self._afflict(groups["shard-0"])
        self._afflict(groups.start("shard-1", random.choice((1, 3))))
        groups.world.passes = self._passes
        actions = (self._publish, self._publish, self._read, self._pull, self._use_token, self._move)
        people = [
            begin(self._repeat(action, pause_s))
            for action, pause_s in zip(actions, (0.2, 0.2, 0.6, 2, 3, 1), strict=True)
        ]
        people.append(begin(self._operate()))
        await asyncio.sleep(CHAOS_S)
        self._is_over = True
        for group, nemesis in self._nemeses:
            if group in groups.groups.values():
                nemesis.heal()
        await asyncio.gather(*people)
        await until(self._has_settled, 60)
        await self.ledger.check()
        for consumer in self._consumers:
            self.ledger.check_leases(consumer, PULL_MAX)

    def _afflict(self, group: Group) -> None:
        nemesis = Nemesis(group, group.leader, lambda _host: True, Turnover(group, lambda *_: None))
        self._nemeses.append((group, nemesis))
        if not self._is_over:
            nemesis.start()

    def _passes(self, _socket: Socket, data: bytes) -> int | None:
        is_cut = not self._is_over and self._random.random() < 0.01
        return self._random.randrange(len(data) + 1) if is_cut else None

    def _has_settled(self) -> bool:
        """Whether every copy equals the directory, nothing moves, and no topic is in two shards."""
        states = [group.state() for group in self.groups.groups.values()]
        first, topics = states[0], [name for state in states for name in state.topics]
        is_copied = all(
            (each.directory.entries, each.tokens) == (first.directory.entries, first.tokens) for each in states
        )
        return is_copied and not first.directory.moving and len(topics) == len(set(topics))

    def _host(self) -> Host:
        return self._random.choice([host for group in self.groups.groups.values() for host in group.hosts.values()])

    def _family(self) -> str:
        """Returns one of the families, of which more appear as time passes."""
        known = 3 + self.groups.world.now_us // 2_000_000
        return f"f{self._random.randrange(min(known, FAMILIES))}"

    async def _repeat(self, action: Callable[[], Awaitable[object]], pause_s: float) -> None:
        begun = []
        while not self._is_over:
            begun.append(begin(action()))
            await asyncio.sleep(self._random.expovariate(1 / pause_s))
        await asyncio.gather(*begun)

    async def _publish(self) -> None:
        topic = self._family() + self._random.choice(("", ".more"))
        await asyncio.gather(*(self.ledger.publish(self._host(), topic) for _ in range(self._random.choice((1, 1, 3)))))

    async def _read(self) -> None:
        if topics := self.ledger.acknowledged_topics():
            await self.ledger.read(self._host(), self._random.choice(topics))
            await self.ledger.list_topics(self._host())

    async def _pull(self) -> None:
        self._consumers.append(consumer := f"c{next(self._numbers)}")
        topics = self._random.choice((["f*"], [self._family() for _ in range(3)]))
        body = {"topics": topics, "consumer": consumer, "max": PULL_MAX, "waitMs": 500, "leaseMs": 3_600_000}
        await self.groups.request(self._host(), "POST", "/v1/pull", body)

    async def _use_token(self) -> None:
        name = f"t{next(self._numbers)}"
        await self.groups.request(self._host(), "POST", "/v1/tokens", {"name": name, "roles": ["metrics"]})
        await self.groups.request(self._host(), "DELETE", f"/v1/tokens/{name}")

    async def _move(self) -> None:
        """Moves a family without messages, while its first message may be on its way."""
        family = f"m{next(self._numbers)}"
        await self.groups.request(self._host(), "PUT", f"/v1/topics/{family}", {})
        body = {"shard": self._random.choice(list(self.groups.groups))}
        moving = begin(self.groups.request(self._host(), "PUT", f"/v1/families/{family}", body))
        await asyncio.sleep(self._random.random() * 0.03)
        await asyncio.gather(moving, self.ledger.publish(self._host(), family))

    async def _operate(self) -> None:
        groups, random = self.groups, self._random
        await asyncio.sleep(random.random() * 3)
        await groups.insist("POST", "/v1/shards", {"name": "shard-1", "open": True})
        while not self._is_over and len(groups.groups) < 4:
            await asyncio.sleep(1 + random.random() * 3)
            await self._split(f"shard-{len(groups.groups)}")

    async def _split(self, name: str) -> None:
        """The backup is of any member of the source, which may not have the fence yet."""
        groups, random, family = self.groups, self._random, self._family()
        found = await groups.request(self._host(), "GET", f"/v1/families/{family}")
        if not found.is_done or found.body["shard"] not in groups.groups:
            return
        source = groups[found.body["shard"]]
        body = {"from": source.name, "families": [family]}
        begun = await groups.request(self._host(), "POST", f"/v1/shards/{name}/split", body)
        hosts = [host for host in source.live_hosts() if host.node.is_serving]
        if begun.is_done and hosts and random.random() < 0.8:
            self._afflict(groups.start(name, 1, backup_of=random.choice(hosts)))
            await groups.request(self._host(), "POST", f"/v1/shards/{name}/accept")
        await self._abort_unless_accepted(name)

    async def _abort_unless_accepted(self, name: str) -> None:
        for _ in range(100):
            hosts = list(self.groups["shard-0"].hosts.values())
            reply = await self.groups.request(self._random.choice(hosts), "DELETE", f"/v1/shards/{name}")
            if reply.status == 412:
                self.split_count += 1
                return
            if reply.status in (200, 404):
                self.groups.stop(name)
                return
            await asyncio.sleep(0.5)
        raise Violation(f"not converged: {name} is neither accepted nor removed")
