"""What reading and appending share: the stream's path, and the headers of its responses."""

from falconq_cluster.server.broker.api.following import StreamPosition

PATH = "/v1/topics/{topic}/stream"
NEXT_OFFSET = "Stream-Next-Offset"
PRIVATE = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
}
"""No cache may keep messages, and no page of another site may embed them."""


def headers_at(position: StreamPosition) -> dict[str, str]:
    """Returns the headers of a response after which a reader continues at this position."""
    return {**PRIVATE, NEXT_OFFSET: position.text}
