"""Marks the response to an action that had nothing to do, so that the dashboard and the commands can say so."""

from msgspec.structs import replace

from falconq_cluster.server.broker.api.response import Response

UNCHANGED = "FalconQ-Unchanged"


def noting_unchanged(response: Response, reason: str | None) -> Response:
    """`reason` is None if something has changed. It becomes a header, so it must hold no text of a user."""
    return response if reason is None else replace(response, headers={**response.headers, UNCHANGED: reason})
