"""Responses that clients cache and revalidate: they have an `ETag`, and get 304 while it is current."""

import hashlib
from collections.abc import Mapping

import msgspec

from falconq_cluster.server.broker.api.response import NO_HEADERS, Response
from falconq_cluster.server.gateway.declarations import Text
from falconq_cluster.server.gateway.http.routing import Request

IF_NONE_MATCH = Text(name="If-None-Match", text="Known `ETag`; the response is 304 if it is still current.")
REVALIDATE = {"Cache-Control": "no-cache"}
"""Caches store the response but revalidate it on each use, because a new release may change it."""


class Tagged(msgspec.Struct, frozen=True):
    """A body with the hash of its bytes. Nodes with the same release and settings compute the same hash."""

    body: bytes
    content_type: str
    tag: str


def tagged(body: bytes, content_type: str) -> Tagged:
    return Tagged(body, content_type, f'W/"{hashlib.sha256(body).hexdigest()[:32]}"')


def revalidated(request: Request, known: Tagged, more: Mapping[str, str] = NO_HEADERS) -> Response:
    """Returns the body, or 304 if the client already has it (RFC 9110 section 13.1.2)."""
    headers = {"ETag": known.tag, **REVALIDATE, **more}
    tags = [part.strip().removeprefix("W/") for part in (request.header(IF_NONE_MATCH.name) or "").split(",")]
    if known.tag.removeprefix("W/") in tags or tags == ["*"]:
        return Response(b"", status=304, headers=headers)
    return Response(known.body, content_type=known.content_type, headers=headers)
