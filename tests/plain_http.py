"""A minimal JSON client, for tests that want one request with its status and no retry.

Every request has a timeout. An unreachable node gives a result, not an exception.
"""

import http.client
import json
from dataclasses import dataclass
from typing import Any

TIMEOUT_SECONDS = 15.0
UNREACHABLE = 0


@dataclass(frozen=True, slots=True)
class Reply:
    """A response. Its status is UNREACHABLE if none arrived."""

    status: int
    body: dict[str, Any]


def call(method: str, port: int, path: str, body: dict[str, object] | None = None) -> Reply:
    """Sends one request to a node on this machine."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)
    try:
        data = None if body is None else json.dumps(body)
        connection.request(method, path, data, {"Content-Type": "application/json"} if data else {})
        response = connection.getresponse()
        content = json.loads(response.read())
        return Reply(response.status, content if isinstance(content, dict) else {})
    except OSError, http.client.HTTPException, ValueError:
        return Reply(UNREACHABLE, {})
    finally:
        connection.close()
