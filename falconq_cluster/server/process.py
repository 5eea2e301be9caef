"""The node process: it takes settings, runs a node, and returns an exit code.

The data directory is locked, so only one process can use it. On SIGTERM or SIGINT the node transfers leadership,
finishes its clients' requests, flushes, and exits with 0. A fatal error ends the process at once, with 70 for a bug or
divergence and 74 for a disk failure. A start that can't work ends with 78 and an explanation. A node that
finds its store damaged restarts itself in order to repair it.
"""

import asyncio
import errno
import faulthandler
import os
import random
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import structlog
import uvloop
from prometheus_client import CollectorRegistry

from falconq_cluster import __version__
from falconq_cluster.common.addresses import Address
from falconq_cluster.common.errors import (
    EXIT_CONFIGURATION,
    EXIT_DISK,
    ConfigurationError,
    CorruptionError,
    FalconQError,
    StopProcess,
)
from falconq_cluster.server.assembly import (
    advertised_admin,
    capacity_from,
    fitted_to_disk,
    open_shards,
    open_tls,
    open_tracing,
    open_web_tokens,
    page_rules,
    store_opener,
    topic_defaults_from,
)
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.config.platform import NOT_FOR_PRODUCTION
from falconq_cluster.server.config.problems import why_not_listening
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.gateway.http.endpoints import Endpoint
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.relay.lists import queue_names
from falconq_cluster.server.gateway.server import Gateway
from falconq_cluster.server.node.disk.damage import RepairLimits, RestartProcess
from falconq_cluster.server.node.disk.data_check import CheckLimits
from falconq_cluster.server.node.disk.disk_space import space_of
from falconq_cluster.server.node.disk.legacy import MakeTransport, convert_at_start
from falconq_cluster.server.node.disk.merge_watch import MergeWatch
from falconq_cluster.server.node.disk.nested_directories import check_start
from falconq_cluster.server.node.disk.token_requirement import TokenRequirement
from falconq_cluster.server.node.monitoring.activity import SAMPLED_EVENTS, Sampler
from falconq_cluster.server.node.monitoring.gossip import Bulletins
from falconq_cluster.server.node.monitoring.history import History
from falconq_cluster.server.node.monitoring.member_report import Vitals
from falconq_cluster.server.node.monitoring.metrics import NodeMetrics
from falconq_cluster.server.node.monitoring.timings import Timings
from falconq_cluster.server.node.monitoring.topic_metrics import TopicMetrics
from falconq_cluster.server.node.monitoring.workers import Workers
from falconq_cluster.server.node.node import Node, NodeParts, NodeSettings
from falconq_cluster.server.node.quorum import reasons_to_stay
from falconq_cluster.server.node.readiness import ReadinessLog
from falconq_cluster.server.node.resources.garbage import GarbageCollection, time_collections
from falconq_cluster.server.node.resources.leaks import LeakCollector, ThisProcess
from falconq_cluster.server.node.resources.open_files import OpenFiles, raise_limit
from falconq_cluster.server.node.resources.sockets import close_network_sockets
from falconq_cluster.server.node.status import NodeReport
from falconq_cluster.server.raft.disk_worker import ThreadDiskWorker
from falconq_cluster.server.raft.frames import Hello
from falconq_cluster.server.raft.ports import PeerEvents
from falconq_cluster.server.raft.repair.notes import DamageNotes
from falconq_cluster.server.raft.snapshots.legacy import is_legacy
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.raft.transport.connection import TransportLimits
from falconq_cluster.server.raft.transport.transport import PeerTransport
from falconq_cluster.server.shards.tokens import ShardTokens
from falconq_cluster.server.sqs.native import NativeQueues
from falconq_cluster.server.storage.disk_errors import stop_for
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.lock import DirectoryLock
from falconq_cluster.server.telemetry import Metrics, configure_logging
from falconq_cluster.server.tls import Tls, TlsFiles

log = structlog.get_logger(__name__)

SWITCH_INTERVAL_S = 0.0005
"""How often Python switches threads. By default, the thread that syncs the journal would wait 5 ms for the GIL."""
TRANSFER_TIMEOUT_S = 2.0
LAST_TICK_MS = 500
CLOSE_TIMEOUT_S = 5.0
TRACES_TIMEOUT_S = 1.0


def run(settings: Settings) -> int:
    """Runs a node until it is signalled to stop; returns the exit code of the process."""
    configure_logging(level=settings.log_level, log_format=settings.log_format, node=settings.node_id)
    # A failed read of a memory-mapped LevelDB file is a SIGBUS, which Python code can't handle. faulthandler at least
    # reports it on stderr.
    faulthandler.enable(all_threads=False)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    if NOT_FOR_PRODUCTION:
        log.warning("system_for_development", reason=NOT_FOR_PRODUCTION)
    for doubt in settings.doubts():
        log.warning("setting_doubtful", reason=doubt)
    try:
        topic_defaults_from(settings)  # Invalid defaults must stop the node before it touches its data.
        if nesting := check_start(settings.data_dir):
            log.warning("setting_doubtful", reason=nesting)
        _make_data_dir(settings)
        with DirectoryLock(settings.data_dir, wait_ms=settings.lock_wait_ms):
            uvloop.run(_Process(settings, raise_limit()).run())
    except (ConfigurationError, CorruptionError) as error:
        log.error("start_refused", reason=str(error))
        return EXIT_CONFIGURATION
    except OSError as error:
        log.error("start_failed", reason=stop_for("the node can't start", error).reason)
        return EXIT_DISK
    return 0


def _make_data_dir(settings: Settings) -> None:
    """Raises: ConfigurationError if the path can't be this user's directory, or OSError if the disk fails."""
    try:
        RealFileSystem().make_directory(str(settings.data_dir))
        if not os.access(settings.data_dir, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    except (FileExistsError, NotADirectoryError) as error:
        text = f"data_dir is {settings.data_dir}, which is a file; name a directory that only this node uses"
        raise ConfigurationError(text) from error
    except PermissionError as error:
        text = f"data_dir is {settings.data_dir}, which this user can't write to; name another one, or change its owner"
        raise ConfigurationError(text) from error


class _Process:
    """Creates, starts and stops the parts of a node."""

    def __init__(self, settings: Settings, open_files: OpenFiles) -> None:
        self._settings = settings
        self._connections_max = open_files.connections(
            settings.connections_max, relays=settings.shard_address is not None
        )
        self._links_max = open_files.links(self._connections_max)
        log.info("files_counted", was=open_files.was, limit=open_files.limit, connections_max=self._connections_max)
        peers = settings.peers if settings.is_cluster else {}
        self._raft_addresses = {name: str(address) for name, address in peers.items()}
        self._is_serving = False
        self._stop_wanted = asyncio.Event()

    async def run(self) -> None:
        """Starts the node, serves until a signal arrives, and stops the node."""
        settings = self._settings
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(_loop_failed)
        stop = self._stop_wanted
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop.set)
        self._clock = LoopClock(loop)
        self._metrics = Metrics(CollectorRegistry(), shard=settings.shard)
        self._disk = ThreadDiskWorker(loop, name="falconq-sync", observe=self._metrics.journal_sync_latency.observe)
        self._background = ThreadDiskWorker(loop, name="falconq-flush")
        self._merge_checks = ThreadDiskWorker(loop, name="falconq-merges")
        self._transport: PeerTransport | None = None
        self._history = History(settings.node_id, self._clock, log.info, self._last_entry)
        await self._convert_legacy_data()
        self._node = Node(self._node_settings(), self._node_parts())
        self._token_requirement = TokenRequirement(
            settings,
            RealFileSystem(),
            self._clock,
            has_stored_tokens=lambda: bool(self._node.machine.state.tokens),
            peer_with_tokens=self._peer_with_tokens,
        )
        self._token_requirement.check_start(is_repairing=self._node.raft.is_repairing)
        self._node.engine.upkeep.noticed = self._history.applied
        self._service = Broker(self._node.engine, loop)
        vitals = Vitals(self._node, self._metrics, self._clock, advertised_admin(settings), settings.host_name)
        node, workers = (
            self._node,
            Workers(self._service.take_pulling, self._service.workers, self._service.room_waits, self._clock),
        )
        timings = Timings(
            lambda: node.machine, node.raft, self._service.workers, self._metrics, settings.metrics_consumers_max
        )
        node.engine.measure_entry = timings.applied
        self._sampler = Sampler(
            lambda: node.machine,
            node.raft,
            workers,
            timings,
            self._clock,
            settings.history_series_max,
            settings.long_job_ms,
        )
        node.engine.holders = lambda: self._sampler.holders
        node.engine.listen(self._sampler.applied, SAMPLED_EVENTS)
        limits = {"topics_max": settings.metrics_topics_max, "consumers_max": settings.metrics_consumers_max}
        NodeMetrics(node, self._service, self._metrics, TopicMetrics(node, self._sampler, self._metrics, **limits))
        self._bulletins = Bulletins(
            self._history,
            self._node.driver.core.mailbox,
            send=self._node.raft.send,
            report=vitals.report,
            workers=workers,
            clock=self._clock,
            requires_tokens=lambda: self._token_requirement.is_noted,
        )
        self._bulletins.on_check_wanted = node.data_check.request
        self._shards = open_shards(
            settings,
            node,
            self._service,
            self._metrics,
            links_max=self._links_max,
            bulletins=self._bulletins,
            log=self._history.log,
        )
        self._shards.local.requires_tokens = self._bulletins.requires_tokens
        node.why_unavailable = self._shards.local.why_unavailable
        report = NodeReport(self._node, self._raft_addresses, self._history, self._bulletins, self._sampler)
        self._tracing = open_tracing(settings, self._clock)
        self._gateway = self._new_gateway(report)
        if settings.sqs_address is not None or settings.shard_address is not None:
            self._gateway.use_endpoint(self._new_sqs_endpoint())
        GarbageCollection(loop).start()
        self._is_serving = True
        if self._transport is not None:
            await self._transport.start()
        self._node.start()
        self._shards.start()
        others = {}
        if settings.shard_address is not None:
            await listening("shard_address", settings.shard_address, self._gateway.start_for_shards)
        if settings.admin_address is not None:
            address = await listening("admin_address", settings.admin_address, self._gateway.start_for_operators)
            others["admin"] = str(address)
        if settings.sqs_address is not None:
            others["sqs"] = str(await listening("sqs_address", settings.sqs_address, self._gateway.start_endpoint))
        address = await listening("http_address", settings.http_address, self._gateway.start)
        access = "tokens" if self._gateway.access.is_on else "anyone"
        url = f"{'http' if settings.http_tls is None else 'https'}://{address}"
        self._history.log(
            "node_started", version=__version__, http=url, data_dir=str(settings.data_dir), access=access, **others
        )
        await self._watch_until(stop, report)
        await self._stop()

    def _new_tokens(self) -> ShardTokens:
        return ShardTokens(self._node.engine, asyncio.get_running_loop(), self._shards.local, self._shards.peers)

    def _new_gateway(self, report: NodeReport) -> Gateway:
        settings, monotonic_ms = self._settings, self._clock.monotonic_ms
        gateway = Gateway(
            service=self._service,
            node=report,
            clock=self._clock,
            metrics=self._metrics,
            limits=self._gateway_limits(),
            pages=page_rules(settings),
            tokens=self._new_tokens(),
            admin_tokens=settings.admin_tokens,
            key_secret=next(iter(settings.sqs_secrets), ""),
            web_tokens=open_web_tokens(settings.web_tokens, self._clock),
            tls=None if settings.http_tls is None else self._open_tls("http", settings.http_tls, monotonic_ms).server,
            tracing=self._tracing,
            shards=self._shards,
            sqs_queues=NativeQueues(QueueService(self._node.engine, asyncio.get_running_loop())),
        )
        gateway.access.refusals.limit(settings.refusal_lines_max, self._clock)
        gateway.access.who_requires_tokens = self._token_requirement.source
        return gateway

    def _peer_with_tokens(self) -> str | None:
        """Returns another member, or the first shard, if it has said that it requires tokens."""
        for member in self._bulletins.members_with_tokens:
            if member in self._node.raft.members:
                return member
        return FIRST_SHARD if self._shards.local.first_shard_requires_tokens else None

    def _new_sqs_endpoint(self) -> Endpoint:
        from falconq_cluster.server.sqs.endpoint import SqsEndpoint, SqsSettings  # noqa: PLC0415 (most nodes have none)

        settings, engine, loop = self._settings, self._node.engine, asyncio.get_running_loop()
        return SqsEndpoint(
            SqsSettings(
                url=settings.sqs_url,
                has_tls=settings.http_tls is not None,
                secrets=settings.sqs_secrets,
                body_bytes_max=settings.sqs_body_bytes_max,
                long_poll_ms_max=settings.long_poll_ms_max,
                heavy_requests_max=settings.heavy_requests_max,
            ),
            service=self._service,
            queues=QueueService(engine, loop),
            access=self._gateway.access,
            tokens=self._new_tokens(),
            all_shards=partial(queue_names, self._shards.local, self._shards.peers),
            clock=self._clock,
        )

    def _last_entry(self) -> tuple[int, int]:
        return self._node.machine.applied_index, self._node.machine.log_time_ms

    async def _watch_until(self, stop: asyncio.Event, report: NodeReport) -> None:
        """Runs the node's monitors until `stop` is set."""
        readiness = ReadinessLog(report.ready, self._clock, self._history.log)
        time_collections(self._clock, self._metrics)
        self._node.raft.stalls.on_delay = self._metrics.loop_delay.add
        leaks = LeakCollector(
            ThisProcess(),
            self._node.raft,
            is_needed=lambda: bool(reasons_to_stay(self._node.raft, self._bulletins)),
            clock=self._clock,
            log=self._history.log,
            interval_ms=self._settings.full_gc_interval_ms,
        )
        disk_bytes = space_of(str(self._settings.data_dir)).size
        merges = MergeWatch(lambda: self._node.store, self._merge_checks, self._clock, log.warning, disk_bytes)
        merges.start()
        leaks.start()
        readiness.start()
        self._history.watch(self._node.raft)
        self._node.driver.core.on_change = self._history.look_soon
        self._token_requirement.start()
        self._bulletins.start()
        self._sampler.start()
        await stop.wait()
        merges.stop()
        leaks.stop()
        readiness.stop()
        self._token_requirement.stop()
        self._sampler.stop()
        self._history.stop()

    async def _stop(self) -> None:
        """Transfers leadership first, so that the others can take writes before this node's clients are sent away."""
        self._history.log("node_stopping")
        self._node.raft.is_draining = True
        self._bulletins.stop()
        await self._store_elapsed_time()
        await self._transfer_leadership()
        await self._gateway.drain(self._settings.drain_ms)
        self._shards.stop()
        self._gateway.access.refusals.end_second()
        closed: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        self._node.stop(lambda error: None if closed.done() else closed.set_result(error))
        if self._transport is not None:
            await self._transport.stop()
        await self._store_closed(closed)
        if self._tracing is not None:
            await asyncio.to_thread(self._tracing.stop, TRACES_TIMEOUT_S)
        self._disk.stop()
        self._background.stop()
        self._merge_checks.stop()
        log.info("node_stopped")

    async def _store_closed(self, closed: asyncio.Future[BaseException | None]) -> None:
        """Waits until the store has finished its pending work and is closed.

        A timeout is only logged, because the next start replays the missing changes from the journal.
        """
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                error = await closed
        except TimeoutError:
            log.warning("store_not_closed", waited_s=CLOSE_TIMEOUT_S)
            return
        if error is not None:
            _end_process(stop_for("the store could not be closed", error))

    async def _store_elapsed_time(self) -> None:
        """Lets an idle leader append a last entry, which stores the current log time, and waits until it is applied.

        If all nodes are stopping, the next start would otherwise take the idle time for part of the outage.
        """
        engine, ended = self._node.engine, asyncio.Event()
        if engine.upkeep.ticks.before_stop():
            deadline_ms = self._clock.monotonic_ms() + LAST_TICK_MS
            with suppress(FalconQError):  # The wait is refused under overload, but the stop must go on.
                engine.index_waits.wait(self._node.raft.applied_index + 1, deadline_ms, lambda _: ended.set())
                await ended.wait()

    async def _transfer_leadership(self) -> None:
        moved: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def done(value: bool) -> None:  # noqa: FBT001  # the callback's type
            if not moved.done():
                moved.set_result(value)

        self._node.raft.transfer_leadership(done)
        try:
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                is_moved = await moved
        except TimeoutError:
            is_moved = False
        if is_moved:
            log.info("leadership_moved", leader=self._node.raft.leader)

    async def _convert_legacy_data(self) -> None:
        node, open_store = self._node_settings(), store_opener(self._settings, self._store_failed)
        if DamageNotes(RealFileSystem(), node.data_dir).read() is None and is_legacy(
            RealFileSystem(), node.data_dir, open_store
        ):
            await convert_at_start(node, open_store, self._make_network())

    def _store_failed(self, error: CorruptionError | OSError) -> None:
        if self._is_serving:  # Damage found earlier is reported by the code that starts the node.
            self._node.store_failed(error)

    def _end(self, reason: StopProcess) -> None:
        if isinstance(reason, RestartProcess) and not self._stop_wanted.is_set():
            _restart_process(reason)
        _end_process(reason)

    def _node_settings(self) -> NodeSettings:
        settings = fitted_to_disk(self._settings)
        return NodeSettings(
            node_id=settings.node_id,
            members=tuple(sorted(settings.peers)) or (settings.node_id,),
            alone_wait_ms=settings.alone_wait_ms if len(settings.peers) == 1 and settings.is_cluster else 0,
            data_dir=str(settings.data_dir),
            times=RaftTimes(**_same_names(settings, RaftTimes)),
            broker=broker_limits(settings),
            check=CheckLimits(**_same_names(settings, CheckLimits)),
            repair=RepairLimits(**_same_names(settings, RepairLimits)),
            journal_segment_bytes=settings.journal_segment_bytes,
            journal_cache_bytes=settings.journal_cache_bytes,
            disk_low_bytes=settings.disk_low_bytes,
            http_address=str(settings.advertised_http),
            shard=settings.shard,
        )

    def _node_parts(self) -> NodeParts:
        return NodeParts(
            clock=self._clock,
            files=RealFileSystem(),
            disk=self._disk,
            background=self._background,
            open_store=store_opener(self._settings, self._store_failed),
            rng=random.SystemRandom(),
            make_network=self._make_network(),
            on_fatal=self._end,
            log=self._history.log,
            disk_space=partial(space_of, str(self._settings.data_dir)),
            disconnect=close_network_sockets,
        )

    def _open_tls(self, what: str, files: TlsFiles, now_ms: Callable[[], int]) -> Tls:
        """Loads the certificates, and reports their expiry in the metrics. Raises: ConfigurationError."""
        tls = open_tls(what, files, now_ms)
        self._metrics.before_scrape(lambda: self._metrics.certificate_expiry(what).set(tls.expiry_s()))
        return tls

    def _make_network(self) -> MakeTransport:
        settings = self._settings
        tls = None if settings.raft_tls is None else self._open_tls("raft", settings.raft_tls, self._clock.monotonic_ms)

        def make(
            events: Callable[[], PeerEvents], hello: Callable[[], Hello], check_hello: Callable[[Hello], str | None]
        ) -> PeerTransport:
            others = {name: address for name, address in self._raft_addresses.items() if name != settings.node_id}
            transport = PeerTransport(
                node_id=settings.node_id,
                bind_address=str(settings.raft_bind),
                peers=others,
                secrets=[secret.encode() for secret in settings.secrets] or [b""],
                hello=hello,
                check_hello=check_hello,
                events=events,
                tls=tls,
                limits=TransportLimits(
                    frame_bytes_max=settings.frame_bytes_max,
                    outbound_bytes_max=settings.outbound_bytes_max,
                    handshake_timeout_ms=settings.handshake_timeout_ms,
                    connect_timeout_ms=settings.connect_timeout_ms,
                    idle_timeout_ms=settings.peer_idle_timeout_ms,
                ),
            )
            if settings.is_cluster:
                self._transport = transport
            return transport

        return make

    def _gateway_limits(self) -> GatewayLimits:
        """The limit on open files may allow fewer connections than the setting does."""
        return GatewayLimits(**_same_names(self._settings, GatewayLimits) | {"connections_max": self._connections_max})


def broker_limits(settings: Settings) -> BrokerLimits:
    """Raises: ConfigurationError."""
    parsed: dict[str, Any] = {"capacity": capacity_from(settings), "topic_defaults": topic_defaults_from(settings)}
    return BrokerLimits(**_same_names(settings, BrokerLimits) | parsed)


def _same_names(settings: Settings, limits: type) -> dict[str, Any]:
    """Returns the settings that are named like a field of the class `limits`, as keyword arguments for it."""
    return {name: getattr(settings, name) for name in limits.__annotations__ if name in Settings.model_fields}


async def listening(setting: str, address: Address, start: Callable[[Address], Awaitable[Address]]) -> Address:
    """Starts to listen, and returns the bound address. Raises: ConfigurationError."""
    try:
        return await start(address)
    except OSError as error:
        raise ConfigurationError(why_not_listening(setting, address, error)) from error


def _loop_failed(_loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
    """Handles errors that no task or callback caught: StopProcess ends the process, others are logged."""
    error = context.get("exception")
    if isinstance(error, StopProcess):
        _end_process(error)
    log.error("loop_failed", reason=str(context.get("message")), error=repr(error))


def _restart_process(reason: RestartProcess) -> None:
    """Replaces the process with a new run of its command, so that no supervisor is needed. Returns if that fails."""
    log.error("process_restarting", reason=reason.reason)
    sys.stderr.flush()
    with suppress(OSError):
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 (our own program)  # nosec B606


def _end_process(reason: StopProcess) -> None:
    """Ends the process at once, without draining, flushing or responding."""
    log.error("process_ended", reason=reason.reason, exit_code=reason.exit_code)
    sys.stderr.flush()
    os._exit(reason.exit_code)
