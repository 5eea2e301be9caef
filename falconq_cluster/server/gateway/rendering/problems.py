"""Renders errors as problem+json responses (RFC 9457).

`Retry-After` is the time until a retry can succeed if the error knows it, and 1 second otherwise.
"""

import structlog

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import PROBLEM_JSON, Response
from falconq_cluster.server.broker.quotas.token_quotas import CONNECTIONS
from falconq_cluster.server.gateway.declarations import RETRY_STATUSES
from falconq_cluster.server.gateway.http.routing import Route
from falconq_cluster.server.gateway.rendering.answers import encode_problem
from falconq_cluster.server.storage.store import StoreClosedError

log = structlog.get_logger(__name__)

NO_ROUTE = "none"
"""Label of requests to unknown routes."""
RETRY_AFTER_MS = "retryAfterMs"
"""The member of an error's details that says how long to wait before a retry."""
RETRY_MS_DEFAULT = 1000


def error_of_defect(method: str, route: Route | None, error: Exception) -> FalconQError:
    """Logs an unexpected exception, and returns the error that its client may see."""
    if isinstance(error, StoreClosedError):
        reason = "the node's store is being replaced by a snapshot, or the node is stopping"
        if route is not None and route.operation(method).changes:
            return FalconQError("unknown_outcome", f"{reason}; the request may have taken effect, so check or retry")
        return FalconQError("not_ready", f"{reason}; retry, or use another node")
    log.error("request_failed", method=method, route=route.pattern if route else NO_ROUTE, exc_info=error)
    return FalconQError("internal", "internal error; the node's log has the details")


def problem(error: FalconQError) -> Response:
    headers: dict[str, str] = {}
    if error.code.status in RETRY_STATUSES:
        headers["Retry-After"] = str(retry_seconds(error))
    if error.code.code == "method_not_allowed":
        headers["Allow"] = str(error.details["allow"])
    if error.code.code == "unauthenticated":
        headers["WWW-Authenticate"] = "Bearer"
    if CONNECTIONS in error.details or error.code.is_of_node:
        headers["Connection"] = "close"
    headers["Cache-Control"] = "no-store"
    return Response(encode_problem(error), status=error.code.status, content_type=PROBLEM_JSON, headers=headers)


def retry_seconds(error: FalconQError) -> int:
    """Returns the whole seconds until a retry may succeed, at least 1."""
    return max(1, -(-retry_ms(error) // 1000))


def retry_ms(error: FalconQError) -> int:
    """Returns the milliseconds until a retry may succeed."""
    wait_ms = error.details.get(RETRY_AFTER_MS, RETRY_MS_DEFAULT)
    assert isinstance(wait_ms, int)
    return wait_ms
