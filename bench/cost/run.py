"""Counts the instructions for a message on each main path, and compares them with the recorded figures."""

import re
import sys

from bench.cost import counting
from bench.cost.paths import PATHS
from bench.cost.recorded import GROWTH_MAX, Recorded
from bench.tables import markdown


def measure(only: str, against: str | None, *, records: bool, reason: str) -> tuple[str, bool]:
    """Returns the report, and whether a path has grown too much."""
    names = [name for name in PATHS if re.search(only, name)]
    if not names:
        sys.exit(f"No path matches {only!r}. The paths are {', '.join(PATHS)}.")
    recorded = Recorded.read()
    revisions = list(dict.fromkeys(filter(None, (against, recorded.reference))))
    own, others = counting.count(names, revisions)
    ratios = {name: own[name] / others[recorded.reference][name] for name in names}

    columns = ["path", "work", *revisions, "this tree", *(f"against {each}" for each in revisions), "against recorded"]
    rows = []
    for name in names:
        counts = [each[name] for each in others.values()]
        figures = [f"{count:,.0f}" for count in (*counts, own[name])] + [f"{own[name] / each:.3f}" for each in counts]
        rows.append([name, PATHS[name].title, *figures, f"{100 * recorded.growth(name, ratios[name]):+.1f} %"])
    lines = ["Instructions for a message, of three nodes and their clients:", "", markdown(columns, rows, texts=2)]

    if records:
        recorded.update(ratios, reason)
        recorded.write()
    if grown := recorded.grown(ratios):
        lines += [
            "",
            f"These paths exceed their recorded figures by more than {100 * GROWTH_MAX:g} %: {', '.join(grown)}.",
            "Make them cheaper, or record why they must cost more:",
            f"""    make bench ARGS="cost --only '{"|".join(grown)}' --record --reason '...'\"""",
        ]
    return "\n".join(lines), bool(grown)
