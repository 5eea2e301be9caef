"""The routes that show and change shards, and the homes of families of topics."""

import asyncio
from contextlib import suppress
from typing import Annotated, Literal

import msgspec

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    Scope,
    describe,
)
from falconq_cluster.server.gateway.http.audit import acts_on
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.fields import read_name
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes, refuse_body
from falconq_cluster.server.machine.commands.directory import FIRST, Member, Shard, ShardState
from falconq_cluster.server.shards.directory.changes import moving_to
from falconq_cluster.server.shards.directory.inspection import FamilySize
from falconq_cluster.server.shards.moves.coordinator import shown_moves
from falconq_cluster.server.shards.service import Shards
from falconq_cluster.server.shards.transport.calls import GetFamilies, GetStatus, Progress, Status

STATUS_MS = 1000
MOVES_MAX = 100
FamilyDots = Annotated[
    Annotated[int, msgspec.Meta(ge=0, le=8)] | None,
    describe("The number of dots that a family's name may contain; default 0. The first added shard fixes it."),
]
Force = Annotated[bool, describe("Agree to the `losses` that the refusal without it lists in its `details`.")]


class AddShardBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A running shard without topics."""

    name: Annotated[str, describe("The `shard` setting of its members.")]
    open: Annotated[bool, describe("Whether new families are placed there automatically; default `false`.")] = False
    family_dots: FamilyDots = None


class ShardBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of a shard."""

    open: Annotated[bool, describe("Whether new families are placed there automatically.")]


class AcceptBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of accepting a shard."""

    force: Force = False


class AdoptBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of an adoption."""

    without: Annotated[list[str], describe("Shards that are marked as lost, and so need not respond.")] = []
    force: Force = False


class FamilyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The home of a family."""

    shard: Annotated[str, describe("The shard's name.")]


class ShardMemberAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A member of a shard."""

    id: Annotated[str, describe("Its node id.")]
    shard_address: Annotated[str, describe("Where other shards reach it.")]
    http_address: Annotated[str, describe("Where clients reach it.")]


class SplitAnswer(msgspec.Struct, frozen=True):
    """An unfinished split of an earlier release. Removing its new shard aborts it."""

    source: Annotated[str, describe("The shard that holds the families.")] = msgspec.field(name="from")
    families: Annotated[list[str], describe("The families, which refuse requests meanwhile.")]
    fenced: Annotated[bool, describe("Whether that shard has paused them.")]


class ShardStatusAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """What one member says about its shard. The totals are 0 for a token that is limited to some topics."""

    node: Annotated[str, describe("The member that responded.")]
    leader: Annotated[str | None, describe("The leader that it knows.")]
    position: Annotated[int, describe("The position of its copy of the directory.")]
    topics: Annotated[int, describe("The number of topics.")]
    messages: Annotated[int, describe("The number of retained and delayed messages.")]
    bytes: Annotated[int, describe("Their size.")]
    foreign_topics: Annotated[int, describe("The topics that belong to other shards, and are about to be deleted.")]
    copy_age_ms: Annotated[int, describe("The time since its copy of the directory was known to be complete.")]


class MoveAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """Families that move together."""

    families: Annotated[list[str], describe("Their names.")]
    source: Annotated[str, describe("The shard that they leave.")] = msgspec.field(name="from")
    state: Annotated[
        Literal["waiting", "copying", "paused", "failed"], describe("Requests wait only while it is `paused`.")
    ]
    copied_bytes: Annotated[int, describe("What the present attempt has copied.")]
    total_bytes: Annotated[int, describe("The size of their messages. The copy is somewhat larger.")]
    error: Annotated[str | None, describe("Why the last attempt failed. Unless the move has `failed`, it is retried.")]


class ShardAnswer(msgspec.Struct, frozen=True):
    """A shard."""

    name: Annotated[str, describe("Its name.")]
    state: Annotated[Literal["active", "splitting", "leaving", "lost"], describe("Only an active shard serves.")]
    open: Annotated[bool, describe("Whether new families are placed there automatically.")]
    cluster_id: Annotated[str | None, describe("The id of its Raft group.")] = msgspec.field(name="clusterID")
    families: Annotated[int, describe("The number of families that the directory places there.")]
    members: Annotated[list[ShardMemberAnswer], describe("Its members.")]
    split: Annotated[SplitAnswer | None, describe("The unfinished split that was to make the shard.")]
    status: Annotated[ShardStatusAnswer | None, describe("It is null if no member responded within a second.")]
    moves: Annotated[list[MoveAnswer], describe("The first 100 running and failed moves into it, without sizes.")] = []


class PendingShardAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A running group that waits to be added or accepted."""

    name: Annotated[str, describe("The `shard` setting of its members.")]
    cluster_id: Annotated[str, describe("The id of its Raft group.")] = msgspec.field(name="clusterID")
    shard_address: Annotated[str, describe("The address of one member.")]


class ShardsAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """All shards, by the directory of the node that responds."""

    position: Annotated[int, describe("The directory's last change, or 0 without shards.")]
    family_dots: Annotated[int, describe("The number of dots that a family's name may contain.")]
    shard: Annotated[str, describe("The shard of the node that responds.")]
    shards: Annotated[list[ShardAnswer], describe("The shards, sorted by name.")]
    pending: Annotated[list[PendingShardAnswer], describe("The groups that wait to be added or accepted.")]
    unavailable: Annotated[str | None, describe("Why the shard of the node that responds does not serve.")] = None


class ShardRemovedAnswer(msgspec.Struct, frozen=True):
    """The shard is no longer in the directory."""

    status: Annotated[str, describe("Outcome of the request.", const="removed")]
    name: Annotated[str, describe("Its name.")]


class FamilySizeAnswer(msgspec.Struct, frozen=True):
    """The topics of one family."""

    family: Annotated[str, describe("Its name.")]
    topics: Annotated[int, describe("The number of topics.")]
    messages: Annotated[int, describe("The number of retained and delayed messages.")]
    bytes: Annotated[int, describe("Their size.")]
    links: Annotated[list[str], describe("The other families that get its dead letters, and so must move with it.")]


class FamiliesAnswer(msgspec.Struct, frozen=True):
    """The families that have topics in a shard."""

    families: Annotated[list[FamilySizeAnswer], describe("The largest come first.")]


class FamilyAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """Where a family lives."""

    family: Annotated[str, describe("Its name.")]
    shard: Annotated[str, describe("The shard that takes its requests.")]
    placed: Annotated[bool, describe("Whether the directory names it. Other families belong to shard 0.")]
    moving_to: Annotated[str | None, describe("The shard that it is moving to.")]


def _change(
    name: str,
    summary: str,
    text: str,
    body: Body | None,
    *replies: HttpReply,
    scope: Scope = Scope.DIRECTORY,
    parameters: tuple[Choice, ...] = (),
    more_problems: tuple[str, ...] = (),
    on_retry: str = "",
) -> HttpOperation:
    problems = ("shard_not_found", "already_exists", "precondition_failed", "request_timeout", "body_too_large")
    return HttpOperation(
        id=name,
        summary=summary,
        on_retry=on_retry,
        tag="Shards",
        role=Role.ADMIN,
        text=text,
        scope=scope,
        parameters=parameters,
        body=body,
        replies=replies,
        problems=tuple(
            dict.fromkeys((*problems, *more_problems, "other_shard", "shard_unavailable", *PROBLEMS_OF_WRITES))
        ),
    )


def _body(shape: type, example: object, *, is_required: bool = True) -> Body:
    return Body(content={JSON: shape}, examples={JSON: example}, is_required=is_required)


_SHARD = HttpReply(text="The shard.", body=ShardAnswer)
_NEW_SHARD = HttpReply(text="The shard is new.", status=201, body=ShardAnswer)
_SHARDS = HttpReply(text="All shards.", body=ShardsAnswer)
_FAMILY = HttpReply(text="The family's home.", body=FamilyAnswer)
FORCE = Choice(
    name="force", text="`true` gives up the messages of a shard that does not serve.", choices=("false", "true")
)
MAX = Number(name="max", text="Maximum number of families; default 100.", least=1, most=100_000, default=100)
EMPTY = Choice(
    name="empty", text="`true` adds the families that are placed there and have no topics.", choices=("false", "true")
)
SHARDS = {
    "GET": HttpOperation(id="listShards", summary="List shards", tag="Shards", role=Role.ANY, replies=(_SHARDS,)),
    "POST": _change(
        "addShard",
        "Add a shard",
        "Start its members with `shard`, `shard_address` and `directory` first. Existing topics stay where they are.",
        _body(AddShardBody, {"name": "shard-1"}),
        _SHARD,
        _NEW_SHARD,
    ),
}
SHARD = {
    "PATCH": _change(
        "patchShard",
        "Open or close a shard",
        "A new family is placed in the open shard that has the fewest, among those that respond.",
        _body(ShardBody, {"open": True}),
        _SHARD,
    ),
    "DELETE": _change(
        "removeShard",
        "Remove a shard",
        "A shard that serves must have no topics. The families of another one return to shards that have kept a copy.",
        None,
        HttpReply(text="The shard is removed.", body=ShardRemovedAnswer),
        parameters=(FORCE,),
        on_retry="`shard_not_found`",
    ),
}
ACCEPT = _change(
    "acceptShard",
    "Accept a restored shard",
    "The running group of this name becomes the shard, if its data fits the directory.",
    _body(AcceptBody, {"force": False}, is_required=False),
    _SHARD,
)
ADOPT = _change(
    "adoptShards",
    "Put a restored shard 0 into service",
    "Send it to a member of that shard, which merges the other shards' copies of the directory.",
    _body(AdoptBody, {"without": []}, is_required=False),
    _SHARDS,
    scope=Scope.NODE,
)
FAMILIES = HttpOperation(
    id="listFamilies",
    summary="List a shard's families",
    tag="Shards",
    role=Role.ANY,
    parameters=(MAX, EMPTY),
    replies=(HttpReply(text="The largest families.", body=FamiliesAnswer),),
    problems=("shard_not_found", "shard_unavailable", "no_leader", "index_not_reached"),
)
FAMILY = {
    "GET": HttpOperation(
        id="getFamily", summary="Find the shard of a family or topic", tag="Shards", role=Role.ANY, replies=(_FAMILY,)
    ),
    "PUT": _change(
        "placeFamily",
        "Place a family",
        "A family that already lives in another shard moves only if it has never held a message.",
        _body(FamilyBody, {"shard": "shard-1"}),
        _FAMILY,
        more_problems=("family_moving", "operation_unknown"),
    ),
}


class ShardRoutes(Routes):
    """Handles the routes of shards and families. Changes other than an adoption have been relayed to shard 0."""

    def __init__(self, backend: Backend, shards: Shards) -> None:
        super().__init__(backend)
        self._shards, self._local = shards, shards.local

    def routes(self) -> list[Route]:
        return [
            Route((*READ, "POST"), "/v1/shards", self.shards, SHARDS),
            Route(("PATCH", "DELETE"), "/v1/shards/{shard}", self.shard, SHARD),
            Route(READ, "/v1/shards/{shard}/families", self.families, FAMILIES),
            Route(("POST",), "/v1/shards/{shard}/accept", self.accept, ACCEPT),
            Route(("POST",), "/v1/shards:adopt", self.adopt, ADOPT),
            Route((*READ, "PUT"), "/v1/families/{family}", self.family, FAMILY),
        ]

    async def shards(self, request: Request) -> Response:
        """Lists the shards, or adds one."""
        if request.method != "POST":
            return Response(encode(await self._all(request)))
        body = await self._read(request, AddShardBody)
        acts_on(target_shard=(name := read_name(body.name, "name")))
        is_new = await self._shards.admin.add(name, is_open=body.open, family_dots=body.family_dots)
        return await self._shown(request, name, is_new=is_new)

    async def shard(self, request: Request) -> Response:
        """Opens, closes or removes a shard."""
        name = _shard_in_path(request)
        if request.method == "PATCH":
            body = await self._read(request, ShardBody)
            await self._shards.admin.set_open(name, is_open=body.open)
            return await self._shown(request, name)
        await refuse_body(request)
        await self._confirm_token(request)
        await self._shards.admin.remove(name, force=request.parameters.choice(FORCE) == "true")
        return Response(encode(ShardRemovedAnswer("removed", name)))

    async def accept(self, request: Request) -> Response:
        name, body = _shard_in_path(request), await self._read(request, AcceptBody)
        await self._shards.acceptor.accept(name, force=body.force)
        return await self._shown(request, name)

    async def adopt(self, request: Request) -> Response:
        body = await self._read(request, AdoptBody)
        without = [read_name(name, "without") for name in body.without]
        await self._shards.adoption.adopt(without, force=body.force)
        return Response(encode(await self._all(request)))

    async def families(self, request: Request) -> Response:
        name = request.variable("shard")
        limit = request.parameters.number_or_default(MAX)
        shard = self._own() if name == self._local.name else self._shards.peers.named(name)
        asked, sees = GetFamilies(family_dots=self._family_dots()), request.caller.sees
        sizes = await self._shards.peers.call(shard, asked, list[FamilySize])
        if request.parameters.choice(EMPTY) == "true":
            await self._local.refresh_briefly()
            homes, held = self._local.directory.homes.values(), {size.family for size in sizes}
            number = self._shards.peers.named(name).number if self._local.has_shards else FIRST
            sizes = sizes + [FamilySize(h.family, 0, 0, 0) for h in homes if h.shard == number and h.family not in held]
        shown = [
            FamilySizeAnswer(size.family, size.topics, size.messages, size.bytes, list(filter(sees, size.links)))
            for size in sizes
            if sees(size.family)
        ]
        return Response(encode(FamiliesAnswer(shown[:limit])))

    async def family(self, request: Request) -> Response:
        """Shows where a family lives, or places it."""
        family = self._local.directory.family_of(request.variable("family"))
        if request.method == "PUT":
            name = read_name((await self._read(request, FamilyBody)).shard, "shard")
            acts_on(families=[family], target_shard=name)
            await self._shards.unused.place(family, name)
        directory = self._local.directory
        home = directory.home(family)
        shard = directory.shards.get(directory.shard_of(family))
        target = directory.shards.get(directory.target_of(family))
        name = self._local.name if shard is None else shard.name
        return Response(encode(FamilyAnswer(family, name, home is not None, None if target is None else target.name)))

    async def _read[T: msgspec.Struct](self, request: Request, shape: type[T]) -> T:
        """Reads the body of a changing request, and confirms with the leader that the caller's token is not revoked."""
        body = await self._read_body(request, shape)
        await self._confirm_token(request)
        return body

    def _family_dots(self) -> int:
        layout = self._local.directory.layout
        return 0 if layout is None else layout.family_dots

    def _own(self) -> Shard:
        """Returns a `Shard` for this node's Raft group, built from local state because there may be no directory."""
        local = self._local
        state = ShardState.ACTIVE if local.why_unavailable() is None else ShardState.LOST
        raft = local.raft
        members = tuple(
            local.member if name == raft.node_id else Member(name, "", raft.http_address(name)) for name in raft.members
        )
        return Shard(0, local.name, FIRST, state, local.state.cluster.cluster_id, local.is_first, members)

    async def _status(self, shard: Shard) -> Status | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(STATUS_MS / 1000):
                return await self._shards.peers.ask(shard, GetStatus(), Status, STATUS_MS)
        return None

    async def _statuses(self, shards: list[Shard]) -> dict[int, Status | None]:
        results = await asyncio.gather(*map(self._status, shards))
        return {shard.number: status for shard, status in zip(shards, results, strict=True)}

    async def _all(self, request: Request) -> ShardsAnswer:
        local = self._local
        local.check_state()  # Fail rather than list only this shard, which would make a backup leave out the others.
        shards = sorted(local.directory.shards.values(), key=lambda shard: shard.name) or [self._own()]
        statuses = await self._statuses(shards)
        first = statuses.get(FIRST)
        candidates = self._shards.server.candidates() if first is None else first.candidates
        pending = [PendingShardAnswer(each.name, each.cluster_id, each.members[0].shard_address) for each in candidates]
        shown = [self._described(request, shard, statuses) for shard in shards]
        return ShardsAnswer(local.position, self._family_dots(), local.name, shown, pending, local.why_unavailable())

    async def _shown(self, request: Request, name: str, *, is_new: bool = False) -> Response:
        shard = self._shards.peers.named(name)
        statuses = await self._statuses([shard])
        return Response(encode(self._described(request, shard, statuses)), status=201 if is_new else 200)

    def _described(self, request: Request, shard: Shard, statuses: dict[int, Status | None]) -> ShardAnswer:
        directory, status, split = self._local.directory, statuses.get(shard.number), None
        homes = moving_to(directory, shard.number) if shard.state is ShardState.SPLITTING else []
        if homes and homes[0].shard in directory.shards:
            source = statuses.get(homes[0].shard)
            is_fenced = source is not None and source.position >= max(home.position for home in homes)
            families = [home.family for home in homes if request.caller.sees(home.family)]
            split = SplitAnswer(directory.shards[homes[0].shard].name, families, is_fenced)
        return ShardAnswer(
            name=shard.name,
            state=shard.state.name.lower(),  # type: ignore[arg-type]  # Removed shards are never shown.
            open=shard.is_open,
            cluster_id=shard.cluster_id or None,
            families=directory.home_counts[shard.number],
            members=[ShardMemberAnswer(each.node, each.shard_address, each.http_address) for each in shard.members],
            split=split,
            status=None if status is None else _shown_status(request.caller, status),
            moves=move_answers(request, shown_moves(directory, shard.number))[:MOVES_MAX],
        )


def move_answers(request: Request, moves: list[Progress]) -> list[MoveAnswer]:
    return [
        MoveAnswer(list(move.families), move.source, move.state, move.copied_bytes, move.total_bytes, move.error)
        for move in moves
        if all(map(request.caller.sees, move.families))
    ]


def _shown_status(caller: Caller, status: Status) -> ShardStatusAnswer:
    if not caller.sees("*") and not caller.may(Role.METRICS, ""):
        status = msgspec.structs.replace(status, topics=0, messages=0, bytes=0, foreign_topics=0)
    return ShardStatusAnswer(**{name: getattr(status, name) for name in ShardStatusAnswer.__struct_fields__})


def _shard_in_path(request: Request) -> str:
    name = request.variable("shard")
    acts_on(target_shard=name)
    return name
