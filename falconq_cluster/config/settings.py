"""Declares the settings of a node, with their defaults and validation.

Every setting has a default that is safe on a laptop, and a row in docs/configuration.md. An invalid value is refused at
startup with a message that names the setting, the value and what to do.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, SecretStr, model_validator

from falconq_cluster.config.addresses import Address
from falconq_cluster.config.exposure import check_for_clients, check_for_nodes
from falconq_cluster.config.jwt import WebTokenSettings
from falconq_cluster.config.problems import doubts_of_size, unknown_variables
from falconq_cluster.config.secret import read_secrets
from falconq_cluster.config.sources import (
    ENVIRONMENT_PREFIX,
    AddressField,
    FromAllSources,
    HostsField,
    NameField,
    OriginsField,
    PeersField,
    RulesField,
    UrlField,
    load_from_all_sources,
)
from falconq_cluster.tls import TlsFiles

RETENTION_DEFAULT_MS = 1_209_600_000
"""This is two weeks, and must equal the default in machine/commands/capacity.py."""
KIB = 1024
MIB = 1024 * KIB


class Settings(FromAllSources):
    """All settings of one node."""

    # The node.
    config: Path | None = Field(None, description="TOML file with any of these settings as keys.")
    node_id: NameField = Field("n1", description="Name of this node, as in peers.")
    data_dir: Path = Field(
        Path("falconq-data"), description="Data directory, for this node only; it is created if missing."
    )
    http_address: AddressField = Field(Address("127.0.0.1", 8080), description="Address on which clients are served.")
    http_advertise: AddressField | None = Field(
        None, description="What /v1/cluster reports as the HTTP address, when http_address is a wildcard."
    )
    admin_address: AddressField | None = Field(
        None,
        description="Address for operators: what needs the roles manage, admin or metrics, and the dashboard, is then "
        "not served on http_address.",
    )
    http_cert_file: Path | None = Field(
        None, description="Certificate chain in PEM form: clients are served over TLS; read again when it changes."
    )
    http_key_file: Path | None = Field(None, description="Private key of http_cert_file, in PEM form.")
    http_hosts: HostsField = Field((), description="Further host names by which clients reach the node; *: any.")
    cors_origins: OriginsField = Field(
        (), description="Origins whose pages may use the node from browsers, such as https://app.example; *: all."
    )
    raft_address: AddressField | None = Field(
        None, description="Address on which other nodes connect; unset: this node's address in peers."
    )
    raft_cert_file: Path | None = Field(
        None, description="Certificate chain in PEM form that names this node: nodes then use TLS with each other."
    )
    raft_key_file: Path | None = Field(None, description="Private key of raft_cert_file, in PEM form.")
    raft_ca_file: Path | None = Field(
        None, description="Certificates in PEM form that sign those of all nodes; two while they are being changed."
    )
    peers: PeersField = Field(
        default_factory=dict,
        description="All members with their Raft addresses, including this node; empty: a single node.",
    )
    cluster_secret: SecretStr = Field(
        SecretStr(""), description="Shared secret by which nodes authenticate each other; never given as a flag."
    )
    cluster_secret_file: Path | None = Field(
        None, description="File with the secret, or with two while it is being changed; read at the start."
    )
    admin_token: SecretStr = Field(
        SecretStr(""), description="Token that allows everything; it turns access control on; never given as a flag."
    )
    admin_token_file: Path | None = Field(
        None, description="File with the admin token, or with two while it is being changed; read at the start."
    )
    jwt_issuer: str = Field("", description="Issuer (iss) whose JSON web tokens are accepted beside the cluster's own.")
    jwt_audience: str = Field("falconq", description="Audience (aud) that these tokens must name.")
    jwt_keys: str = Field("", description="Public keys of the issuer (JWKS): a file, or an https URL.")
    jwt_keys_ca_file: Path | None = Field(
        None, description="Certificates that vouch for the server of jwt_keys; unset: those of the system."
    )
    jwt_keys_token_file: Path | None = Field(
        None, description="File with the token that the server of jwt_keys wants, as Kubernetes does."
    )
    jwt_roles: RulesField = Field((), description="Who may do what: CLAIM=VALUE -> ROLES, with semicolons between.")
    insecure: bool = Field(
        default=False, description="Allow addresses beyond this machine without TLS or access control."
    )
    auto_create: bool = Field(default=True, description="Publishing to a missing topic creates it.")
    drain_ms: int = Field(5000, ge=0, description="Time that a stopping node has to finish its requests.")
    log_level: Literal["debug", "info", "warning", "error"] = Field(
        "info", description="Lowest level that is logged: debug, info, warning or error."
    )
    log_format: Literal["auto", "json", "console"] = Field(
        "auto", description="Format of log lines: json, console, or auto, which is console at a terminal and else json."
    )

    # Raft, journal and store.
    heartbeat_ms: int = Field(50, ge=10, description="Interval between a leader's heartbeats.")
    election_timeout_min_ms: int = Field(300, ge=50, description="Shortest silence of a leader before an election.")
    election_timeout_max_ms: int = Field(
        600, ge=51, description="Longest silence of a leader before an election; each wait is random between the two."
    )
    sync_stall_ms: int = Field(800, ge=100, description="A disk sync that takes longer makes a leader step down.")
    journal_segment_bytes: int = Field(16 * MIB, ge=64 * KIB, description="Size of one journal file.")
    journal_cache_bytes: int = Field(
        64 * MIB, ge=MIB, description="Size of the newest journal entries, which are kept in memory."
    )
    journal_keep_entries: int = Field(
        10_000, ge=1, description="Entries that stay in the journal after a flush, for followers that lag."
    )
    flush_entries: int = Field(50_000, ge=1, description="Applied entries after which the store is flushed.")
    journal_bytes_max: int = Field(
        256 * MIB, ge=MIB, description="Journal size above which the store is flushed and the journal cut."
    )
    store_compression: bool = Field(
        default=False,
        description="Compress the store's new tables: text takes less disk, and much more processor time.",
    )
    store_open_tables_max: int = Field(
        990, ge=64, le=990, description="Tables of the store, most of 2 MiB, that stay mapped into memory."
    )
    disk_low_bytes: int = Field(
        1024 * MIB,
        ge=0,
        description="Free disk space below which new messages are refused; at most a quarter of the disk.",
    )
    leader_fallback_ms: int = Field(
        1000, ge=200, description="A leader without answers from a majority for this time steps down."
    )
    snapshot_chunk_bytes: int = Field(
        256 * KIB, ge=4 * KIB, le=4 * MIB, description="Size of the part of a snapshot that one frame carries."
    )

    # Connections between nodes.
    frame_bytes_max: int = Field(
        24 * MIB, ge=20 * MIB, description="Largest frame between nodes; a larger one closes the connection."
    )
    outbound_bytes_max: int = Field(
        64 * MIB, ge=32 * MIB, description="Bytes that wait for one peer; a slower reader is disconnected."
    )
    handshake_timeout_ms: int = Field(3000, ge=100, description="Time for a connection between nodes to authenticate.")
    connect_timeout_ms: int = Field(
        1000, ge=50, description="Time for resolving a peer's name, and for connecting to it."
    )
    peer_idle_timeout_ms: int = Field(
        3000, ge=500, description="A connection between nodes that is silent for this time is closed."
    )

    # Broker.
    command_bytes_max: int = Field(MIB, ge=4 * KIB, le=4 * MIB, description="Bytes of operations in one log entry.")
    command_operations_max: int = Field(500, ge=1, le=1000, description="Operations in one log entry.")
    outstanding_commands_max: int = Field(8, ge=1, description="Commands of this node that are not applied yet.")
    outstanding_bytes_max: int = Field(16 * MIB, ge=4 * MIB, le=32 * MIB, description="Bytes of those commands.")
    waiting_operations_max: int = Field(20_000, ge=1, description="Operations that wait to be sent; then 429.")
    waiting_bytes_max: int = Field(64 * MIB, ge=MIB, description="Bytes of the operations that wait; then 429.")
    pull_bytes_max: int = Field(4 * MIB, ge=64 * KIB, description="Message bytes in one answer of consume or peek.")
    merge_count_max: int = Field(256, ge=1, le=10_000, description="Messages that share one record batch.")
    merge_bytes_max: int = Field(
        64 * KIB, ge=KIB, le=MIB, description="Bytes of the messages that share one record batch."
    )
    polls_max: int = Field(10_000, ge=1, description="Consumes and pulls that wait for messages; then 429.")
    polls_per_topic_max: int = Field(0, ge=0, description="The same for one topic; then 429. 0: no limit.")
    index_waits_max: int = Field(10_000, ge=1, description="Requests that wait for an index; then 429.")
    fresh_wait_ms: int = Field(
        1000, ge=0, description="Time that an empty answer waits for the leader to confirm that it is current."
    )
    expiry_allowance_ms: int = Field(
        250, ge=0, description="Time that an operation stays valid after its client's deadline, because clocks differ."
    )
    resend_ms: int = Field(1000, ge=50, description="Commands without progress for this time are sent again.")
    open_retry_ms: int = Field(
        500, ge=50, description="A node's session that is not open after this time is proposed again."
    )
    trim_interval_ms: int = Field(
        20,
        ge=1,
        description="Shortest time between two commands that erase up to 500 keys of removed messages each, or end "
        "what has expired.",
    )
    stream_heartbeat_ms: int = Field(
        10_000, ge=100, le=60_000, description="Longest silence of an event stream; then a comment is sent."
    )
    no_leader_wait_ms: int = Field(
        5000, ge=0, description="Time that a write or a linearizable read waits for a leader; then 503."
    )

    # Capacity.
    retention_default_ms: int = Field(
        RETENTION_DEFAULT_MS,
        ge=0,
        le=316_224_000_000,
        description="Default `retention` of new topics: the time for which messages are kept; 0: for ever.",
    )
    topics_max: int = Field(
        100_000, ge=1, le=100_000, description="Topics, including deleted ones that are not erased yet; then 429."
    )
    partitions_per_topic_max: int = Field(256, ge=1, le=256, description="Partitions of one topic; then 400.")
    consumers_per_topic_max: int = Field(10_000, ge=1, le=10_000, description="Consumers of one topic; then 429.")
    delayed_per_topic_max: int = Field(
        100_000, ge=1, le=10_000_000, description="Delayed messages of one topic; then 429."
    )
    delayed_max: int = Field(1_000_000, ge=1, le=10_000_000, description="The same of all topics; then 429.")
    dedupe_per_topic_max: int = Field(
        8_000_000, ge=1, le=1_000_000_000, description="Remembered keys and producers of one topic; then 429."
    )
    dedupe_max: int = Field(
        16_000_000, ge=1, le=1_000_000_000, description="The same of all topics, about 2 GB of disk; then 429."
    )
    held_per_consumer_max: int = Field(
        50_000, ge=1, le=50_000, description="Messages in flight of one consumer; then 429 for new ones."
    )
    held_max: int = Field(
        300_000, ge=1, le=3_000_000, description="The same of all consumers, about 150 MB of memory; then 429."
    )
    attempts_per_consumer_max: int = Field(
        30_000, ge=1, le=300_000, description="Remembered attempts of one consumer; then 429 for new ones."
    )
    attempts_max: int = Field(
        100_000, ge=1, le=1_000_000, description="The same of all consumers, about 50 MB of memory; then 429."
    )

    # Gateway.
    body_bytes_max: int = Field(MIB, ge=KIB, le=3 * MIB, description="Bytes of a request body; then 413.")
    batch_bytes_max: int = Field(
        4 * MIB, ge=KIB, le=16 * MIB, description="Bytes of the body of a batch of messages; then 413."
    )
    json_depth_max: int = Field(64, ge=8, le=200, description="Levels of nesting in a JSON body; then 400.")
    request_line_bytes_max: int = Field(8190, ge=1024, description="Bytes of a request line; then 400.")
    header_bytes_max: int = Field(8190, ge=1024, description="Bytes of one request header; then 400.")
    request_timeout_ms: int = Field(10_000, ge=100, description="Time for a request, without its waitMs; then 504.")
    long_poll_ms_max: int = Field(20_000, ge=0, le=60_000, description="Largest waitMs of a consume.")
    connections_max: int = Field(
        10_000, ge=1, description="Open client connections; beyond them only probes are answered, others get 503."
    )
    requests_max: int = Field(10_000, ge=1, description="Requests in progress; then 429. Probes are always answered.")
    publishes_max: int = Field(
        0, ge=0, description="Publishes in progress, counted once for each KiB; then 429. 0: no limit."
    )
    heavy_requests_max: int = Field(
        8,
        ge=1,
        le=1000,
        description="Batches and large reads that one iteration of the event loop works on; others wait.",
    )
    unread_bytes_max: int = Field(
        256 * MIB, ge=MIB, description="Bytes of answers that clients have not read; then 429 for large reads."
    )
    keepalive_ms: int = Field(75_000, ge=0, description="Time after which an idle client connection is closed.")
    token_publishes_per_second: int = Field(0, ge=0, description="Default quota of tokens; 0: none.")
    token_bytes_per_second: int = Field(0, ge=0, description="Default quota of tokens; 0: none.")
    token_requests_max: int = Field(0, ge=0, description="Default quota of tokens: `requests`; 0: none.")
    token_connections_max: int = Field(0, ge=0, description="Open connections of one token; then 429. 0: no limit.")
    token_stored_bytes_max: int = Field(0, ge=0, description="Default quota of tokens: `storedBytes`; 0: none.")
    token_remembered_keys_max: int = Field(0, ge=0, description="Default quota of tokens: `rememberedKeys`; 0: none.")
    token_in_flight_max: int = Field(0, ge=0, description="Default quota of tokens: `inFlight`; 0: none.")
    token_polls_max: int = Field(0, ge=0, description="Waiting polls of one token; then 429. 0: no limit.")

    # Metrics, logs and traces.
    metrics_topics_max: int = Field(
        500, ge=0, le=100_000, description="Topics with metrics of their own; the others are added up."
    )
    metrics_consumers_max: int = Field(500, ge=0, le=100_000, description="The same for consumers.")
    history_series_max: int = Field(
        1000, ge=0, le=100_000, description="Busy topics and consumers that have their own 15 minutes of rates."
    )
    watchers_max: int = Field(64, ge=0, description="Open streams of the overview and of cluster events on a node.")
    slow_request_ms: int = Field(
        1000, ge=0, description="Requests that take longer are logged with where the time went; 0: none."
    )
    refusal_lines_max: int = Field(10, ge=0, description="Refusals of access logged in a second; 0: every one.")
    traces_url: UrlField = Field(
        "",
        description="Where spans are sent (OTLP over HTTP), such as http://collector:4318/v1/traces; unset: nowhere.",
    )
    traces_ratio: float = Field(
        0.01, ge=0, le=1, description="Share of requests that are traced, of those that name no trace themselves."
    )
    traces_per_second_max: int = Field(2, ge=1, description="Of that share, a node traces at most this many a second.")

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
        if self.is_cluster and self.http_address == self.raft_bind:
            raise ValueError(f"http_address and raft_address are both {self.http_address}: give each a port of its own")
        if self.admin_address is not None and self.admin_address in (self.http_address, self.raft_bind):
            raise ValueError(
                f"admin_address is {self.admin_address}, which is also the HTTP or Raft address: choose another port"
            )
        self._check_files()
        self._check_exposure()
        _ = self.secrets, self.admin_tokens, self.web_tokens  # Reading them validates them.
        return self

    def doubts(self) -> list[str]:
        """Returns warnings about settings that work but are probably mistakes."""
        # FALCONQ_URL and the like are for commands, which may run beside the node.
        known = {*type(self).model_fields, "url", "context", "token", "token_file", "ca_file"}
        return unknown_variables(os.environ, ENVIRONMENT_PREFIX, known) + doubts_of_size(len(self.peers))

    @cached_property
    def secrets(self) -> tuple[str, ...]:
        """The secret that the node sends, followed by the second one that it accepts during a rotation."""
        return read_secrets("cluster_secret", self.cluster_secret.get_secret_value(), self.cluster_secret_file)

    @cached_property
    def admin_tokens(self) -> tuple[str, ...]:
        """The admin token, followed by the second one that is accepted during a rotation."""
        return read_secrets("admin_token", self.admin_token.get_secret_value(), self.admin_token_file)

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

    def _check_exposure(self) -> None:
        if not self.insecure:
            has_tls, has_tokens = self.http_tls is not None, bool(self.admin_tokens or self.jwt_issuer)
            check_for_clients("http_address", self.http_address, has_tls=has_tls, has_tokens=has_tokens)
            check_for_clients("admin_address", self.admin_address, has_tls=has_tls, has_tokens=has_tokens)
        if self.is_cluster and self.raft_tls is None:
            check_for_nodes(self.raft_bind, is_trusted=self.insecure, has_secret=bool(self.secrets))

    @property
    def is_cluster(self) -> bool:
        """Whether the node listens for other members. The only member does so if its Raft port is protected."""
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
