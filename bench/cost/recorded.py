"""The figures that no path may outgrow, in `recorded.json`.

A figure is the ratio of a path's instructions to those of a reference revision, which each run counts as well. Another
processor, interpreter or library changes both counts nearly alike, so the ratio holds on other machines. The figures
are those of an optimised Python 3.14. One without optimisations can raise a ratio by 2.5 %, and so fail.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

FILE = Path(__file__).with_name("recorded.json")
GROWTH_MAX = 0.02
NOISE = 0.005
"""A smaller change is not recorded, so that a commit touches only the figures that it has moved."""


@dataclass(frozen=True, slots=True)
class Figure:
    ratio: float
    reason: str
    """Why the figure was last raised."""


@dataclass(slots=True)
class Recorded:
    reference: str
    figures: dict[str, Figure]

    @classmethod
    def read(cls, file: Path = FILE) -> Recorded:
        stored = json.loads(file.read_text())
        return cls(stored["reference"], {name: Figure(**figure) for name, figure in stored["figures"].items()})

    def write(self, file: Path = FILE) -> None:
        file.write_text(json.dumps(asdict(self), indent=2) + "\n")

    def growth(self, name: str, ratio: float) -> float:
        """Returns by what share a path exceeds its figure. It is infinite for a path that has none."""
        return ratio / self.figures[name].ratio - 1 if name in self.figures else float("inf")

    def grown(self, ratios: Mapping[str, float]) -> list[str]:
        """Returns the paths that fail the check."""
        return [name for name, ratio in ratios.items() if self.growth(name, ratio) > GROWTH_MAX]

    def update(self, ratios: Mapping[str, float], reason: str) -> None:
        """Lowers the figures of paths that have become cheaper. Only with a reason does it raise the others."""
        for name, ratio in ratios.items():
            growth = self.growth(name, ratio)
            if growth < -NOISE:
                self.figures[name] = Figure(round(ratio, 3), self.figures[name].reason)
            elif growth > NOISE and reason.strip():
                self.figures[name] = Figure(round(ratio, 3), reason.strip())
