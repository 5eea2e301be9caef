"""Shows the figures that a test has measured."""

import statistics
from collections.abc import Sequence


def show(what: str, seconds: Sequence[float]) -> None:
    in_ms = sorted(1000 * value for value in seconds)
    print(f"\n{what}: median {statistics.median(in_ms):.0f} ms, worst {in_ms[-1]:.0f} ms, of {len(in_ms)}")
