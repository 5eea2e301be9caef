"""The route /v1/apply, which plans, checks and applies the documents of a topic file."""

import asyncio
from functools import partial
from typing import Annotated

import msgspec

from falconq_cluster.common.errors import FalconQError, abridged
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    describe,
)
from falconq_cluster.server.gateway.http.inner_requests import InnerRequests
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import DRY_RUN, Backend, Routes, is_dry_run, read_json
from falconq_cluster.server.gateway.topic_files import applying
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.comparing import Comparison
from falconq_cluster.server.gateway.topic_files.merging import merged
from falconq_cluster.server.gateway.topic_files.own_defaults import read_own_defaults
from falconq_cluster.server.gateway.topic_files.reading import SOURCE_LENGTH, THINGS_MAX, DocumentBody, read_documents
from falconq_cluster.server.gateway.topic_files.rendering import ChangeAnswer, shown_change
from falconq_cluster.server.gateway.topic_files.wanted import Change, Warn
from falconq_cluster.server.shards.service import Shards

WARNINGS_MAX = 1000
_DEPTH_OF_MESSAGE = 7
"""A schedule's message lies this much deeper in a declaration than in the body that sets the schedule."""


class DefaultsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The defaults of new topics."""

    content: Annotated[
        str,
        describe("A value of the nodes' setting `topic_defaults`, which may be empty."),
        msgspec.Meta(max_length=65_536),
    ]
    source: Annotated[str, describe("What errors call it, such as its file's name."), SOURCE_LENGTH] = ""


class ApplyBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """A declaration."""

    documents: Annotated[list[DocumentBody], describe("They are applied as one. Of two values, the later counts.")]
    topic_defaults: Annotated[
        DefaultsBody | None, describe("New topics get these in place of the defaults of the nodes.")
    ] = None
    only: Annotated[
        list[str] | None,
        describe("Makes only the changes with these names, such as those that a person has confirmed."),
    ] = None


class AppliedAnswer(msgspec.Struct, frozen=True):
    """How the cluster differed from the declaration."""

    changes: Annotated[list[ChangeAnswer], describe("All differences, in the order in which they are made.")]
    warnings: Annotated[
        list[str], describe(f"What hardly means what was wanted, or was left out; at most {WARNINGS_MAX}.")
    ]


ALLOW_DROP = Choice(
    name="allowDrop",
    text="`true` also lowers limits that could drop unfinished messages now.",
    choices=("false", "true"),
)
WAIT_MS = Number(
    name="waitMs",
    text="How long a large declaration may take beyond `request_timeout_ms`.",
    most=600_000,
    default=0,
)
_EXAMPLE = {"documents": [{"content": {"topics": {"orders": {"leaseMs": "2m", "consumers": {"billing": {}}}}}}]}
APPLY = HttpOperation(
    id="applyDeclaration",
    summary="Make topics, consumers, schedules and SQS queues match a topic file",
    on_retry="only the `changes` that are still missing",
    tag="Topics",
    role=Role.ANY,
    text="Each thing that it reads or changes needs the roles of its own route. All changes are checked before the "
    "first is made. A mistake gets `bad_request` with the `field` `documents`, and changes nothing. The `details` of "
    f"an error have the `warnings` so far. A declaration has at most {THINGS_MAX:,} things.",
    parameters=(DRY_RUN, ALLOW_DROP, WAIT_MS),
    body=Body(content={JSON: ApplyBody}, examples={JSON: _EXAMPLE}),
    replies=(HttpReply(text="The changes.", body=AppliedAnswer),),
    problems=(
        *("topic_not_found", "unknown_priority", "unknown_partition", "already_exists", "other_shard"),
        *("precondition_failed", "operation_unknown", "route_not_found"),
        *PROBLEMS_OF_READS,
        *PROBLEMS_OF_WRITES,
    ),
)


class ApplyRoutes(Routes):
    """Handles the route of topic files."""

    def __init__(self, backend: Backend, shards: Shards) -> None:
        super().__init__(backend)
        self._backend = backend
        self._shards = shards

    def routes(self) -> list[Route]:
        return [Route(("POST",), "/v1/apply", self.apply, APPLY)]

    async def apply(self, request: Request) -> Response:
        request.deadline_ms += request.parameters.number_or_default(WAIT_MS)
        body = await read_json(request, ApplyBody, self._limits.json_depth_max + _DEPTH_OF_MESSAGE)
        warnings: list[str] = []
        try:
            changes = await self._apply(request, body, partial(_add_warning, warnings))
        except ValueError as error:
            details: dict[str, object] = {"field": "documents", "warnings": warnings}
            raise FalconQError("bad_request", str(error), details=details) from error
        except FalconQError as error:
            details = {**error.details, "warnings": warnings}
            raise FalconQError(error.code.code, error.message, details=details) from error
        shown = []
        for change in changes:
            shown.append(shown_change(change))
            await asyncio.sleep(0)
        return Response(encode(AppliedAnswer(shown, warnings)))

    async def _apply(self, request: Request, body: ApplyBody, warn: Warn) -> list[Change]:
        """Returns all changes. Raises: ValueError for a mistake, before anything is changed; FalconQError."""
        is_dry = is_dry_run(request)
        allows_drop = request.parameters.choice(ALLOW_DROP) == "true"
        declaration = await merged(await read_documents(body.documents, warn), warn)
        own = body.topic_defaults
        defaults = None if own is None else read_own_defaults(own.content, own.source)

        cluster = self._cluster_of(request)
        changes = await Comparison(cluster, declaration, defaults, warn).changes()
        if not allows_drop:
            changes = await applying.with_drops_left_out(cluster, changes, warn)
        to_make = [each for each in changes if not each.at_risk_count]
        await applying.check_accepted(cluster, to_make)
        await applying.check_permitted(cluster, to_make, warn, is_dry=is_dry)

        if body.only is not None:
            names = frozenset(body.only)
            to_make = [each for each in to_make if each.wanted.name in names]
        if not is_dry:
            await applying.make(cluster, to_make, warn)
        return changes

    def _cluster_of(self, request: Request) -> Cluster:
        api = InnerRequests(
            request,
            router=self._backend.router(),
            serve=self._backend.serve_inner,
            clock=self._clock,
            timeout_ms=self._limits.request_timeout_ms,
        )
        return Cluster(api=api, caller=request.caller, service=self._service, shards=self._shards, clock=self._clock)


def _add_warning(warnings: list[str], text: str) -> None:
    """A full list loses its last warning and not the new one, which may say how far the changes came."""
    del warnings[WARNINGS_MAX - 1 :]
    warnings.append(abridged(text))
