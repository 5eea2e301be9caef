"""Times as answers show them."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache


@lru_cache(maxsize=4096)
def rfc3339(time_ms: int) -> str:
    """The time in UTC, such as 2026-01-31T12:00:00.000Z; cached, since messages of one answer share few times."""
    return f"{_second(time_ms // 1000)}.{time_ms % 1000:03d}Z"


@lru_cache(maxsize=4096)
def _second(seconds: int) -> str:
    """Cached, because messages of one answer share few seconds and formatting one takes 1 us."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()[:19]
