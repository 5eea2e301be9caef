"""Assembles the components that a node needs in a cluster with shards."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from ssl import SSLContext

from falconq_cluster.common.errors import FalconQError, StopProcess
from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.pacing import paced
from falconq_cluster.server.machine.commands.directory import MoveState
from falconq_cluster.server.shards.admin.accept import ShardAcceptor
from falconq_cluster.server.shards.admin.admin import Admin
from falconq_cluster.server.shards.admin.adopt import Adoption
from falconq_cluster.server.shards.follower import Follower
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.coordinator import Coordinator
from falconq_cluster.server.shards.moves.handover import Handover
from falconq_cluster.server.shards.moves.source import Exports
from falconq_cluster.server.shards.moves.target import Importer
from falconq_cluster.server.shards.moves.unused import UnusedFamilies
from falconq_cluster.server.shards.placement import Placer
from falconq_cluster.server.shards.replacement import ReplacementWatcher
from falconq_cluster.server.shards.rpc_server import RpcServer
from falconq_cluster.server.shards.transport import calls
from falconq_cluster.server.shards.transport.calls import Call
from falconq_cluster.server.shards.transport.health import Health
from falconq_cluster.server.shards.transport.hop import Placement
from falconq_cluster.server.shards.transport.links import Dialler
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.pool import RelayLimits
from falconq_cluster.server.shards.transport.wire import hop_line
from falconq_cluster.server.shards.upkeep import Upkeep
from falconq_cluster.server.shards.wait_reports import WaitReports
from falconq_cluster.server.storage.store import StoreClosedError
from falconq_cluster.server.telemetry import Metrics
from falconq_cluster.server.tls import BUFFER_BYTES, Tls


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardSettings:
    """These settings are described under the same names in docs/reference/configuration.md."""

    directory: Sequence[str] = ()
    secrets: Sequence[bytes] = (b"",)
    tls: Tls | None = None
    connect_timeout_ms: int = 1000
    handshake_timeout_ms: int = 3000
    relay: RelayLimits = field(default_factory=RelayLimits)


class Shards:
    """The parts that talk to other shards, and their background tasks."""

    def __init__(self, local: LocalShard, service: Broker, settings: ShardSettings, metrics: Metrics) -> None:
        self.local = local
        self.settings = settings
        self._metrics = metrics
        tls = settings.tls
        self.server_tls: Callable[[], SSLContext] | None = None if tls is None else tls.server
        dialler = Dialler(
            secret=settings.secrets[0],
            tls=None if tls is None else tls.client,
            timeout_ms=settings.connect_timeout_ms,
            decrypted=memoryview(bytearray(0 if tls is None else BUFFER_BYTES)),
            responses=service.responses,
        )
        self.work = service.work
        self.peers = peers = Peers(local, dialler, limits=settings.relay, serve=self.serve)
        self._follower = Follower(local, peers, settings.directory)
        self.server = server = RpcServer(local, service, self._follower)
        self.health = Health(local, peers)
        self.placer = Placer(local, peers, self.health)
        local.use_homes(self.placer)
        handover, importer = Handover(local, peers), Importer(local, peers)
        self.admin = Admin(local, peers, server.candidates)
        self.acceptor = ShardAcceptor(local, peers, self.admin, self.health, handover)
        self.adoption = Adoption(local, peers, handover, server)
        self.moves = Coordinator(local, peers)
        self.unused = UnusedFamilies(local, peers, self.moves, handover)
        self._wait_reports = WaitReports(local, peers, service.room_waits)
        service.room_waits.report = self._wait_reports.send
        server.handlers |= {
            calls.GetMoves: importer.moves,
            calls.GetRows: Exports(local).rows,
            calls.Fence: self.moves.fence,
            calls.EndMove: self.moves.end,
            calls.FailMove: self.moves.fail,
            calls.Join: self.unused.join,
            calls.ReportWaits: self._wait_reports.receive,
        }
        upkeep = Upkeep(local, peers, self.health, server, handover)
        self._loops = [upkeep.run, ReplacementWatcher(local, peers, server, self._follower).watch, importer.run]
        self._loops += [] if local.is_first else [self._follower.follow]
        self._naming_lines = ""
        self._tasks: list[asyncio.Task[None]] = []
        metrics.before_scrape(self._update_metrics)

    def start(self) -> None:
        self.local.refresh()
        self._tasks = [asyncio.create_task(loop()) for loop in self._loops]
        for task in self._tasks:
            task.add_done_callback(_ended)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._wait_reports.close()
        self.health.close()
        self.peers.close()

    def naming_lines(self) -> str:
        """Returns the header lines by which a client knows which shard it has reached."""
        if not self._naming_lines and (cluster_id := self.local.state.cluster.cluster_id):
            self._naming_lines = f"FalconQ-Shard: {self.local.name}\r\nFalconQ-Cluster: {cluster_id}\r\n"
        return self._naming_lines

    def hop_line(self, placement: Placement) -> str:
        return hop_line(self.local.position, self.local.moved_position, placement)

    async def serve(self, call: Call, wait: Wait | None = None) -> object:
        """Serves a call of another shard or of this one. Raises: FalconQError."""
        try:
            return await paced(self.work, type(call).__name__, self.server.serve(call, wait))
        except StoreClosedError:
            text = f"this member of {self.local.name} has replaced its store, or is stopping; retry"
            raise FalconQError("not_ready", text) from None

    def _update_metrics(self) -> None:
        metrics, directory = self._metrics, self.local.directory
        metrics.directory_position.set(directory.position)
        metrics.directory_shards.set(max(1, len(self.peers.serving())))
        metrics.directory_copy_age.set(self._follower.copy_age_ms() / 1000)
        metrics.fenced_families.set(len(directory.moving))
        counts = Counter(
            "retrying" if m.reason else "running" for m in directory.moves.values() if m.state is MoveState.RUNNING
        )
        counts["failed"] = sum(m.state in (MoveState.FAILED, MoveState.UNDONE) for m in directory.moves.values())
        metrics.moves.clear()
        for state in ("running", "retrying", "failed"):
            metrics.moves.add(state, value=counts[state])
        metrics.relayed.clear()
        for (home, outcome), count in sorted(self.peers.counts().items()):
            metrics.relayed.add(home, outcome, value=count)


def _ended(task: asyncio.Task[None]) -> None:
    """Stops the process if a background task has ended without being cancelled.

    For example, a node that no longer copies the directory would go on accepting revoked tokens.
    """
    if not task.cancelled():
        raise StopProcess(f"the upkeep of the shard failed: {task.exception()!r}")
