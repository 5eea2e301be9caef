"""What is shown of a run: medians as tables, and a picture of bars.

What lives here: the columns, and how figures become text.
Rules: the same columns make the table and the picture. What a server can't do has an empty cell.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape

from bench.peers.servers import BATCHES, FAILOVER, PUBLISH, PULL, Figures

Runs = dict[str, list[Figures]]
"""Name of a measurement -> figures of each round."""

WIDTH, LEFT, ROW, HEADING = 860, 230, 20, 34
OURS, THEIRS = "#e4572e", "#9aa5b1"


@dataclass(frozen=True, slots=True)
class Column:
    """One figure of each server."""

    title: str
    work: str
    key: str
    drawn: str = ""
    """Its heading in the picture; without one, it is not there."""


COLUMNS = (
    Column("single publishes/s", PUBLISH, "rate", "Single publishes a second"),
    Column("p50 ms", PUBLISH, "p50"),
    Column("p99 ms", PUBLISH, "p99"),
    Column("µs each", PUBLISH, "cost", "Processor time of all servers for a single publish, µs (less is better)"),
    Column("messages/s in batches", BATCHES, "rate", "Messages a second in batches"),
    Column("µs each", BATCHES, "cost"),
    Column("taken and acknowledged/s", PULL, "rate", "Messages that are taken and acknowledged a second"),
    Column("µs each", PULL, "cost"),
    Column(
        "leader killed: ms",
        FAILOVER,
        "pause",
        "From the end of the leader to the next acknowledgement, ms (less is better)",
    ),
)


def medians(runs: Runs) -> dict[str, Figures]:
    """Each figure by itself."""
    return {
        work: {key: statistics.median(each[key] for each in rounds) for key in rounds[0]}
        for work, rounds in runs.items()
    }


def shown(value: float | None) -> str:
    """Three digits, or all before the point."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def beside(servers: Mapping[str, dict[str, Figures]]) -> str:
    """All servers in Markdown, a row each."""
    lines = [f"| | {' | '.join(column.title for column in COLUMNS)} |", f"|---|{'---:|' * len(COLUMNS)}"]
    for title, found in servers.items():
        cells = (shown(found.get(column.work, {}).get(column.key)) for column in COLUMNS)
        lines.append(f"| {title} | {' | '.join(cells)} |")
    return "\n".join(lines)


def clients(servers: Mapping[str, dict[str, Figures]]) -> str:
    """What the clients needed of the same processors: whether it is they who were measured."""
    shares = ", ".join(f"{title} {shown(found[PUBLISH]['client'])}" for title, found in servers.items())
    return f"Processor time of the clients for a single publish, in µs: {shares}."


def by_role(found: dict[str, Figures], works: Mapping[str, str], suffix: str) -> str:
    """Ours in Markdown: what was measured through the leader beside the same through a follower."""
    columns = {"rate": "messages/s", "p50": "p50 ms", "p99": "p99 ms", "cost": "µs each", "leader": "µs of the leader"}
    titles = (f"{title}: leader | follower" for title in columns.values())
    lines = [f"| | {' | '.join(titles)} |", f"|---|{'---:|' * 2 * len(columns)}"]
    for work, text in works.items():
        cells = (shown(found[name].get(key)) for key in columns for name in (work, work + suffix))
        lines.append(f"| {text} | {' | '.join(cells)} |")
    return "\n".join(lines)


def picture(servers: Mapping[str, dict[str, Figures]], *, ours: str) -> str:
    """A group of bars for each column that is drawn, as an SVG document."""
    parts: list[str] = []
    y = 0
    for column in COLUMNS:
        values = [(title, found[column.work][column.key]) for title, found in servers.items() if column.work in found]
        if column.drawn and values:
            y += HEADING
            parts.append(f'<text x="0" y="{y - 8}" font-weight="bold">{escape(column.drawn)}</text>')
            parts += _bars(values, y, ours)
            y += ROW * len(values)
    size = f'viewBox="-10 0 {WIDTH} {y + 10}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">'
    background = f'<rect x="-10" width="{WIDTH}" height="{y + 10}" fill="#fff"/>'
    return "\n".join([head, background, *parts, "</svg>", ""])


def _bars(values: Sequence[tuple[str, float]], top: int, ours: str) -> Iterator[str]:
    longest = max(value for _, value in values)
    for place, (title, value) in enumerate(values):
        y, length = top + ROW * place, (WIDTH - LEFT - 90) * value / longest
        colour = OURS if title == ours else THEIRS
        yield f'<text x="{LEFT - 8}" y="{y + 12}" text-anchor="end">{escape(title)}</text>'
        yield f'<rect x="{LEFT}" y="{y}" width="{length:.1f}" height="{ROW - 4}" fill="{colour}"/>'
        yield f'<text x="{LEFT + length + 6:.1f}" y="{y + 12}">{shown(value)}</text>'
