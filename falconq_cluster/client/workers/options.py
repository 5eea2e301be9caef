"""The options of a worker, and their defaults."""

from __future__ import annotations

from dataclasses import dataclass

from falconq_cluster.client.calls.queues import LEASES_MAX

CONCURRENCY = 10
LEASE_MS = 30_000
"""The default lease duration of topics. A worker uses it until it has read its consumer's or topic's setting."""
WAIT_MS = 1_000
"""The long poll is short, because a stopping worker waits for it to end."""
STOP_S = 25.0
"""Kubernetes, ECS and Heroku kill a process 30 s after SIGTERM, and its jobs must be released before that."""
WARN_AFTER_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of a worker, which `Client.worker` describes."""

    concurrency: int
    lease_ms: int | None
    wait_ms: int
    stop_s: float | None
    pull_max: int = LEASES_MAX
    time_limit_s: float | None = None
    warn_after_s: float = WARN_AFTER_S
    lease_ahead: bool = True
    name: str | None = None

    def __post_init__(self) -> None:
        if self.concurrency < 1 or not 1 <= self.pull_max <= LEASES_MAX:
            given = f"not {self.concurrency} and {self.pull_max}"
            raise ValueError(f"concurrency must be at least 1 and pull_max from 1 to {LEASES_MAX}, {given}")
        if self.time_limit_s is not None and not self.time_limit_s > 0:
            raise ValueError(f"time_limit_s must be above 0, or None for no limit, not {self.time_limit_s}")
        if not self.warn_after_s > 0:
            raise ValueError(f"warn_after_s must be above 0, or math.inf for no warning, not {self.warn_after_s}")
