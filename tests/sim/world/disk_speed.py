"""The latency of a simulated disk, which faults change during a run."""

from dataclasses import dataclass


@dataclass(slots=True)
class DiskSpeed:
    """The time that a disk takes for one step of a job.

    A step takes `step_us` plus up to `jitter_us`, and a fraction `slow_share` of the steps take up to `slow_us` more.
    The first step of a job takes `job_us` more. No step completes before `hung_until_us`.
    """

    step_us: int = 300
    jitter_us: int = 1500
    slow_share: float = 0.0
    slow_us: int = 50_000
    hung_until_us: int = 0
    job_us: int = 0
