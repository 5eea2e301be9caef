"""Plain publishes: one JSON message and nothing that needs a wait or a decision of its own.

Rules:
- The route's handler answers every other publish, and each one that can't be proposed.
- A plain publish needs no task and no future: a callback answers it when its entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from falconq_cluster.auth.caller import Caller
from falconq_cluster.broker.api.messages import Published
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.http.heads import Head
from falconq_cluster.gateway.parsing.fields import check_content_type, read_name
from falconq_cluster.gateway.parsing.json_bounds import SLICE_BYTES
from falconq_cluster.gateway.parsing.plain_batch import read_plain_one
from falconq_cluster.gateway.ports import Begun, Service

Done = Callable[[Published | FalconQError], None]


class PlainPublishes:
    """Begins publishes without a handler."""

    def __init__(self, service: Service, *, json_depth_max: int) -> None:
        self._service = service
        self._json_depth_max = json_depth_max

    def begin(
        self,
        head: Head,
        data: bytes,
        *,
        caller: Caller,
        deadline_ms: int,
        done: Done,
    ) -> Begun | None:
        """Proposes the message; `done` gets its position later. None if the handler has to answer."""
        topic = head.variables["topic"]
        if len(data) > SLICE_BYTES or not _is_valid(topic, head.headers.get("Content-Type")):
            return None
        read = read_plain_one(data, depth_max=self._json_depth_max)
        if read is None:
            return None
        message, priority, partition_key = read
        size = len(message) + len(partition_key or "")
        try:
            caller.check(size)
            begun = self._service.begin_publish(
                topic, message, priority, partition_key, deadline_ms=deadline_ms, done=done
            )
        except FalconQError:
            return None
        if begun is not None:
            caller.take(1, size)
        return begun


@lru_cache(maxsize=1024)
def _is_valid(topic: str, content_type: str | None) -> bool:
    try:
        read_name(topic, "topic")
        check_content_type(content_type, None)
    except FalconQError:
        return False
    return True
