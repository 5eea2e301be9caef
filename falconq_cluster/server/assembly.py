"""Builds the optional parts of a node from its settings.

If a setting needs something that this machine lacks, the ConfigurationError names both.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

from falconq_cluster.common.addresses import Address
from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.topic_defaults import TopicDefaults
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.config.jwt import WebTokenSettings
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.gateway.http.access import WebTokenVerifier
from falconq_cluster.server.gateway.http.origins import PageRules
from falconq_cluster.server.gateway.parsing.topic_defaults import read_topic_defaults
from falconq_cluster.server.gateway.routes.operating.overview import REFRESH_MS
from falconq_cluster.server.gateway.telemetry.requests import RequestTracing
from falconq_cluster.server.machine.commands.capacity import Capacity, capacity_of
from falconq_cluster.server.machine.commands.directory import Member
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.node.disk.disk_space import BUFFER_SHARE, JOURNAL_SHARE, TABLE_SHARE, Space, space_of
from falconq_cluster.server.node.monitoring.gossip import Bulletins
from falconq_cluster.server.node.node import Node
from falconq_cluster.server.raft.ports import EventLog
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.service import Shards, ShardSettings
from falconq_cluster.server.shards.transport.pool import RelayLimits
from falconq_cluster.server.storage.leveldb import TABLE_BYTES, WRITE_BUFFER_BYTES, LevelStore
from falconq_cluster.server.telemetry import Metrics
from falconq_cluster.server.tls import Tls, TlsFiles

MISSED_HEARTBEATS = 3
"""An event stream that is relayed from another shard ends after this many heartbeat intervals of silence.

For the dashboard's streams, each refresh counts as a heartbeat.
"""


def open_tls(what: str, files: TlsFiles, now_ms: Callable[[], int]) -> Tls:
    """Loads the TLS files. `what` is the prefix of their settings, "http" or "raft". Raises: ConfigurationError."""
    try:
        return Tls(files, now_ms)
    except OSError as error:
        text = f"{what}_cert_file {files.cert_file} with {what}_key_file {files.key_file} can't be used: {error}"
        raise ConfigurationError(text) from error


def open_web_tokens(settings: WebTokenSettings | None, clock: Clock) -> WebTokenVerifier | None:
    """Creates the verifier of JSON Web Tokens, if an issuer is configured. Raises: ConfigurationError."""
    if settings is None:
        return None
    try:
        from falconq_cluster.server.auth.jwt import WebTokens  # noqa: PLC0415 (its library is optional)
    except ImportError as error:
        text = "jwt_issuer is set, and web tokens need the library PyJWT: pip install 'falconq-cluster[jwt]'"
        raise ConfigurationError(text) from error
    return WebTokens(settings, clock)


def open_tracing(settings: Settings, clock: Clock) -> RequestTracing | None:
    """Creates the request tracer, if `traces_url` is set. Raises: ConfigurationError."""
    if not settings.traces_url:
        return None
    try:
        from falconq_cluster.server.gateway.telemetry.exporter import exporter_to  # noqa: PLC0415 (optional, too)
        from falconq_cluster.server.gateway.telemetry.tracing import Tracing  # noqa: PLC0415 (optional, too)
    except ImportError as error:
        text = "traces_url is set, and traces need the library OpenTelemetry: pip install 'falconq-cluster[otel]'"
        raise ConfigurationError(text) from error
    return Tracing(
        exporter_to(settings.traces_url),
        ratio=settings.traces_ratio,
        per_second_max=settings.traces_per_second_max,
        node=settings.node_id,
        shard=settings.shard,
        has_tls=settings.http_tls is not None,
        clock=clock,
    )


def open_shards(
    settings: Settings,
    node: Node,
    service: Broker,
    metrics: Metrics,
    *,
    links_max: int,
    bulletins: Bulletins,
    log: EventLog,
) -> Shards:
    """Creates the object through which this node works with other shards. Raises: ConfigurationError."""
    member = Member(settings.node_id, str(settings.advertised_shard or ""), str(settings.advertised_http))

    def spare_bytes() -> int:
        others = (bulletins.report_of(name) for name in node.raft.members if node.raft.is_connected(name))
        disks = [report.disk for report in (bulletins.own_report(), *filter(None, others))]
        spaces = (Space(disk.free_bytes, disk.size_bytes) for disk in disks)
        return min(space.spare(settings.disk_low_bytes, settings.journal_bytes_max) for space in spaces)

    engine, loop = node.engine, asyncio.get_running_loop()
    local = LocalShard(
        engine,
        loop,
        name=settings.shard,
        member=member,
        spare_bytes=spare_bytes,
        check_indexes=lambda: node.store.check_indexes(),  # noqa: PLW0108 (a snapshot replaces the store)
        log_event=log,
    )
    files = settings.raft_tls
    own = ShardSettings(
        directory=[str(address) for address in settings.directory],
        secrets=[secret.encode() for secret in settings.secrets] or [b""],
        tls=None if files is None else open_tls("raft", files, engine.clock.monotonic_ms),
        connect_timeout_ms=settings.connect_timeout_ms,
        handshake_timeout_ms=settings.handshake_timeout_ms,
        relay=RelayLimits(
            requests_max=max(1, min(settings.relay_requests_max, settings.requests_max // 2)),
            waits_max=max(1, min(settings.requests_max, links_max) * 3 // 4),
            links_max=links_max,
            silence_ms=MISSED_HEARTBEATS * max(settings.stream_heartbeat_ms, REFRESH_MS),
            answer_ms=settings.election_timeout_max_ms,
        ),
    )
    return Shards(local, service, own, metrics)


def fitted_to_disk(settings: Settings) -> Settings:
    """Returns the settings with the lower limits that a small disk needs. Raises: OSError."""
    space = space_of(str(settings.data_dir))
    lowered = {
        "journal_bytes_max": space.share(JOURNAL_SHARE, settings.journal_bytes_max),
        "journal_segment_bytes": space.share(BUFFER_SHARE, settings.journal_segment_bytes),
        "outstanding_bytes_max": space.share(BUFFER_SHARE, settings.outstanding_bytes_max),
    }
    return settings.model_copy(update=lowered)


def store_opener(
    settings: Settings, on_trouble: Callable[[CorruptionError | OSError], None]
) -> Callable[[str], LevelStore]:
    """Returns a function that opens the store in a directory. Raises: OSError."""
    space = space_of(str(settings.data_dir))
    return partial(
        LevelStore.open,
        write_buffer_bytes=space.share(BUFFER_SHARE, WRITE_BUFFER_BYTES),
        table_bytes=space.share(TABLE_SHARE, TABLE_BYTES),
        is_compressed=settings.store_compression,
        open_tables_max=settings.store_open_tables_max,
        on_trouble=on_trouble,
    )


def advertised_admin(settings: Settings) -> str | None:
    """Returns the address at which operators reach the node, if `admin_address` is set."""
    address = settings.admin_address
    if address is None:
        return None
    return str(Address(settings.advertised_http.host, address.port) if address.is_wildcard else address)


def page_rules(settings: Settings) -> PageRules:
    """Returns the origins that may send requests, and the host names that the node accepts."""
    served = [each for each in (settings.http_address, settings.admin_address, settings.sqs_address) if each]
    addresses = (*served, settings.advertised_http, settings.raft_bind, *settings.peers.values())
    names = [settings.node_id, *settings.peers, *(address.host for address in addresses)]
    names += filter(None, [urlsplit(settings.sqs_url).hostname])
    return PageRules(
        own_hosts=frozenset(name.lower() for name in names),
        hosts=frozenset(settings.http_hosts),
        cors_origins=frozenset(settings.cors_origins),
    )


def topic_defaults_from(settings: Settings) -> TopicDefaults | None:
    """Raises: ConfigurationError."""
    return read_topic_defaults(
        settings.topic_defaults,
        partitions_max=settings.partitions_per_topic_max,
        keep_outcome_ms_max=settings.keep_outcome_ms_max,
    )


def capacity_from(settings: Settings) -> Capacity:
    """Returns the capacity limits from the settings. The node includes them in the commands that it proposes."""
    return capacity_of({name: getattr(settings, name) for name in Capacity.__struct_fields__}, MachineLimits())
