"""What all Server-Sent Events share (WHATWG HTML, section 9.2), and the refusals that a browser can follow.

No blank line follows a comment or `retry`, because some libraries would report an empty event.
"""

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import EVENT_STREAM, Response
from falconq_cluster.server.gateway.http.routing import Request

RETRY = b"retry: 1000\n"
"""Tells clients to reconnect after a second, which leaves time for a leader election of about half a second."""
HEARTBEAT = b": heartbeat\n"


def data_lines(json: bytes) -> bytes:
    """Line breaks inside JSON are white space, so an event can be split there into `data` lines."""
    return b"".join(b"data: " + line + b"\n" for line in json.splitlines())


def goodbye(reason: str, **more: object) -> bytes:
    """Returns the last event of a stream."""
    return b"event: goodbye\ndata: " + msgspec.json.encode({"reason": reason, **more}) + b"\n\n"


def is_of_event_source(request: Request) -> bool:
    """Returns whether the request is for a stream, and has the two headers that every browser's `EventSource` sends."""
    headers = request.all_headers
    is_of_browser = headers.get("Accept") == EVENT_STREAM and headers.get("Cache-Control") == "no-cache"
    return request.operation.is_stream and is_of_browser


def refusal_for_event_source(request: Request, error: FalconQError) -> Response | None:
    """Returns a stream that ends at once if an `EventSource` should try again, and otherwise None.

    An `EventSource` gives up for good after any status but 200 (section 9.2.3), whereas it reconnects after an end.
    """
    is_temporary = error.code.is_retryable or error.code.code == "unknown_outcome"
    if not is_temporary or not is_of_event_source(request):
        return None
    # Behind a load balancer, only a new connection can reach another node.
    headers = {"Cache-Control": "no-store", "Connection": "close"}
    return Response(RETRY + goodbye("draining"), content_type=EVENT_STREAM, headers=headers)
