"""The route that reads the messages of several unique keys, and waits for a new one."""

from typing import Annotated

import msgspec

from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.message import KeyMessage, KeysRequest
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    MIN_INDEX,
    PROBLEMS_OF_READS,
    Body,
    HttpOperation,
    HttpReply,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.shapes import Headers
from falconq_cluster.server.gateway.routes.base import Routes
from falconq_cluster.server.gateway.routes.consuming.pull import check_wait
from falconq_cluster.server.machine.commands.append import UNIQUE_KEY_CHARS_MAX

KEYS_MAX = 100
Key = Annotated[str, msgspec.Meta(min_length=1, max_length=UNIQUE_KEY_CHARS_MAX)]
Version = Annotated[str, msgspec.Meta(max_length=64)]


class UniqueKeysBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """The keys to read, and what the caller already knows of them."""

    keys: Annotated[Annotated[list[Key], msgspec.Meta(min_length=1, max_length=KEYS_MAX)], describe("Unique keys.")]
    wait_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=0)],
        describe(
            "How long to wait for a message whose `version` is not in `seen`, in ms; default 0. The node answers at "
            "once if half of its `job_waits_max` or of the token's `longPolls` is in use, so pause between requests."
        ),
    ] = 0
    seen: Annotated[
        Annotated[list[Version], msgspec.Meta(max_length=KEYS_MAX)], describe("Versions from an earlier response.")
    ] = []
    partition_key: Annotated[Key | None, describe("The partition key to which the unique keys belong.")] = None


class KeyMessageAnswer(msgspec.Struct, frozen=True):
    """The message of a unique key's latest job."""

    id: Annotated[str, describe("Permanent message id.")]
    version: Annotated[str, describe("A text that changes whenever the id, the message or its headers do.")]
    message: Annotated[msgspec.Raw, describe("The JSON as it was published, byte for byte.")]
    headers: Headers


class KeyMessagesAnswer(msgspec.Struct, frozen=True):
    """The messages of several unique keys."""

    messages: Annotated[
        list[KeyMessageAnswer | None],
        describe(
            "For each key in order, its message, or null if the topic has none. The last keys are left out once the "
            "messages exceed `pull_bytes_max`, and the request then does not wait. Ask for those keys separately."
        ),
    ]


LOOK_UP = HttpOperation(
    id="lookUpUniqueKeys",
    summary="Read the messages of several unique keys",
    tag="Messages",
    role=Role.CONSUME,
    may_wait=True,
    has_large_responses=True,
    text="Returns the message of each key's latest job, whether or not a consumer has received it. The request changes "
    "nothing, and the read is always linearizable.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: UniqueKeysBody}, examples={JSON: {"keys": ["doc-7", "doc-8"]}}),
    replies=(HttpReply(text="The messages.", body=KeyMessagesAnswer),),
    problems=("topic_not_found", "ambiguous_key", *PROBLEMS_OF_READS),
)


class UniqueKeysRoutes(Routes):
    """Handles the lookup of several unique keys."""

    def routes(self) -> list[Route]:
        return [Route(("POST",), "/v1/topics/{topic}/unique/lookup", self.look_up, LOOK_UP)]

    async def look_up(self, request: Request) -> Response:
        body = await self._read_body(request, UniqueKeysBody)
        check_wait(body.wait_ms, self._limits.long_poll_ms_max)
        await self._wait_min_index(request)
        asked = KeysRequest(
            topic=request.topic,
            keys=body.keys,
            partition_key=body.partition_key,
            seen=frozenset(body.seen),
            deadline_ms=request.deadline_ms,
            wait_ms=body.wait_ms,
            wait=request.wait,
            token_quota=request.caller.token_quota,
        )
        found = await self._service.look_up_keys(asked)
        return Response(encode(KeyMessagesAnswer([None if each is None else _shown(each) for each in found])))


def _shown(found: KeyMessage) -> KeyMessageAnswer:
    stored = found.message
    return KeyMessageAnswer(
        stored.id, found.version, msgspec.Raw(stored.message), msgspec.Raw(stored.headers or b"null")
    )
