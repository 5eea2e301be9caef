"""Several Raft groups in one simulated world. Each node has the product's gateway, relay and upkeep."""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from random import Random
from typing import Any
from unittest.mock import patch

from prometheus_client import CollectorRegistry

from falconq_cluster.server.assembly import page_rules
from falconq_cluster.server.broker.api.response import EVENT_STREAM
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.relay import pulls
from falconq_cluster.server.gateway.server import Gateway
from falconq_cluster.server.machine.commands.directory import Member
from falconq_cluster.server.machine.events import DirectoryChanged
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.service import Shards, ShardSettings
from falconq_cluster.server.shards.tokens import ShardTokens
from falconq_cluster.server.shards.transport.pool import RelayLimits
from falconq_cluster.server.sqs.native import NativeQueues
from falconq_cluster.server.telemetry import Metrics
from tests.sim.faults.backups import Backups
from tests.sim.models.invariants import Committed, Invariants
from tests.sim.profiles import Profile
from tests.sim.shards.serving import Serving
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.loop import AsyncWorld
from tests.sim.world.nodes import RunningNode, build_node, controlled_library
from tests.sim.world.time import US_PER_S, Process, ProcessClock, Violation
from tests.unit.server.gateway.node_status import SetStatus

ADMIN = "admin-token"
NO_RESPONSE = 0
"""The status of a request whose connection ended after it was written."""
NO_CONNECTION = 1
RUN_S_MAX = 600


@dataclass(frozen=True, slots=True)
class Reply:
    status: int
    body: Any = None
    shard: str = ""
    group: str = ""
    """The cluster id of that shard."""
    is_abandoned: bool = False
    """Whether the client has disconnected before the response ended."""

    @property
    def is_done(self) -> bool:
        return 200 <= self.status < 300

    @property
    def is_unknown(self) -> bool:
        return self.status in (NO_RESPONSE, 504)


class Group(SimCluster):
    """The hosts of one shard, watched by the invariants of a single cluster."""

    def __init__(self, groups: Groups, name: str, profile: Profile) -> None:
        self.groups = groups
        super().__init__(groups.world, profile, groups.build)
        self.name = name
        self.invariants = Invariants(self.world, Committed(), lambda: [set(self.hosts)])
        self.on_start = self.invariants.started
        self.on_end = lambda _host: self.world.at(0, groups.world.bury)

    def _make_host(self, name: str) -> Host:
        self.groups.register(name, self)
        return super()._make_host(name)

    def leader(self) -> Host | None:
        leading = [host for host in self.live_hosts() if node_of(host).leads]
        return max(leading, key=lambda host: node_of(host).term, default=None)

    def follower(self) -> Host:
        return next(host for host in reversed(self.live_hosts()) if host is not self.leader())

    def state(self) -> State:
        """Returns the state of the member that has applied most."""
        return state_of(max(self.live_hosts(), key=lambda host: node_of(host).applied_index))

    def isolate(self, host: Host, *, only_incoming: bool = False) -> None:
        """Blocks the host's Raft traffic. Its clients and other shards still reach it."""
        for other in self.hosts.keys() - {host.name}:
            self.network.block(other, host.name)
            if not only_incoming:
                self.network.block(host.name, other)

    def rejoin(self, host: Host) -> None:
        for other in sorted(self.hosts.keys() - {host.name}):
            self.network.unblock(other, host.name)
            self.network.unblock(host.name, other)


def node_of(host: Host) -> RunningNode:
    assert isinstance(host.node, RunningNode)
    return host.node


def state_of(host: Host) -> State:
    return node_of(host).node.machine.state


@cache
def _defaults() -> Settings:
    return Settings()


class Groups:
    """The shards of one run, and the process in which its clients and operator live."""

    def __init__(self, world: AsyncWorld, profile: Profile, **limits: int) -> None:
        """`profile` is that of the groups that `start` makes, apart from their members."""
        self.world = world
        self.groups: dict[str, Group] = {}
        self._profile = profile
        self._limits = {name: getattr(_defaults(), name) for name in GatewayLimits.__dataclass_fields__} | limits
        self._group_of: dict[str, Group] = {}
        self._ports: dict[str, int] = {}
        """The HTTP port of each host. Its shard address has the next one."""
        self._numbers = count(1)
        self.serving: dict[str, Serving] = {}
        """The parts of each host's latest process."""
        self.declared_again: set[str] = set()
        """The tokens that a client has withdrawn and then declared again. It does so at most once for each token."""
        self.key_secret = ""
        self.on_serving: Callable[[Serving], None] = lambda _node: None
        self.patience_s: Callable[[], float | None] = lambda: None
        """Returns how long a client waits for its response, unless its request says so. None means for ever."""
        self.outside = Process(self.world, "people", ProcessClock(self.world, rate=1.0, wall_offset_us=0))

    def __getitem__(self, name: str) -> Group:
        return self.groups[name]

    def run(self, story: Coroutine[Any, Any, None]) -> None:
        """Plays a story to its end. Raises: Violation."""
        world = self.world
        task = world.loop_of(self.outside).create_task(story)
        try:
            with controlled_library(world), controlled_gateway(world):
                world.run(RUN_S_MAX * US_PER_S, stop=lambda: task.done() or bool(world.errors))
                if world.errors or not task.done():
                    raise Violation("; ".join(world.errors) or "the story does not end")
                task.result()
        finally:
            world.close()

    def start(
        self,
        name: str,
        members: int,
        *,
        backup: Backups | None = None,
        keeps_addresses: bool = False,
    ) -> Group:
        """Starts a group, with an empty disk or a backup. An earlier one is stopped."""
        earlier = self.groups.get(name)
        self.stop(name)
        prefix = f"g{next(self._numbers)}n"
        group = self.add(name, replace(self._profile, nodes=tuple(f"{prefix}{number}" for number in range(members))))
        if keeps_addresses and earlier is not None:
            self._ports |= {new: self._ports[old] for new, old in zip(group.hosts, earlier.hosts, strict=True)}
        if backup is not None:
            backup.for_cluster(group).restore_all()
            group.invariants.committed = Committed(backup.index, backup.term)
        group.start_all()
        return group

    def add(self, name: str, profile: Profile) -> Group:
        """Adds a group whose nodes are not started yet."""
        group = self.groups[name] = Group(self, name, profile)
        self.world.on_crash = lambda process: self._group_of[process.name]._process_crashed(process)
        self.world.on_error = self._failed
        self.world.after_event = self._after_event
        return group

    def register(self, host: str, group: Group) -> None:
        self._group_of[host], self._ports[host] = group, 2 * len(self._ports) + 2

    def stop(self, name: str) -> None:
        if (group := self.groups.pop(name, None)) is not None:
            self.halt(group)

    def halt(self, group: Group) -> None:
        for host in group.hosts.values():
            host.is_held_down = True
            group.crash(host, restart=False)

    def revive(self, group: Group) -> None:
        """Starts a halted group with its data, and with the addresses that shard 0 has now."""
        for host in group.hosts.values():
            host.is_held_down = False
        group.start_all()

    def _failed(self, process: Process, error: BaseException) -> None:
        if process is self.outside:
            raise error
        self._group_of[process.name]._process_failed(process, error)

    def _after_event(self, process: Process) -> None:
        group = self._group_of.get(process.name)
        if group is not None and (host := group.host_of(process)).process is process and host.node is not None:
            group.invariants.check(host, node_of(host))

    def build(self, group: SimCluster, host: Host, process: Process) -> RunningNode:
        assert isinstance(group, Group)
        running, loop, port = build_node(group, host, process), self.world.loop_of(process), self._ports[host.name]
        engine, metrics = running.node.engine, Metrics(CollectorRegistry())
        service = Broker(engine, loop)
        local = LocalShard(engine, loop, name=group.name, member=Member(host.name, f"h:{port + 1}", f"h:{port}"))
        directory = [f"h:{self._ports[name] + 1}" for name in self[FIRST_SHARD].hosts]
        settings = ShardSettings(directory=directory, relay=RelayLimits(requests_max=self._limits["requests_max"] // 2))
        shards = Shards(local, service, settings, metrics)
        gateway = Gateway(
            service=service,
            node=SetStatus(host.name),
            clock=process.clock,
            metrics=metrics,
            limits=GatewayLimits(**self._limits),
            pages=page_rules(_defaults()),
            tokens=ShardTokens(engine, loop, local, shards.peers),
            shards=shards,
            sqs_queues=NativeQueues(QueueService(engine, loop)),
            admin_tokens=[ADMIN],
            key_secret=self.key_secret,
        )
        self.world.listeners[port] = loop, gateway._shared_server()
        self.world.listeners[port + 1] = loop, gateway.shard_connection
        engine.listen(_CopyWatch(self.world, host, self.declared_again).changed, frozenset((DirectoryChanged,)))
        self.serving[host.name] = Serving(host.name, loop, service, shards, gateway)
        self.on_serving(self.serving[host.name])
        loop.call_soon(shards.start)
        return running

    # What people do.

    async def connect(self, port: int) -> tuple[asyncio.StreamReader, asyncio.Transport]:
        """Raises: OSError."""
        reader = asyncio.StreamReader()
        socket, _ = await asyncio.get_running_loop().create_connection(lambda: _Reading(reader), "h", port)
        return reader, socket

    async def request(
        self, host: Host, method: str, path: str, body: object = None, lines: str = "", patience_s: float | None = None
    ) -> Reply:
        """Sends one request over a new connection, with these further header lines."""
        try:
            reader, socket = await self.connect(self._ports[host.name])
        except OSError:
            return Reply(NO_CONNECTION)
        data = b"" if body is None else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {ADMIN}\r\n{lines}"
        socket.write(f"{head}Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n".encode() + data)
        try:
            async with asyncio.timeout(patience_s or self.patience_s()):
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                headers = dict(line.split(": ", 1) for line in lines)
                data = await reader.readexactly(int(headers.get("Content-Length", 0)))
                if headers.get("Content-Type") == EVENT_STREAM:
                    await reader.read()
        except TimeoutError:
            return Reply(NO_RESPONSE, is_abandoned=True)
        except asyncio.IncompleteReadError:
            return Reply(NO_RESPONSE)
        finally:
            socket.close()
        named = headers.get("FalconQ-Shard", ""), headers.get("FalconQ-Cluster", "")
        reply = Reply(int(first.split()[1]), json.loads(data or b"null"), *named)
        if reply.status == 500:
            raise Violation(f"{host.name} had an internal error in {method} {path}")
        return reply

    async def until_ok(self, method: str, path: str, body: object = None, *, shard: str = FIRST_SHARD) -> Reply:
        """Retries a request through the shard's members until it succeeds."""
        for attempt in range(60):
            hosts = list(self[shard].hosts.values())
            reply = await self.request(hosts[attempt % len(hosts)], method, path, body)
            if reply.is_done:
                return reply
            await asyncio.sleep(0.25)
        raise Violation(f"not converged: {method} {path} gets {reply}")

    async def form(self, *members: int, is_open: bool = False) -> None:
        """Starts shards with these numbers of members, and adds them."""
        for number, size in enumerate(members):
            self.start(f"shard-{number}", size)
        await until(
            lambda: all(group.state().cluster.version >= OLDEST_SERVED_VERSION for group in self.groups.values())
        )
        for name in list(self.groups)[1:]:
            await self.until_ok("POST", "/v1/shards", {"name": name, "open": is_open})
        await asyncio.sleep(1.5)  # Every member reports its address.


@contextmanager
def controlled_gateway(world: AsyncWorld) -> Iterator[None]:
    """Takes the gateway's random choices and secrets from the seed, so that a run replays exactly."""
    random = Random(world.random.getrandbits(64))
    with patch.object(pulls, "random", random), patch.object(secrets, "token_bytes", random.randbytes):
        yield


class _Reading(asyncio.Protocol):
    def __init__(self, reader: asyncio.StreamReader) -> None:
        self.data_received = reader.feed_data
        self.connection_lost = lambda _error: reader.feed_eof()


class _CopyWatch:
    """Checks that no revoked token returns to a process.

    No story uses a name for two tokens. A withdrawn token may return once, after its client has declared it again.
    """

    def __init__(self, world: AsyncWorld, host: Host, declared_again: set[str]) -> None:
        self._world, self._host = world, host
        self._declared_again = declared_again
        self._returned: set[str] = set()
        self._valid: set[str] = set()
        self._revoked: set[str] = set()

    def changed(self, _events: object) -> None:
        valid = set(state_of(self._host).tokens)
        returned = valid & self._revoked
        may_return = self._declared_again - self._returned
        if forbidden := returned - may_return:
            self._world.errors.append(f"the revoked tokens {sorted(forbidden)} have returned to {self._host.name}")
        self._returned |= returned
        self._revoked -= returned
        self._revoked |= self._valid - valid
        self._valid = valid


async def until(condition: Callable[[], object], within_s: float = 30, *, step_s: float = 0.01) -> None:
    for _ in range(int(within_s / step_s)):
        if condition():
            return
        await asyncio.sleep(step_s)
    raise Violation(f"not converged: the condition in line {condition.__code__.co_firstlineno} never holds")


def begin(work: Awaitable[Any]) -> asyncio.Task[Any]:
    return asyncio.ensure_future(work)
