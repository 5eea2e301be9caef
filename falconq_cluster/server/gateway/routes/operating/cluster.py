"""Operator routes: probes, cluster status, change of leader, reset of the clock, check of the data, metrics and backup.

Status and probes respond at once from what the node knows, even if it is overloaded or has no leader. A change of
leader responds when it has happened or timed out.
"""

import asyncio
from collections.abc import AsyncGenerator, Generator
from contextlib import closing
from functools import partial
from typing import Annotated, Any

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.broker.reads.shared_reads import SharedReads
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    Scope,
    Text,
    describe,
)
from falconq_cluster.server.gateway.http.audit import NAME_CHARS_MAX, acts_on
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.cluster_shapes import DiskAnswer, ReportAnswer
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes, refuse_body
from falconq_cluster.server.telemetry import METRICS_CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE, Metrics

STATES = "`leader`, `follower`, `candidate`, `learner`, `forming`, `stopped`; for another member also `unreachable`."


class LiveAnswer(msgspec.Struct, frozen=True):
    """Whether the process works."""

    live: Annotated[bool, describe("Whether the process works; `false` requests a restart.")]


class ReadyAnswer(msgspec.Struct, frozen=True):
    """Whether the node accepts requests."""

    ready: Annotated[bool, describe("Whether the node accepts requests.")]
    reasons: Annotated[list[str], describe("Reasons why not, one sentence each.")]


class QuorumAnswer(msgspec.Struct, frozen=True):
    """Whether the cluster can continue without this node."""

    critical: Annotated[bool, describe("Whether writes would stop without this node.")]
    reasons: Annotated[list[str], describe("Reasons why, one sentence each.")]


class MemberAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A cluster member as seen by the responding node."""

    id: Annotated[str, describe("Node id.")]
    raft_address: Annotated[str | None, describe("Address for other members.")]
    http_address: Annotated[str | None, describe("Address for clients; null if unknown.")]
    state: Annotated[str | None, describe(STATES)]
    connected: Annotated[bool, describe("Whether the responding node is connected to it.")]
    match_index: Annotated[
        int | None, describe("Last log index known to match the leader's log; null unless the leader responds.")
    ]
    lag_ms: Annotated[int | None, describe("Replication lag in ms; null unless the leader responds.")]
    version: Annotated[str | None, describe("Its release; null while it is not connected.")] = None
    has_low_disk: Annotated[
        bool | None, describe("Whether it has no room for new messages; null while it is not connected.")
    ] = msgspec.field(name="diskLow", default=None)
    leaving: Annotated[bool, describe("Whether it is being removed.")] = False
    report: Annotated[ReportAnswer | None, describe("Its latest report; null if it has sent none.")] = None


class ClusterAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The cluster as seen by the responding node."""

    cluster_id: Annotated[str | None, describe("Permanent id of the cluster; null until it is formed.")] = (
        msgspec.field(name="clusterID")
    )
    node: Annotated[str, describe("Id of the responding node.")]
    state: Annotated[str, describe(STATES)]
    leader: Annotated[str | None, describe("Id of the leader; null if unknown.")]
    term: Annotated[int, describe("Raft term known to this node.")]
    commit_index: Annotated[int, describe("Highest log index that this node knows to be committed.")]
    applied_index: Annotated[int, describe("Last log index that this node has applied.")]
    nodes: Annotated[list[MemberAnswer], describe("All members, including this one.")]
    version: Annotated[str, describe("Release of the responding node's program.")]
    cluster_version: Annotated[
        int, describe("Data format version that all members support. Operations of a later one are refused.")
    ]
    awaited_upgrades: Annotated[
        list[str], describe("Members that need a newer release, or a connection, before the cluster's version rises.")
    ]
    started_at: Annotated[str, describe("When the responding node started.", format="date-time")]
    ready: Annotated[bool, describe("Whether the responding node accepts requests.")]
    reasons: Annotated[list[str], describe("Reasons why not, one sentence each.")]
    disk: Annotated[DiskAnswer, describe("File system of the node's data.")]
    log_time_ahead_ms: Annotated[
        int | None,
        describe("How far log time is ahead of a majority's clocks, in ms; 0 below 5 s, and null if that is unknown."),
    ] = None
    topic_defaults: Annotated[
        dict[str, Any] | msgspec.UnsetType, describe("The settings that this node gives new topics, if it has any.")
    ] = msgspec.UNSET


LIVE = HttpOperation(
    id="getLiveness",
    summary="Check liveness",
    tag="Operations",
    role=Role.EVERYBODY,
    is_probe=True,
    is_open=True,
    replies=(
        HttpReply(
            text="The process works. With `Retry-After`, a busy node asks waiting clients to probe less often.",
            body=LiveAnswer,
            headers=("Retry-After",),
        ),
        HttpReply(text="The process does not work: restart it.", status=503, body=LiveAnswer),
    ),
)
READY = HttpOperation(
    id="getReadiness",
    summary="Check readiness",
    tag="Operations",
    role=Role.EVERYBODY,
    is_probe=True,
    is_open=True,
    replies=(
        HttpReply(text="The node accepts requests.", body=ReadyAnswer),
        HttpReply(text="The node does not accept requests, for these reasons.", status=503, body=ReadyAnswer),
    ),
)
QUORUM = HttpOperation(
    id="getQuorumCritical",
    summary="Check whether the cluster can continue without this node",
    tag="Operations",
    role=Role.EVERYBODY,
    is_probe=True,
    is_open=True,
    replies=(
        HttpReply(text="The node can be stopped.", body=QuorumAnswer),
        HttpReply(text="Writes would stop without this node.", status=503, body=QuorumAnswer),
    ),
)
CLUSTER = HttpOperation(
    id="getCluster",
    scope=Scope.SHARD,
    summary="Get the cluster's status as this node sees it",
    tag="Operations",
    role=Role.ANY,
    is_probe=True,
    replies=(HttpReply(text="The cluster's status, even without a leader.", body=ClusterAnswer),),
)


class LeaderBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The member that is to become leader."""

    to: Annotated[str, describe("Node id of the new leader.")]


MOVE = HttpOperation(
    id="moveLeader",
    is_diagnostic=True,
    scope=Scope.SHARD,
    summary="Move leadership to another member",
    tag="Operations",
    role=Role.ADMIN,
    text=(
        "Use this before removing a machine, or to move the leader closer to its clients. Writes pause for "
        "some milliseconds. If the member already leads, nothing changes."
    ),
    body=Body(content={JSON: LeaderBody}, examples={JSON: {"to": "n2"}}),
    replies=(
        HttpReply(text="The member leads; the cluster as seen by this node.", body=ClusterAnswer, headers=(UNCHANGED,)),
    ),
    problems=(
        "bad_request", "unknown_field", "request_timeout", "body_too_large", "unsupported_media_type", "overloaded",
        "leader_not_moved",
    ),
)  # fmt: skip
RESET_CLOCK = HttpOperation(
    id="resetClock",
    scope=Scope.SHARD,
    summary="Set log time back to the members' clocks",
    tag="Operations",
    role=Role.ADMIN,
    text=(
        "Use this after the clocks of a majority were ahead and have been corrected. Log time steps back by "
        "`logTimeAheadMs` of `/v1/cluster`; if that is 0, nothing changes. No message is removed, leases go on, and "
        "delayed messages keep their remaining wait."
    ),
    replies=(HttpReply(text="Log time is not ahead; the cluster as seen by this node.", body=ClusterAnswer),),
    problems=("precondition_failed", "request_timeout", "body_too_large", *PROBLEMS_OF_WRITES),
)
CHECK = HttpOperation(
    id="checkData",
    is_diagnostic=True,
    scope=Scope.SHARD,
    summary="Start a check of the members' stored data",
    tag="Operations",
    role=Role.ADMIN,
    text=(
        "Each connected member reads its store and journal in the background, and repairs a damaged store. "
        "`report.check` of each member in `/v1/cluster` shows the progress."
    ),
    replies=(HttpReply(text="The checks are starting; the cluster as seen by this node.", body=ClusterAnswer),),
    problems=("bad_request", "request_timeout", "body_too_large"),
)
OPEN_METRICS = "application/openmetrics-text"
ACCEPT_METRICS = Text(name="Accept", text=f"`{OPEN_METRICS}` for the format that has exemplars.")
METRICS = HttpOperation(
    id="getMetrics",
    summary="Get the node's metrics for Prometheus",
    tag="Operations",
    role=Role.METRICS,
    is_probe=True,
    headers=(ACCEPT_METRICS,),
    replies=(
        HttpReply(text="Prometheus text format.", body={"type": "string"}, content_type=METRICS_CONTENT_TYPE),
        HttpReply(text="OpenMetrics format.", body={"type": "string"}, content_type=OPEN_METRICS_CONTENT_TYPE),
    ),
)


class ClusterRoutes(Routes):
    """Handlers that read one node's status."""

    def __init__(self, backend: Backend, metrics: Metrics) -> None:
        super().__init__(backend)
        self._metrics, self._advice_to_probes = metrics, backend.advice_to_probes
        self._stay_awake = backend.stay_awake
        self._scrapes: SharedReads[bytes] = SharedReads()
        """Concurrent scrapes share one result, because two running at once would mix up the metrics of consumers."""

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/livez", self.livez, LIVE),
            Route(READ, "/readyz", self.readyz, READY),
            Route(READ, "/v1/health/quorum-critical", self.quorum_critical, QUORUM),
            Route(READ, "/v1/cluster", self.cluster, CLUSTER),
            Route(("POST",), "/v1/cluster/leader", self.move_leader, MOVE),
            Route(("POST",), "/v1/cluster/clock:reset", self.reset_clock, RESET_CLOCK),
            Route(("POST",), "/v1/cluster/data:check", self.check_data, CHECK),
            Route(READ, "/metrics", self.scrape, METRICS),
        ]

    async def livez(self, _request: Request) -> Response:
        await self._stay_awake()
        is_live = self._node.live()
        return Response(encode(LiveAnswer(is_live)), status=200 if is_live else 503, headers=self._advice_to_probes())

    async def readyz(self, _request: Request) -> Response:
        """Returns 503 with the reasons if the node accepts no requests, which includes while it stops."""
        is_ready, reasons = self._node.ready()
        if self._is_draining():
            is_ready, reasons = False, [*reasons, "the node is stopping"]
        return Response(encode(ReadyAnswer(is_ready, reasons)), status=200 if is_ready else 503)

    async def quorum_critical(self, _request: Request) -> Response:
        reasons = self._node.needed()
        return Response(encode(QuorumAnswer(bool(reasons), reasons)), status=503 if reasons else 200)

    async def cluster(self, _request: Request) -> Response:
        return Response(encode(self._node.status()))

    async def move_leader(self, request: Request) -> Response:
        """Responds once the member leads. Raises: leader_not_moved if that takes too long."""
        body = await self._read_body(request, LeaderBody)
        acts_on(member=body.to[:NAME_CHARS_MAX])
        unchanged = "the member was already the leader" if self._node.leader == body.to else None
        if await self._node.move_leader(body.to):
            return noting_unchanged(Response(encode(self._node.status())), unchanged)
        text = (
            f"{body.to} did not take over: it may be down, unreachable from the leader or behind its log (see "
            f"/v1/cluster); the leader is {self._node.leader or 'not known here'}"
        )
        raise FalconQError("leader_not_moved", text)

    async def reset_clock(self, request: Request) -> Response:
        await refuse_body(request)
        await self._confirm_token(request)
        await self._node.reset_clock(deadline_ms=request.deadline_ms)
        return Response(encode(self._node.status()))

    async def check_data(self, request: Request) -> Response:
        await refuse_body(request)
        await self._confirm_token(request)
        self._node.check_data()
        return Response(encode(self._node.status()))

    async def scrape(self, request: Request) -> Response:
        is_open = OPEN_METRICS in (request.header(ACCEPT_METRICS.name) or "")
        body = await self._scrapes.result(is_open, partial(self._encode_metrics, is_open=is_open))
        return Response(body, content_type=OPEN_METRICS_CONTENT_TYPE if is_open else METRICS_CONTENT_TYPE)

    async def _encode_metrics(self, *, is_open: bool) -> bytes:
        """Encodes the metrics in parts, one per loop iteration."""
        parts = []
        for part in self._metrics.scrape(is_open=is_open):
            parts.append(part)
            await asyncio.sleep(0)
        return b"".join(parts)


BACKUP_TYPE = "application/octet-stream"

BACKUP = HttpOperation(
    id="getBackup",
    scope=Scope.SHARD,
    summary="Download a backup",
    tag="Operations",
    role=Role.ADMIN,
    has_large_responses=True,
    text="`falconq backup check` verifies the file; `falconq node restore` starts a new cluster from it. A backup "
    "from a follower costs the leader nothing. A node writes one backup at a time.",
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(
        HttpReply(
            text="The backup, at the log index in `FalconQ-Index`.",
            body={"type": "string"},
            content_type=BACKUP_TYPE,
            headers=("Cache-Control",),
        ),
    ),
    problems=PROBLEMS_OF_READS,
)


class BackupRoutes(Routes):
    """Handler that streams backups of one node, one at a time."""

    _is_busy = False

    def routes(self) -> list[Route]:
        return [Route(("GET",), "/v1/cluster/backup", self.backup, BACKUP)]

    async def backup(self, request: Request) -> Response:
        """Streams a backup. Raises: overloaded while another one is being written."""
        await self._wait_to_read(request)
        if self._is_busy:
            raise FalconQError(
                "overloaded", "this node is already writing a backup; wait until it ends, or use another node"
            )
        index, parts = self._node.backup()
        stream = self._written(parts)
        # Start the generator now. Only a started one runs its `finally` when closed, which must happen even if the
        # client reads nothing.
        await anext(stream)
        return Response(
            b"", content_type=BACKUP_TYPE, index=index, headers={"Cache-Control": "no-store"}, stream=stream
        )

    async def _written(self, parts: Generator[bytes]) -> AsyncGenerator[bytes]:
        """Yields one empty part, then the backup."""
        self._is_busy = True
        try:
            with closing(parts):
                yield b""
                for part in parts:
                    if self._is_draining():
                        return
                    yield part
                    await asyncio.sleep(0)
        finally:
            self._is_busy = False
