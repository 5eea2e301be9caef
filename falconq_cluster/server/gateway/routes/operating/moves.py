"""The routes that move families of topics between running shards."""

from typing import Annotated

import msgspec

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    Scope,
    describe,
)
from falconq_cluster.server.gateway.http.audit import acts_on
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.fields import read_name
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes
from falconq_cluster.server.gateway.routes.operating.shards import Force, MoveAnswer, move_answers
from falconq_cluster.server.machine.commands.imports import EXPECTED_MAX
from falconq_cluster.server.machine.state.directory import family_of
from falconq_cluster.server.shards.service import Shards


class MoveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Families of topics."""

    families: Annotated[
        Annotated[list[str], msgspec.Meta(min_length=1, max_length=EXPECTED_MAX)], describe("Their names.")
    ]
    force: Force = False
    dry_run: Annotated[bool, describe("Check the request, and change nothing.")] = False


class MovesAnswer(msgspec.Struct, frozen=True):
    """The moves into a shard."""

    moves: Annotated[list[MoveAnswer], describe("They are carried out in this order.")]
    failed: Annotated[list[MoveAnswer], describe("Failed moves stay here until they are aborted or begun again.")] = []


_PROBLEMS = ("shard_not_found", "precondition_failed", "shard_unavailable", "operation_unknown")
_MOVES = (HttpReply(text="The moves that have not ended.", body=MovesAnswer),)


def _change(name: str, summary: str, text: str) -> HttpOperation:
    return HttpOperation(
        id=name,
        summary=summary,
        tag="Shards",
        role=Role.ADMIN,
        text=text,
        scope=Scope.DIRECTORY,
        body=Body(content={JSON: MoveBody}, examples={JSON: {"families": ["orders"]}}),
        replies=_MOVES,
        problems=tuple(dict.fromkeys((*_PROBLEMS, "request_timeout", "body_too_large", *PROBLEMS_OF_WRITES))),
    )


MOVES = {
    "GET": HttpOperation(
        id="listMoves",
        summary="List the moves into a shard",
        tag="Shards",
        role=Role.ANY,
        scope=Scope.DIRECTORY,
        replies=_MOVES,
        problems=(*_PROBLEMS, "not_ready"),
    ),
    "POST": _change(
        "moveFamilies",
        "Move families into a shard",
        "The shard copies them while they serve, and takes them over after a short pause. This response comes at once. "
        "It replaces any earlier move of these families.",
    ),
}
ABORT = _change(
    "abortMove", "Abort a move", "The families stay where they are, unless the shard has just taken them over."
)


class MoveRoutes(Routes):
    """Handles the routes that list, begin and abort moves. Their requests have already been relayed to shard 0."""

    def __init__(self, backend: Backend, shards: Shards) -> None:
        super().__init__(backend)
        self._moves, self._local = shards.moves, shards.local

    def routes(self) -> list[Route]:
        return [
            Route((*READ, "POST"), "/v1/shards/{shard}/moves", self.moves, MOVES),
            Route(("POST",), "/v1/shards/{shard}/moves:abort", self.abort, ABORT),
        ]

    async def moves(self, request: Request) -> Response:
        """Lists the moves, or begins one."""
        if request.method == "POST":
            body = await self._body(request)
            await self._moves.begin(body.families, request.variable("shard"), force=body.force, is_dry_run=body.dry_run)
        return await self._shown(request)

    async def abort(self, request: Request) -> Response:
        body = await self._body(request)
        if not body.dry_run:
            await self._moves.abort(body.families, request.variable("shard"), force=body.force)
        return await self._shown(request)

    async def _body(self, request: Request) -> MoveBody:
        acts_on(target_shard=request.variable("shard"))
        body, layout = await self._read_body(request, MoveBody), self._local.directory.layout
        await self._confirm_token(request)
        return msgspec.structs.replace(
            body, families=_read_families(body.families, layout.family_dots if layout else 0)
        )

    async def _shown(self, request: Request) -> Response:
        moves = move_answers(request, await self._moves.progress(request.variable("shard")))
        running, failed = ([move for move in moves if (move.state == "failed") == each] for each in (False, True))
        return Response(encode(MovesAnswer(running, failed)))


def _read_families(names: list[str], family_dots: int) -> list[str]:
    """Returns the sorted names of the families, and notes them for the audit log.

    Raises: bad_request if a name is that of a topic within a family, not of the family itself.
    """
    for name in names:
        if (family := family_of(read_name(name, "families"), family_dots)) != name:
            raise bad_field("families", f"{name!r} is a topic of the family {family!r}; name that")
    families = sorted(set(names))
    acts_on(families=families)
    return families
