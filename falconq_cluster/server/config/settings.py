"""Declares the settings of a node, with their defaults and validation.

Every setting has a default that is safe on a laptop. An invalid value is refused at startup with a message that names
the setting, the value and what to do. `make reference` writes each group to a table of docs/reference/configuration.md.
"""

import os
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, SecretStr, model_validator

from falconq_cluster.common import environment
from falconq_cluster.common.addresses import Address
from falconq_cluster.server.config.exposure import check_for_clients, check_for_nodes
from falconq_cluster.server.config.jwt import WebTokenSettings
from falconq_cluster.server.config.problems import doubts_of_size, unknown_variables
from falconq_cluster.server.config.secret import read_secrets
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.config.sources import (
    AddressesField,
    AddressField,
    HostsField,
    NameField,
    OriginsField,
    PeersField,
    RulesField,
    TableField,
    UrlField,
    load_from_all_sources,
)
from falconq_cluster.server.config.tuning import KIB, MIB, Tuning
from falconq_cluster.server.defaults import RESERVE_PERCENT, RESERVE_PERCENT_MAX
from falconq_cluster.server.tls import TlsFiles


class Settings(Tuning):
    """All settings of one node."""

    # The node.
    config: Path | None = Field(None, description="TOML file with any of these settings as keys.")
    node_id: NameField = Field("n1", description="Name of this node, as listed in peers.")
    data_dir: Path = Field(
        Path("falconq-data"), description="Directory for this node's data. It is created if missing."
    )
    http_address: AddressField = Field(Address("127.0.0.1", 8080), description="Address that serves clients.")
    http_advertise: AddressField | None = Field(
        None, description="HTTP address to report in /v1/cluster when http_address is a wildcard."
    )
    admin_address: AddressField | None = Field(
        None,
        description="Separate address for the dashboard and for routes that need manage, admin or metrics. They then"
        " leave http_address.",
    )
    sqs_address: AddressField | None = Field(None, description="Address that serves Amazon SQS clients.")
    sqs_url: UrlField = Field("", description="Beginning of SQS queue URLs. Defaults to the Host of each request.")
    sqs_secret: SecretStr = Field(
        SecretStr(""),
        description="Secret from which tokens' key pairs derive. Defaults to the cluster secret, or the admin token.",
    )
    sqs_secret_file: Path | None = Field(
        None, description="File with the SQS secret, or two during a rotation. It is read at startup."
    )
    http_cert_file: Path | None = Field(
        None, description="PEM certificate chain for serving clients over TLS. It is reloaded when it changes."
    )
    http_key_file: Path | None = Field(None, description="PEM private key for http_cert_file.")
    http_hosts: HostsField = Field(
        (), description="Additional host names that clients use for this node, or * for any."
    )
    cors_origins: OriginsField = Field(
        (), description="Origins whose web pages may call the node, such as https://app.example, or * for any."
    )
    raft_address: AddressField | None = Field(
        None, description="Address that other nodes connect to. Defaults to this node's entry in peers."
    )
    raft_cert_file: Path | None = Field(
        None, description="PEM certificate chain that names this node. It turns on TLS between nodes."
    )
    raft_key_file: Path | None = Field(None, description="PEM private key for raft_cert_file.")
    raft_ca_file: Path | None = Field(
        None, description="PEM certificates of the authority that signs all nodes, or of two during a rotation."
    )
    peers: PeersField = Field(
        default_factory=dict,
        description="All members, including this node, as NAME=HOST:PORT with commas. Empty means a single node.",
    )
    cluster_secret: SecretStr = Field(
        SecretStr(""), description="Shared secret with which nodes authenticate each other."
    )
    cluster_secret_file: Path | None = Field(
        None, description="File with the cluster secret, or two during a rotation. It is read at startup."
    )
    admin_token: SecretStr = Field(
        SecretStr(""), description="Token that allows everything. Setting it turns on access control."
    )
    admin_token_file: Path | None = Field(
        None, description="File with the admin token, or two during a rotation. It is read at startup."
    )
    jwt_issuer: str = Field(
        "", description="Issuer (iss) whose JSON web tokens are accepted in addition to the cluster's own."
    )
    jwt_audience: str = Field("falconq", description="Audience (aud) that JSON web tokens must name.")
    jwt_keys: str = Field("", description="Public keys of the issuer (JWKS): a file, or an https URL.")
    jwt_keys_ca_file: Path | None = Field(
        None, description="CA certificates for the jwt_keys URL. Defaults to the system's."
    )
    jwt_keys_token_file: Path | None = Field(
        None, description="File with a bearer token for the jwt_keys URL, as Kubernetes requires."
    )
    jwt_roles: RulesField = Field(
        (), description="Rules that grant roles, as CLAIM=VALUE -> ROLES, separated by semicolons."
    )
    allow_anonymous: bool = Field(
        default=False, description="Let a node without an admin token serve data whose cluster has required tokens."
    )
    insecure: bool = Field(default=False, description="Allow public addresses without TLS or access control.")
    auto_create: bool = Field(default=True, description="Create a missing topic for a publish, consumer or schedule.")
    topic_defaults: TableField = Field(
        "", description="Settings of new topics, as a TOML table, as JSON, or as words such as workQueue=true."
    )
    lock_wait_ms: int = Field(
        5000, ge=0, description="Time that a starting node waits for an earlier process to release data_dir."
    )
    drain_ms: int = Field(5000, ge=0, description="Time that a stopping node has to finish its requests.")
    log_level: Literal["debug", "info", "warning", "error"] = Field(
        "info", description="Lowest level that is logged: debug, info, warning or error."
    )
    log_format: Literal["auto", "json", "console"] = Field(
        "auto", description="Log format: json, console, or auto, which is console on a terminal and json otherwise."
    )

    # Raft, journal and store.
    heartbeat_ms: int = Field(50, ge=10, description="Interval between a leader's heartbeats.")
    election_timeout_min_ms: int = Field(300, ge=50, description="Shortest wait without a leader before an election.")
    election_timeout_max_ms: int = Field(
        600, ge=51, description="Longest wait without a leader before an election. Each wait is random."
    )
    sync_stall_ms: int = Field(
        800,
        ge=100,
        description="A node stops serving and leading once slow disk syncs have lasted this long in a row, while the "
        "other members are much faster.",
    )
    lag_ms_max: int = Field(
        2000,
        ge=100,
        description="A follower stops serving while it applies entries this much later than the other members.",
    )
    journal_bytes_max: int = Field(
        256 * MIB,
        ge=MIB,
        description="Journal size above which the store is flushed and the journal truncated; at most 1/16 of the "
        "disk.",
    )
    store_compression: bool = Field(
        default=False,
        description="Compress new store tables. This saves disk for text, but costs much more CPU time.",
    )
    store_open_tables_max: int = Field(
        990, ge=64, le=990, description="Store tables, mostly of 2 MiB, that stay mapped into memory."
    )
    store_check_interval_ms: int = Field(
        86_400_000, ge=0, description="Time between two background checks of the store and journal; 0 only on request."
    )
    store_check_bytes_per_s: int = Field(4 * MIB, ge=64 * 1024, description="Rate at which a check reads the store.")
    store_repair: bool = Field(
        default=True,
        description="Repair a damaged store from the other members, and a damaged journal from the store. "
        "It also lets a follower delete its outdated store if a snapshot does not fit beside it.",
    )
    store_repair_interval_ms: int = Field(
        86_400_000, ge=0, description="Damage within this time after a repair stops the node."
    )
    disk_low_bytes: int = Field(
        1024 * MIB,
        ge=0,
        description="Free disk space below which new work is refused; at most a quarter of a disk of 192 MiB or more. "
        "Accepted work may use half of it.",
    )

    # Shards.
    shard: NameField = Field(FIRST_SHARD, description="Name of the shard that this node is a member of.")
    shard_address: AddressField | None = Field(
        None, description="Address that other shards connect to. With shards, every node needs one."
    )
    shard_advertise: AddressField | None = Field(
        None, description="Address to report to other shards. For a wildcard it defaults to this node's host in peers."
    )
    host_name: str = Field(
        "",
        max_length=253,
        description="Machine that this node runs on, for `falconq shard balance`. Defaults to the host in its address.",
    )
    directory: AddressesField = Field(
        (), description="Shard addresses of the members of shard-0, with commas. Every other shard needs them."
    )
    relay_requests_max: int = Field(
        2500,
        ge=1,
        description="Requests in progress for one other shard, at most half of requests_max (429 beyond it).",
    )

    # Broker.
    command_bytes_max: int = Field(MIB, ge=4 * KIB, le=4 * MIB, description="Bytes of operations in one log entry.")
    waiting_operations_max: int = Field(20_000, ge=1, description="Operations that wait to be sent (429 beyond it).")
    waiting_bytes_max: int = Field(64 * MIB, ge=MIB, description="Bytes of the operations that wait (429 beyond it).")
    pull_bytes_max: int = Field(4 * MIB, ge=64 * KIB, description="Message bytes in one consume or peek response.")
    polls_max: int = Field(10_000, ge=1, description="Consumes and pulls that wait for messages (429 beyond it).")
    polls_per_topic_max: int = Field(
        0, ge=0, description="Waiting consumes and pulls per topic (429 beyond it). 0 means no limit."
    )
    job_waits_max: int = Field(
        5_000, ge=1, description="Lookups that wait for the end of a job (429 beyond it). Keep it below requests_max."
    )
    followers_max: int = Field(
        4_000, ge=1, description="Readers that follow topics' streams (429 beyond it). Keep it below requests_max."
    )
    keep_outcome_ms_max: int = Field(
        30 * 86_400_000, ge=0, le=366 * 86_400_000, description="Largest `keepOutcomeMs` of a publish. 0 allows none."
    )
    result_bytes_max: int = Field(
        64 * KIB, ge=0, le=MIB, description="Bytes of a job's result. A job with a larger one is acked without it."
    )
    progress_bytes_max: int = Field(
        KIB,
        ge=0,
        le=16 * KIB,
        description="Bytes of a job's progress. 0 allows none. The clients' workers report at most 1 KiB.",
    )
    job_steps_max: int = Field(2_000, ge=1, le=10_000, description="Steps of a job in one response.")
    flow_steps_max: int = Field(
        100_000,
        ge=1,
        le=1_000_000,
        description="Steps that a flow keeps. With a final job or a question, it gets 412 beyond them.",
    )
    schedules_max: int = Field(20_000, ge=0, description="Schedules in a shard (429 beyond it).")
    schedule_bytes_max: int = Field(64 * KIB, ge=KIB, le=MIB, description="Bytes of a schedule's message and headers.")
    schedule_late_ms_max: int = Field(
        60_000, ge=1000, description="A schedule's run that is later than this counts as missed."
    )
    schedule_hold_ms_max: int = Field(
        86_400_000,
        ge=0,
        description="How long a cron schedule may stay silent after the clock was set back, so that no run repeats.",
    )
    stream_heartbeat_ms: int = Field(
        10_000, ge=100, le=60_000, description="An event stream that is silent for this long gets a comment."
    )
    no_leader_wait_ms: int = Field(
        5000, ge=0, description="How long a write or linearizable read waits for a leader before 503."
    )

    # Capacity.
    reserve_percent: int = Field(
        RESERVE_PERCENT,
        ge=1,
        le=RESERVE_PERCENT_MAX,
        description="How far accepted work, such as a forward, may exceed a limit or a quota, in percent of it.",
    )
    topics_max: int = Field(
        100_000, ge=1, le=100_000, description="Topics, including deleted ones that are not erased yet (429 beyond it)."
    )
    partitions_per_topic_max: int = Field(256, ge=1, le=256, description="Partitions of one topic (400 beyond it).")
    consumers_per_topic_max: int = Field(10_000, ge=1, le=10_000, description="Consumers of one topic (429 beyond it).")
    delayed_per_topic_max: int = Field(
        10_000_000,
        ge=1,
        le=10_000_000,
        description="Delayed messages of one topic (429 beyond it). By default, one topic may use all of delayed_max.",
    )
    delayed_max: int = Field(
        1_000_000, ge=1, le=10_000_000, description="Delayed messages of all topics (429 beyond it)."
    )
    dedupe_per_topic_max: int = Field(
        8_000_000, ge=1, le=1_000_000_000, description="Remembered keys and producers of one topic (429 beyond it)."
    )
    dedupe_max: int = Field(
        16_000_000,
        ge=1,
        le=1_000_000_000,
        description="Remembered keys and producers of all topics, about 2 GB of disk (429 beyond it).",
    )
    held_per_consumer_max: int = Field(
        50_000, ge=1, le=50_000, description="Messages in flight of one consumer (429 beyond it)."
    )
    held_max: int = Field(
        300_000,
        ge=1,
        le=3_000_000,
        description="Messages in flight of all consumers, about 150 MB of memory (429 beyond it).",
    )
    attempts_per_consumer_max: int = Field(
        30_000, ge=1, le=300_000, description="Remembered attempts of one consumer (429 beyond it)."
    )
    attempts_max: int = Field(
        100_000,
        ge=1,
        le=1_000_000,
        description="Remembered attempts of all consumers, about 50 MB of memory (429 beyond it).",
    )

    # Gateway.
    body_bytes_max: int = Field(MIB, ge=KIB, le=3 * MIB, description="Bytes of a request body (413 beyond it).")
    batch_bytes_max: int = Field(
        4 * MIB, ge=KIB, le=16 * MIB, description="Bytes of the body of a batch or a forward (413 beyond it)."
    )
    json_depth_max: int = Field(64, ge=8, le=200, description="Levels of nesting in a JSON body (400 beyond it).")
    sqs_body_bytes_max: int = Field(
        8 * MIB, ge=KIB, le=16 * MIB, description="Bytes of an SQS request, in which a message is escaped."
    )
    request_line_bytes_max: int = Field(8190, ge=1024, description="Bytes of a request line (400 beyond it).")
    header_bytes_max: int = Field(8190, ge=1024, description="Bytes of one request header (400 beyond it).")
    request_timeout_ms: int = Field(
        10_000, ge=100, description="Time allowed for a request, not counting its waitMs, before 504."
    )
    long_poll_ms_max: int = Field(20_000, ge=0, le=60_000, description="Largest waitMs of a consume, pull or lookup.")
    connections_max: int = Field(
        10_000, ge=1, description="Open client connections. Further ones get 503, except for probes."
    )
    requests_max: int = Field(10_000, ge=1, description="Requests in progress, not counting probes (429 beyond it).")
    publishes_max: int = Field(
        0, ge=0, description="Publishes in progress, counted once for each KiB (429 beyond it). 0 means no limit."
    )
    publish_wait_ms_max: int = Field(
        1_000, ge=0, description="Time a publish may queue behind others (429 beyond it). 0 means no limit."
    )
    request_buffer_bytes_max: int = Field(
        64 * MIB, ge=MIB, description="Bytes of requests that arrive or are in progress, on all ports (429 beyond it)."
    )
    unread_bytes_max: int = Field(
        256 * MIB,
        ge=MIB,
        description="Bytes of responses that clients have not read yet. Beyond it, large reads get 429.",
    )
    keepalive_ms: int = Field(75_000, ge=0, description="Time after which an idle client connection is closed.")
    token_publishes_per_second: int = Field(
        0, ge=0, description="Default `publishesPerSecond` quota of tokens, or 0 for none."
    )
    token_bytes_per_second: int = Field(0, ge=0, description="Default `bytesPerSecond` quota of tokens, or 0 for none.")
    token_requests_max: int = Field(0, ge=0, description="Default `requests` quota of tokens, or 0 for none.")
    token_connections_max: int = Field(
        0, ge=0, description="Open connections of one token (429 beyond it). 0 means no limit."
    )
    token_stored_bytes_max: int = Field(0, ge=0, description="Default `storedBytes` quota of tokens, or 0 for none.")
    token_remembered_keys_max: int = Field(
        0, ge=0, description="Default `rememberedKeys` quota of tokens, or 0 for none."
    )
    token_in_flight_max: int = Field(0, ge=0, description="Default `inFlight` quota of tokens, or 0 for none.")
    token_polls_max: int = Field(
        0, ge=0, description="Waiting polls, lookups and followers of one token (429 beyond it). 0 means no limit."
    )
    token_schedules_max: int = Field(
        0, ge=0, description="Schedules of one token in a shard (429 beyond it). 0 means no limit."
    )

    # Metrics, logs and traces.
    metrics_topics_max: int = Field(
        500, ge=0, le=100_000, description="Topics with metrics of their own; the others are added up."
    )
    metrics_consumers_max: int = Field(
        500,
        ge=0,
        le=100_000,
        description="Consumers with metrics of their own; the others are added up. A fifth as many have histograms.",
    )
    workers_max: int = Field(
        10_000, ge=0, le=100_000, description="Named workers that a node remembers, one for each of their consumers."
    )
    long_job_ms: int = Field(
        300_000, ge=0, description="A job that runs this long, and far longer than usual, needs attention. 0 is never."
    )
    slow_request_ms: int = Field(
        1000, ge=0, description="Slower requests are logged with their timings. 0 turns this off."
    )
    refusal_lines_max: int = Field(10, ge=0, description="Refused accesses that are logged per second. 0 logs all.")
    traces_url: UrlField = Field(
        "",
        description="OTLP/HTTP endpoint for spans, such as http://collector:4318/v1/traces.",
    )
    traces_ratio: float = Field(
        0.01, ge=0, le=1, description="Share of requests without a trace context that are traced."
    )
    traces_per_second_max: int = Field(2, ge=1, description="Most traces that a node itself starts per second.")

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        if self.peers and self.node_id not in self.peers:
            raise ValueError(f"node_id is '{self.node_id}', but peers has only {', '.join(self.peers)}; add it there")
        if self.election_timeout_min_ms < 3 * self.heartbeat_ms:
            raise ValueError(
                f"election_timeout_min_ms is {self.election_timeout_min_ms}, less than three times heartbeat_ms "
                f"({self.heartbeat_ms}); one late heartbeat would start an election"
            )
        if self.election_timeout_max_ms <= self.election_timeout_min_ms:
            raise ValueError("election_timeout_max_ms must be larger than election_timeout_min_ms, or elections tie")
        raft_bind = self.raft_bind if self.is_cluster else None
        if self.http_address == raft_bind:
            raise ValueError(f"http_address and raft_address are both {self.http_address}: give each a port of its own")
        if _is_taken(self.admin_address, self.http_address, raft_bind):
            raise ValueError(
                f"admin_address is {self.admin_address}, which is also the HTTP or Raft address: choose another port"
            )
        if _is_taken(self.sqs_address, self.http_address, self.admin_address, raft_bind):
            raise ValueError(f"sqs_address is {self.sqs_address}, which is also another address of the node: change it")
        self._check_files()
        self._check_shard()
        self._check_exposure()
        _ = self.secrets, self.admin_tokens, self.sqs_secrets, self.web_tokens  # Reading them validates them.
        return self

    def doubts(self) -> list[str]:
        """Returns warnings about settings that work but are probably mistakes."""
        # FALCONQ_URL and the like are for commands, which may run beside the node.
        known = {*type(self).model_fields, "url", "context", "token", "token_file", "ca_file"}
        doubts = unknown_variables(os.environ, environment.PREFIX, known) + doubts_of_size(len(self.peers))
        if self.allow_anonymous and self.requires_tokens:
            doubts.append("allow_anonymous has no effect beside an admin token or jwt_issuer; remove it")
        if not self.data_dir.parts:
            doubts.append("data_dir is empty or '.', so the data goes into whichever directory the node is started in")
        return doubts

    @cached_property
    def secrets(self) -> tuple[str, ...]:
        """The secret that the node sends, followed by the second one that it accepts during a rotation."""
        return read_secrets("cluster_secret", self.cluster_secret.get_secret_value(), self.cluster_secret_file)

    @cached_property
    def admin_tokens(self) -> tuple[str, ...]:
        """The admin token, followed by the second one that is accepted during a rotation."""
        return read_secrets("admin_token", self.admin_token.get_secret_value(), self.admin_token_file)

    @cached_property
    def sqs_secrets(self) -> tuple[str, ...]:
        """The secret from which new SQS key pairs derive, followed by one that is still accepted during a rotation.

        It is empty if neither an SQS secret nor `sqs_address` is set.
        """
        own = read_secrets("sqs_secret", self.sqs_secret.get_secret_value(), self.sqs_secret_file)
        return own if own or self.sqs_address is None else self.secrets or self.admin_tokens

    @cached_property
    def web_tokens(self) -> WebTokenSettings | None:
        """The issuer whose JSON web tokens are accepted, if there is one."""
        if not (self.jwt_issuer or self.jwt_keys or self.jwt_roles):
            return None
        return WebTokenSettings(
            issuer=self.jwt_issuer,
            audience=self.jwt_audience,
            keys=self.jwt_keys,
            rules=self.jwt_roles,
            ca_file=self.jwt_keys_ca_file,
            token_file=self.jwt_keys_token_file,
        )

    @property
    def http_tls(self) -> TlsFiles | None:
        """The TLS files for client connections, or None without TLS."""
        if self.http_cert_file is None or self.http_key_file is None:
            return None
        return TlsFiles(self.http_cert_file, self.http_key_file)

    @property
    def raft_tls(self) -> TlsFiles | None:
        """The TLS files for connections between nodes, or None without TLS."""
        if self.raft_cert_file is None or self.raft_key_file is None or self.raft_ca_file is None:
            return None
        return TlsFiles(self.raft_cert_file, self.raft_key_file, self.raft_ca_file)

    def _check_files(self) -> None:
        if (self.http_cert_file is None) != (self.http_key_file is None):
            raise ValueError("http_cert_file and http_key_file belong together: set both, or none of them")
        if self.raft_tls is None and (self.raft_cert_file or self.raft_key_file or self.raft_ca_file):
            raise ValueError("raft_cert_file, raft_key_file and raft_ca_file belong together: set all, or none of them")

    def _check_shard(self) -> None:
        address = self.shard_address
        if self.shard != FIRST_SHARD and (address is None or not self.directory):
            raise ValueError(f"shard is '{self.shard}', which needs shard_address and directory")
        if address is None:
            return
        if address.port and address in (
            self.http_address,
            self.admin_address,
            self.sqs_address,
            self.is_cluster and self.raft_bind,
        ):
            raise ValueError(f"shard_address is {address}, which the node already uses: choose another port")
        advertised = self.advertised_shard
        if advertised is None or advertised.is_wildcard or not advertised.port:
            raise ValueError(f"shard_address is {address}, which others can't connect to: set shard_advertise")
        if self.raft_tls is None:
            check_for_nodes(address, is_trusted=self.insecure, has_secret=bool(self.secrets), setting="shard_address")

    @property
    def advertised_shard(self) -> Address | None:
        """The address at which other shards reach this node, if they can."""
        address = self.shard_address
        if address is None or self.shard_advertise is not None or not address.is_wildcard:
            return address and (self.shard_advertise or address)
        return Address(self.peers.get(self.node_id, self.advertised_http).host, address.port)

    @property
    def requires_tokens(self) -> bool:
        """Whether these settings turn access control on. A token that the cluster has stored does so too."""
        return bool(self.admin_tokens or self.jwt_issuer)

    def _check_exposure(self) -> None:
        if not self.insecure:
            has_tls, has_tokens = self.http_tls is not None, self.requires_tokens
            check_for_clients("http_address", self.http_address, has_tls=has_tls, has_tokens=has_tokens)
            check_for_clients("admin_address", self.admin_address, has_tls=has_tls, has_tokens=has_tokens)
            check_for_clients("sqs_address", self.sqs_address, has_tls=has_tls, has_tokens=has_tokens)
        if self.is_cluster and self.raft_tls is None:
            check_for_nodes(self.raft_bind, is_trusted=self.insecure, has_secret=bool(self.secrets))

    @property
    def is_cluster(self) -> bool:
        """Whether the node listens for other members.

        A sole member does so only if its Raft port is on loopback, has TLS, or has a cluster secret together with
        `insecure`.
        """
        if len(self.peers) == 1:
            return bool(self.raft_bind.is_loopback or self.raft_tls or (self.insecure and self.secrets))
        return bool(self.peers)

    @property
    def raft_bind(self) -> Address:
        """The address on which the node listens for other nodes."""
        return self.raft_address or self.peers.get(self.node_id, Address("127.0.0.1", 7000))

    @property
    def advertised_http(self) -> Address:
        """The HTTP address to report to others."""
        return self.http_advertise or self.http_address


def load_settings(flags: Mapping[str, object] | None = None) -> Settings:
    """Reads all settings; a flag that is None was not set. Raises ConfigurationError."""
    return load_from_all_sources(Settings, flags)


def _is_taken(address: Address | None, *others: Address | None) -> bool:
    """Whether the address equals one of the others. Port 0 never does, because the system chooses a free port."""
    return address is not None and address.port != 0 and address in others
