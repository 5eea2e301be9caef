"""Names each route of the OpenAPI document with the part of the soak that uses it, or the reason why none does.

A soak fails for a route that it never used, but it runs only before a release. `make test` therefore requires that
each route is named here, so that a new one gets its place in the soak at once. The easiest place is a script.
"""

from tests.cluster.support.clients import described

SCRIPT_ROUTES = {
    "GET /v1/topics/{topic}/messages",
    "POST /v1/topics/{topic}/messages",
    "GET /topic/{topic}/peek",
    "GET /v1/topics/{topic}/stream",
    "POST /v1/apply",
    "PUT /v1/topics/{topic}",
    "PATCH /v1/topics/{topic}",
    "DELETE /v1/topics/{topic}",
    "POST /v1/topics/{topic}/purge",
    "DELETE /v1/topics/{topic}/outcomes",
    "GET /v1/topics/{topic}/messages/{id}",
    "PATCH /v1/topics/{topic}/messages/{id}",
    "DELETE /v1/topics/{topic}/messages/{id}",
    "GET /v1/topics/{topic}/unique",
    "DELETE /v1/topics/{topic}/unique",
    "POST /v1/topics/{topic}/unique/lookup",
    "GET /v1/topics/{topic}/messages/{id}/steps",
    "GET /v1/topics/{topic}/messages/{id}/steps/progress",
    "POST /v1/topics/{topic}/messages/{id}/steps/cancel",
    "POST /v1/topics/{topic}/messages/{id}/steps/retry",
    "POST /v1/topics/{topic}/messages/{id}/steps/answer",
    "POST /v1/topics/{topic}/consumers/{consumer}/reopen",
    "GET /v1/topics/{topic}/flows",
    "GET /v1/topics/{topic}/flows/due",
    "POST /v1/topics/{topic}/messages:batch",
    "PUT /v1/topics/{topic}/consumers/{consumer}",
    "PATCH /v1/topics/{topic}/consumers/{consumer}",
    "DELETE /v1/topics/{topic}/consumers/{consumer}",
    "GET /v1/topics/{topic}/consumers/{consumer}/position",
    "POST /v1/topics/{topic}/consumers/{consumer}/seek",
    "POST /v1/topics/{topic}/consumers/{consumer}/pause",
    "POST /v1/topics/{topic}/consumers/{consumer}/resume",
    "GET /v1/topics/{topic}/consumers/{consumer}/jobs",
    "POST /v1/topics/{topic}/consumers/{consumer}/jobs/retry",
    "POST /v1/topics/{topic}/consumers/{consumer}/jobs/give-up",
    "POST /v1/topics/{topic}/consumers/{consumer}/jobs/cancel",
    "GET /v1/topics/{topic}/consumers/{consumer}/workers",
    "GET /v1/topics/{topic}/consumers/{consumer}/keys",
    "GET /v1/topics/{topic}/key-limits",
    "POST /v1/topics/{topic}/key-limits",
    "GET /v1/topics/{topic}/dead-letters",
    "POST /v1/topics/{topic}/dead-letters/{id}/redrive",
    "POST /v1/topics/{topic}/dead-letters/delete",
    "DELETE /v1/topics/{topic}/dead-letters/{id}",
    "POST /v1/topics/{topic}/consumers/{consumer}/pull",
    "POST /v1/pull",
    "GET /topic/{topic}/consume",
    "POST /topic/{topic}/consume",
    "POST /v1/topics/{topic}/consumers/{consumer}/ack",
    "POST /v1/topics/{topic}/consumers/{consumer}/forward",
}
"""The scripts use these, which tests/cluster/long_checks/test_soak_scripts.py checks on a real node."""

ACTOR_ROUTES = {
    "POST /topic/{topic}/publish",
    "POST /v1/topics/{topic}/messages:wait",
    "POST /v1/topics/{topic}/sink",
    "POST /v1/topics/{topic}/stream",
    "GET /topics",
    "GET /topics/{topic}/partitions",
    "GET /v1/topics",
    "GET /v1/topics/{topic}",
    "GET /v1/topics/{topic}/sqs-queue",
    "PUT /v1/topics/{topic}/sqs-queue",
    "GET /v1/topics/{topic}/delayed-messages",
    "GET /v1/topics/{topic}/consumers",
    "GET /v1/topics/{topic}/consumers/{consumer}",
    "GET /v1/topics/{topic}/consumers/{consumer}/leases",
    "POST /v1/topics/{topic}/dead-letters:redrive",
    "GET /v1/topics/{topic}/schedules",
    "GET /v1/topics/{topic}/schedules/{schedule}",
    "PUT /v1/topics/{topic}/schedules/{schedule}",
    "DELETE /v1/topics/{topic}/schedules/{schedule}",
    "POST /v1/topics/{topic}/schedules/{schedule}/pause",
    "POST /v1/topics/{topic}/schedules/{schedule}/resume",
    "POST /v1/topics/{topic}/schedules/{schedule}/run",
    "GET /v1/cluster/schedules",
    "GET /v1/topics/{topic}/consumers/{consumer}/events",
    "GET /livez",
    "GET /readyz",
    "GET /v1/health/quorum-critical",
    "GET /v1/cluster",
    "POST /v1/cluster/leader",
    "POST /v1/cluster/clock:reset",
    "POST /v1/cluster/data:check",
    "GET /metrics",
    "GET /v1/tokens",
    "POST /v1/tokens",
    "GET /v1/tokens/{token}/keys",
    "GET /v1/tokens/{token}/schedules",
    "PATCH /v1/tokens/{token}",
    "DELETE /v1/tokens/{token}",
    "GET /v1/shards",
    "GET /v1/shards/{shard}/families",
    "GET /v1/families/{family}",
    "GET /v1/cluster/events",
    "GET /v1/cluster/overview",
    "GET /v1/cluster/activity",
    "GET /v1/cluster/topics",
    "GET /v1/cluster/consumers",
}
"""The other actors and the faults use these."""

SHARD_ROUTES = {
    *("POST /v1/shards", "PATCH /v1/shards/{shard}", "PUT /v1/families/{family}"),
    *("POST /v1/shards/{shard}/moves", "GET /v1/shards/{shard}/moves", "GET /v1/cluster/backup"),
}
"""Only a run with shards uses these."""

UNUSED_ROUTES = {
    # These serve static files.
    *("GET /", "GET /dashboard", "GET /dashboard/{file}", "GET /v1/docs", "GET /v1/openapi.json"),
    # The simulation and tests/cluster change members, remove shards and restore shard 0.
    *("POST /v1/cluster/members", "DELETE /v1/cluster/members/{member}"),
    *("DELETE /v1/shards/{shard}", "POST /v1/shards:adopt"),
    # They also accept restored shards, and abort moves.
    *("POST /v1/shards/{shard}/accept", "POST /v1/shards/{shard}/moves:abort"),
}


def documented_routes() -> set[str]:
    """Returns all routes of a node. It needs a running event loop."""
    paths = described().document["paths"]
    return {f"{method.upper()} {path}" for path in paths for method in paths[path]}
