"""Formats times for responses and message headers."""

from datetime import UTC, datetime
from functools import lru_cache


@lru_cache(maxsize=4096)
def rfc3339(time_ms: int) -> str:
    """Formats a time in UTC, such as 2026-01-31T12:00:00.000Z. The messages of one response share few times."""
    return f"{_second(time_ms // 1000)}.{time_ms % 1000:03d}Z"


@lru_cache(maxsize=4096)
def _second(seconds: int) -> str:
    """Formats the seconds. The result is cached, because formatting takes a microsecond."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()[:19]
