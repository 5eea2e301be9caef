"""Measures what the background check costs: the rate of publishes with and without it, and the longest step.

Turns with and without a check alternate on one cluster, because two clusters would differ more than the check costs.
The nodes' loops are metered in both kinds of turn.
"""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from bench.compare import running
from bench.falconq import FalconQ
from bench.stalls.run import STEP_MS_MAX
from falconq_cluster.client import Client
from falconq_cluster.node.data_check import CheckLimits

SHARE_MAX = 0.05
MESSAGE_BYTES = 2000
BATCH = 200


class Turn(NamedTuple):
    rate: float
    cost_us: float
    step_ms: float


class Metered(FalconQ):
    """Nodes that record their long steps."""

    def spawn(self, name: str, *command: str, **environment: str) -> None:
        steps = str(self.directory / f"steps-{name}.jsonl")
        super().spawn(name, command[0], "-m", "bench.stalls.meter", steps, *command[3:], **environment)

    def turn(self, seconds: float) -> Turn:
        """The cost excludes the time after the load, in which a check would go on."""
        began_s, busy_s = time.monotonic(), self.busy_s()
        load = self.singles(seconds)
        steps = (json.loads(line) for file in self.directory.glob("steps-*") for line in _whole_lines(file))
        step_ms = max((step_ms for at_s, step_ms, _cause in steps if at_s >= began_s), default=0)
        return Turn(load.count / load.seconds, 1e6 * (self.busy_s() - busy_s) / load.count, step_ms)


def _whole_lines(file: Path) -> list[str]:
    return file.read_text().split("\n")[:-1]


def _checking_count(client: Client) -> int:
    reports = (member.report for member in client.cluster().nodes)
    return sum(
        report is not None and report.check is not None and report.check.percent is not None for report in reports
    )


def measure(rounds: int, seconds: float) -> tuple[str, bool]:
    """Returns the report, and whether the check kept within its bounds."""
    plain, checked = [], []
    with running(Metered) as nodes, Client(nodes.url) as client:
        assert isinstance(nodes, Metered)
        stored_bytes = 2 * seconds * CheckLimits().store_check_bytes_per_s
        for _ in range(int(stored_bytes / MESSAGE_BYTES / BATCH) + 1):
            client.publish_batch("old", ["x" * MESSAGE_BYTES] * BATCH)
        nodes.singles(seconds)
        for number in range(rounds):
            if number % 2 == 0:  # The order alternates, because the rate drifts as the store grows.
                plain.append(nodes.turn(seconds))
            client.check_data()
            checked.append(nodes.turn(seconds))
            if _checking_count(client) < len(client.cluster().nodes):
                raise RuntimeError("a check ended before its turn did")
            while _checking_count(client):
                time.sleep(0.2)
            if number % 2 == 1:
                plain.append(nodes.turn(seconds))
    share = statistics.median(1 - one.rate / other.rate for one, other in zip(checked, plain, strict=True))
    is_met = share <= SHARE_MAX and max(turn.step_ms for turn in checked) <= STEP_MS_MAX
    return "\n".join(_report(plain, checked, share)), is_met


def _report(plain: list[Turn], checked: list[Turn], share: float) -> Iterator[str]:
    yield "| | publishes a second | CPU per message, µs | longest step, ms |\n|---|---:|---:|---:|"
    for title, turns in (("no check", plain), ("all members check", checked)):
        rates, costs, steps = zip(*turns, strict=True)
        rate = f"{statistics.median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"
        yield f"| {title} | {rate} | {statistics.median(costs):.1f} | {max(steps):.0f} |"
    yield f"\nThe check takes {share:.1%} of the rate, as the median of the pairs of turns."
