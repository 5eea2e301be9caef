"""Member routes: /v1/cluster/members and /v1/cluster/members/{member}.

- They respond once the cluster has accepted the request; the change follows as soon as it is safe
  (docs/internals/design.md).
"""

from typing import Annotated

import msgspec

from falconq_cluster.common.addresses import Address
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
from falconq_cluster.server.gateway.routes.base import Routes, refuse_body
from falconq_cluster.server.gateway.routes.operating.cluster import ClusterAnswer

_EXAMPLE = {"id": "n4", "address": "10.0.0.4:7000", "replaces": "n3"}


class MemberBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new member."""

    id: Annotated[str, describe("Node id of the new member.")]
    address: Annotated[str, describe("Where the other members reach it: HOST:PORT.")]
    replaces: Annotated[str | None, describe("A member that is removed once the new one has all data.")] = None


MEMBERS = HttpOperation(
    id="addMember",
    scope=Scope.SHARD,
    summary="Add a member, or replace one",
    tag="Operations",
    role=Role.ADMIN,
    text=(
        "The new node gets a copy of the data first, and becomes a member when it has caught up. `/v1/cluster` shows "
        "it meanwhile as `learner`. Start it with all members and itself in `peers`, before or after this request."
    ),
    body=Body(content={JSON: MemberBody}, examples={JSON: _EXAMPLE}),
    replies=(HttpReply(text="The node will be a member; the cluster as seen by this node.", body=ClusterAnswer),),
    problems=("already_exists", "member_not_found", "precondition_failed", *PROBLEMS_OF_WRITES),
)
MEMBER = HttpOperation(
    id="removeMember",
    scope=Scope.SHARD,
    summary="Remove a member",
    on_retry="the same, or `member_not_found`",
    tag="Operations",
    role=Role.ADMIN,
    text=(
        "It is removed as soon as the others have a majority without it, and then its process ends with exit code 78. "
        "A leader hands leadership over first."
    ),
    replies=(HttpReply(text="The node will be removed; the cluster as seen by this node.", body=ClusterAnswer),),
    problems=("member_not_found", "precondition_failed", "request_timeout", "body_too_large", *PROBLEMS_OF_WRITES),
)


class MembersRoutes(Routes):
    """Handlers that add and remove members."""

    def routes(self) -> list[Route]:
        return [
            Route(("POST",), "/v1/cluster/members", self.add, MEMBERS),
            Route(("DELETE",), "/v1/cluster/members/{member}", self.remove, MEMBER),
        ]

    async def add(self, request: Request) -> Response:
        """Asks for a new member, and for the removal of the one that it replaces."""
        body = await self._read_body(request, MemberBody)
        name = read_name(body.id, "id")
        try:
            address = Address.parse(body.address)
        except ValueError as error:
            raise bad_field("address", f"address: {error}") from error
        if not address.port or address.is_wildcard:
            raise bad_field("address", f"address is {address}, which other members can't connect to")
        replaced = None if body.replaces is None else read_name(body.replaces, "replaces")
        if replaced == name:
            raise bad_field("replaces", f"{name} can't replace itself: choose another id for the new node")
        acts_on(member=name, member_address=str(address), replaces=replaced)
        await self._confirm_token(request)
        await self._node.add_member(name, str(address), replaced=replaced, deadline_ms=request.deadline_ms)
        return Response(encode(self._node.status()))

    async def remove(self, request: Request) -> Response:
        """Asks for the removal of a member."""
        name = request.variable("member")
        await refuse_body(request)
        await self._confirm_token(request)
        await self._node.remove_member(name, deadline_ms=request.deadline_ms)
        return Response(encode(self._node.status()))
