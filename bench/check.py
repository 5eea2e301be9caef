"""Measures what the background check costs: the rate of publishes with and without it, and the longest step.

Turns with and without a check alternate on one cluster, because two clusters would differ more than the check costs.
The nodes' loops are metered in both kinds of turn.
"""

import json
import statistics
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.compare import running
from bench.falconq import FalconQ
from bench.stalls.run import STEP_MS_MAX
from bench.tables import markdown
from falconq_cluster.client import Client
from falconq_cluster.server.node.data_check import CheckLimits

SHARE_MAX = 0.05
MESSAGE_BYTES = 2000
BATCH = 200
JOURNAL_BYTES = 16 << 20
"""The journal is kept small, so that a pass is short."""
STORE_PERCENT = 30
"""A pass that has come this far has left the journal."""
PASS_S_MAX = 600
PLAIN = "not checking"


class Turn(NamedTuple):
    rate: float
    cost_us: float
    step_ms: float


class Metered(FalconQ):
    """Nodes that record their long steps."""

    def spawn(self, name: str, *command: str, **environment: str) -> None:
        steps = str(self.directory / f"steps-{name}.jsonl")
        environment |= {"FALCONQ_JOURNAL_BYTES_MAX": str(JOURNAL_BYTES), "FALCONQ_JOURNAL_SEGMENT_BYTES": str(2 << 20)}
        super().spawn(name, command[0], "-m", "bench.stalls.meter", steps, *command[3:], **environment)

    def rest(self) -> None:
        """Waits for the end of the compactions that the last turn has caused."""
        self._busy_s_when_quiet()

    def turn(self, seconds: float) -> Turn:
        """The cost excludes the time after the load, in which a check would go on."""
        began_s, busy_s = time.monotonic(), self.busy_s()
        load = self.singles(seconds)
        steps = (json.loads(line) for file in self.directory.glob("steps-*") for line in _whole_lines(file))
        step_ms = max((step_ms for at_s, step_ms, _cause in steps if at_s >= began_s), default=0)
        return Turn(load.count / load.seconds, 1e6 * (self.busy_s() - busy_s) / load.count, step_ms)


def _whole_lines(file: Path) -> list[str]:
    return file.read_text().split("\n")[:-1]


def _percents(client: Client) -> list[int]:
    """The progress of the members that are checking."""
    checks = (member.report.check for member in client.cluster().nodes if member.report is not None)
    return [check.percent for check in checks if check is not None and check.percent is not None]


def _wait(is_done: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + PASS_S_MAX
    while not is_done():
        if time.monotonic() > deadline_s:
            raise TimeoutError("the check makes no progress")
        time.sleep(0.2)


def measure(rounds: int, seconds: float) -> tuple[str, bool]:
    """Returns the report, and whether the check kept within its bounds."""
    turns: dict[str, list[Turn]] = {PLAIN: [], "checking the journal": [], "checking the store": []}
    with running(Metered) as nodes, Client(nodes.url) as client:
        stored_bytes = max(3 * JOURNAL_BYTES, 4 * seconds * CheckLimits().store_check_bytes_per_s)
        for _ in range(int(stored_bytes / MESSAGE_BYTES / BATCH)):
            client.publish_batch("old", ["x" * MESSAGE_BYTES] * BATCH)
        nodes.singles(seconds)
        nodes.rest()
        turns[PLAIN].append(nodes.turn(seconds))
        for _ in range(rounds):
            nodes.rest()
            client.check_data()
            turns["checking the journal"].append(nodes.turn(seconds))
            _wait(lambda: min(_percents(client), default=100) >= STORE_PERCENT)
            turns["checking the store"].append(nodes.turn(seconds))
            if not _percents(client):
                raise RuntimeError("the check ended before its turn did")
            _wait(lambda: not _percents(client))
            turns[PLAIN].append(nodes.turn(seconds))
    # The rate drifts as the store grows, so each turn is compared with the plain ones before and after it.
    around = [statistics.mean(turn.rate for turn in pair) for pair in pairwise(turns[PLAIN])]
    shares = {
        title: statistics.median(1 - turn.rate / rate for turn, rate in zip(each, around, strict=True))
        for title, each in turns.items()
        if title != PLAIN
    }
    step_ms = max(turn.step_ms for title in shares for turn in turns[title])
    return _report(turns, shares), max(shares.values()) <= SHARE_MAX and step_ms <= STEP_MS_MAX


def _report(turns: dict[str, list[Turn]], shares: dict[str, float]) -> str:
    rows = []
    for title, each in turns.items():
        rates, costs, steps = zip(*each, strict=True)
        rate = f"{statistics.median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"
        share = f"{shares[title]:.1%}" if title in shares else ""
        rows.append((title, rate, share, f"{statistics.median(costs):.1f}", f"{max(steps):.0f}"))
    return markdown(("all members", "publishes a second", "lost", "CPU per message, µs", "longest step, ms"), rows)
