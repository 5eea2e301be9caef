"""HTTP clients that work through all nodes of all shards, while an operator changes shards and homes.

The run's own cluster is shard 0, with all its other clients and faults. Their topics stay there, behind the same fence
and in the same log as the relayed requests. The added shards get those faults of the seed that suit a small group.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from random import Random

from msgspec import structs

from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.commands.directory import FIRST, NOWHERE, ChangeDirectory, Home
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import Workload, ignore
from tests.sim.faults.clocks import AllClocks
from tests.sim.faults.member_changes import MemberChanges
from tests.sim.faults.nemesis import Nemesis
from tests.sim.profiles import QUIET, Profile
from tests.sim.shards import unique_jobs
from tests.sim.shards.groups import Group, Groups, begin, until
from tests.sim.shards.ledger import Ledger
from tests.sim.world.cluster import Host
from tests.sim.world.loop import Socket

FAULTS = ("crash", "crash_inside", "leader_crash", "power_loss", "pause", "leader_isolated", "handover")
FALSE_CLOCKS = ("clock_skew", "clock_jump", "all_clocks_jump", "wrong_clock")
FAMILIES = 12
PULL_MAX = 3


def added_shard_profile(profile: Profile) -> Profile:
    """Returns the profile of the shards that are added to a cluster with this one."""
    faults = {name: max(mean_ms, 8000) for name, mean_ms in profile.faults.items() if name in FAULTS}
    return replace(QUIET, faults=faults, flush_entries=100, journal_keep_entries=50)


class ShardClients(Workload):
    """Its clients are coroutines. `done_count` is the number of messages that added shards have acknowledged."""

    def __init__(self, cluster: Group, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self.groups: Groups = cluster.groups
        self.ledger = Ledger(self.groups)
        self._nemeses: list[tuple[Group, Nemesis]] = []
        self._numbers = count()
        self._consumers: list[str] = []
        self._is_healed = False

    def start(self) -> None:
        self._task = self.groups.world.loop_of(self.groups.outside).create_task(self._play())

    def heal(self) -> None:
        self._is_healed = True
        for group, nemesis in self._nemeses:
            if group in self.groups.groups.values():
                nemesis.heal()

    def is_finished(self) -> bool:
        if self._task.done():
            self._task.result()
        return self._task.done()

    def check(self, machine: Machine, reader: Reader) -> None:
        replies = self.ledger.replies.values()
        self.done_count = sum(reply.is_done and reply.shard not in ("", FIRST_SHARD) for reply in replies)

    async def _play(self) -> None:
        self._inject_faults(self.groups.start("shard-1", self._random.choice((1, 3))))
        self.groups.world.passes = self._passes
        pauses_s = {self._publish: 0.2, self._read: 0.8, self._pull: 2, self._use_token: 3, self._place: 1}
        pauses_s[self._move] = 1.5
        has_true_clocks = not any(map(self._cluster.profile.has, FALSE_CLOCKS))
        unique = unique_jobs.UniqueJobs(self.groups, self._random, self._host, has_true_clocks=has_true_clocks)
        repeated = (self._repeat(action, pause_s) for action, pause_s in pauses_s.items())
        await asyncio.gather(self._operate(), unique.play(lambda: self._is_over), *repeated)
        await until(self._has_settled, 60)
        await self.ledger.check()
        for consumer in self._consumers:
            self.ledger.check_leases(consumer, PULL_MAX)

    def _inject_faults(self, group: Group) -> None:
        operators = MemberChanges(group, lambda *_: None), AllClocks(group, lambda *_: None)
        nemesis = Nemesis(group, group.leader, lambda _host: True, *operators)
        self._nemeses.append((group, nemesis))
        if not self._is_healed:
            nemesis.start()

    def _passes(self, _socket: Socket, data: bytes) -> int | None:
        is_cut = not self._is_healed and self._random.random() < 0.01
        return self._random.randrange(len(data) + 1) if is_cut else None

    def _has_settled(self) -> bool:
        """Whether every copy equals the directory, nothing moves, and no topic is in two shards."""
        if not all(group.live_hosts() for group in self.groups.groups.values()):
            return False
        states = [group.state() for group in self.groups.groups.values()]
        first, topics = states[0], [name for state in states for name in state.topics]
        # Only shard 0 knows to which set a declared token belongs.
        tokens = {name: structs.replace(row, token_set="") for name, row in first.tokens.items()}
        is_copied = all(
            (each.directory.entries, each.tokens) == (first.directory.entries, tokens) for each in states[1:]
        )
        # Only shard 0 gets the next release, and a move from there rightly waits until its target has that too.
        is_ahead, directory = first.cluster.version > LATEST_VERSION, first.directory
        moves = [family for family in directory.moves if not (is_ahead and directory.home_of(family) == FIRST)]
        is_moving = any(directory.target_of(family) != NOWHERE for family in moves)
        is_moving |= any(
            each.arrivals or each.imports.staging or each.staged or each.directory.moving for each in states
        )
        return is_copied and not is_moving and len(topics) == len(set(topics))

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
        topics = self._random.choice((["f0*", "f1*", "f2*", "f3*", "f4*"], [self._family() for _ in range(3)]))
        body = {"topics": topics, "consumer": consumer, "max": PULL_MAX, "waitMs": 500, "leaseMs": 3_600_000}
        await self.groups.request(self._host(), "POST", "/v1/pull", body)

    async def _use_token(self) -> None:
        name = f"t{next(self._numbers)}"
        await self.groups.request(self._host(), "POST", "/v1/tokens", {"name": name, "roles": ["metrics"]})
        await self.groups.request(self._host(), "DELETE", f"/v1/tokens/{name}")

    async def _move(self) -> None:
        """Moves a family that is in use, and sometimes aborts that."""
        random, groups = self._random, self.groups.groups
        family, targets = self._family(), [FIRST_SHARD, *groups]
        if random.random() < 0.3:
            family = unique_jobs.FAMILY
            targets = [
                name for name, each in groups.items() if not (each.live_hosts() and family in each.state().topics)
            ]
        path = f"/v1/shards/{random.choice(targets or [FIRST_SHARD])}/moves"
        await self.groups.request(self._host(), "POST", path, {"families": [family], "force": True})
        if random.random() < 0.2:
            await self.groups.request(self._host(), "POST", f"{path}:abort", {"families": [family]})

    async def _place(self) -> None:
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
        await self._persist(lambda: self._succeeds("POST", "/v1/shards", {"name": "shard-1"}))
        await self._persist(self._pin_families)
        await self._persist(lambda: self._succeeds("PATCH", "/v1/shards/shard-1", {"open": True}))
        while not self._is_over and len(groups.groups) < 4:
            await asyncio.sleep(1 + random.random() * 3)
            await self._add(f"shard-{len(groups.groups)}")

    async def _persist(self, step: Callable[[], Awaitable[bool]]) -> None:
        """Repeats the step until it succeeds. The run fails if that takes too long after healing."""
        while not await step():  # noqa: ASYNC110  # This retries a request.
            await asyncio.sleep(0.25)

    async def _succeeds(self, method: str, path: str, body: object = None) -> bool:
        return (await self.groups.request(self._any_host(), method, path, body)).is_done

    async def _pin_families(self) -> bool:
        """Keeps the topics of the other workloads in shard 0, before any other shard is open to new ones."""
        if not self._cluster.live_hosts():
            return False
        directory = self._cluster.state().directory
        missing = tuple(Home(0, family, FIRST) for family in self._clients.families if directory.home(family) is None)
        if missing:
            self._clients.submit(self._any_host(), ChangeDirectory(0, missing), b"", 1000, ignore)
        return not missing

    async def _add(self, name: str) -> None:
        """Adds a shard of one member, which later moves fill."""
        self._inject_faults(self.groups.start(name, 1))
        await self._persist(lambda: self._succeeds("POST", "/v1/shards", {"name": name}))
