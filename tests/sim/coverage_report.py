"""Adds up what a set of runs did, and finds the kinds and operations that never ran."""

from collections import Counter
from itertools import combinations
from typing import get_args

from rich.console import Console
from rich.table import Table

from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.flows import AdvanceFlows, ForwardSteps
from tests.sim.kinds import KINDS
from tests.sim.run import Report

ONLY_IN_OLD_JOURNALS = (AdvanceFlows, ForwardSteps)
"""No node proposes these from cluster version 14 on. The mixed model and the recorded histories apply them."""
OPERATIONS = tuple(each.__name__ for each in get_args(AnyOperation) if each not in ONLY_IN_OLD_JOURNALS)
"""These come from the codec, so a new operation is required as soon as it exists."""


class Coverage:
    def __init__(self) -> None:
        self.totals = Counter[str]()
        self.seeds = Counter[str]()
        """The number of runs in which each kind had an effect."""
        self.kinds = Counter[str]()
        self.shared = Counter[str]()
        self.operations = Counter[str]()
        self._pairs: set[tuple[str, str]] = set()

    def add(self, report: Report) -> None:
        self.totals += Counter(seeds=1) + report.totals
        self.seeds.update(list(+report.kinds))
        self.kinds += report.kinds
        self.shared += report.shared
        self.operations += report.operations
        self._pairs.update(combinations(sorted(+report.kinds), 2))

    def missing(self) -> list[str]:
        """Returns the kinds that never had an effect, and the operations that were never applied."""
        kinds = [name for name in KINDS if not self.kinds[name]]
        return kinds + [name for name in OPERATIONS if not self.operations[name]]

    def show(self, console: Console) -> None:
        kinds = Table("kind", "seeds", "effects", "on shared topics", "what it is", box=None)
        for name, kind in KINDS.items():
            shared = f"{self.shared[name]:,}" if self.shared[name] else ""
            kinds.add_row(name, f"{self.seeds[name]:,}", f"{self.kinds[name]:,}", shared, kind.about)
        console.print(kinds)
        possible = len(KINDS) * (len(KINDS) - 1) // 2 - sum(len(kind.excludes) for kind in KINDS.values())
        console.print(f"\n{len(self._pairs):,} of {possible:,} possible pairs of kinds have met.")
        console.print("\nOperations:", ", ".join(f"{name}={self.operations[name]:,}" for name in OPERATIONS))
        console.print("\nTotals:", ", ".join(f"{count:,} {name}" for name, count in self.totals.items()))
