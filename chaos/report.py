"""Writes a run's report as one self-contained HTML page, and an index of all runs.

The report has a timeline, each client's longest pause during each fault, the verdict, and the command that
repeats the run.
"""

from html import escape
from pathlib import Path

from chaos.judge.judge import Verdict
from chaos.judge.operations import NANOSECONDS, History
from chaos.pauses import pauses, pauses_by_class

WIDTH, HEIGHT, LEFT, BAND = 1100, 220, 60, 26
CHARACTER_WIDTH = 7
BUCKETS = 220
STYLE = (
    "body{font:15px/1.5 system-ui,sans-serif;margin:2rem auto;max-width:1180px;color:#1d2430}table{border-collapse:"
    "collapse}td,th{padding:.2rem .8rem;border-bottom:1px solid #dde;text-align:left}pre{background:#f4f5f8;padding:"
    "1rem;overflow:auto}.valid{color:#12722f}.invalid{color:#b3141f}.void{color:#8a5a00}"
)


def percentile(values: list[float], percent: int) -> float:
    """Returns the nearest-rank percentile. `values` must be sorted and not empty."""
    return values[-(-len(values) * percent // 100) - 1]


def pause_tables(history: History) -> str:
    """Returns a table of the classes of fault and one of all faults, each with a column for each meter."""

    def cells(found: dict[str, float]) -> str:
        return "".join(f"<td>{found[meter]:.2f} s</td>" if meter in found else "<td></td>" for meter in history.waits)

    meters = "".join(f"<th>{escape(meter)}</th>" for meter in history.waits)
    classes = "".join(
        f"<tr><td>{escape(mode)}</td><td>{count}</td>{cells({meter: each[-1] for meter, each in found.items()})}</tr>"
        for mode, count, found in pauses_by_class(history)
    )
    faults = "".join(
        f"<tr><td>{escape(fault.name)}</td><td>{escape(fault.mode)}</td><td>{history.moment(fault.start)}</td>"
        f"<td>{(fault.end - fault.start) / NANOSECONDS:.1f} s</td>{cells(pauses(history, fault))}</tr>"
        for fault in history.faults
    )
    return (
        "<h2>Longest pause of a client</h2><p>This is the longest time that one publish took, with its retries. The "
        "client of a member uses no other address, so it waits for as long as that member is out.</p>"
        f"<table><tr><th>class</th><th>faults</th>{meters}</tr>{classes}</table>"
        "<details><summary>Each fault</summary><table><tr><th>fault</th><th>class</th><th>start</th><th>duration</th>"
        f"{meters}</tr>{faults}</table></details>"
    )


def timeline(history: History) -> str:
    """Draws throughput, latency, faults and changes of leader as SVG.

    The judge also runs on the nodes' own image, which has no library for charts.
    """
    length = max(1, history.end - history.start)
    taken: list[list[float]] = [[] for _ in range(BUCKETS)]
    for publish in history.publishes.values():
        if publish.end is not None:
            place = min(BUCKETS - 1, (publish.end - history.start) * BUCKETS // length)
            taken[place].append((publish.end - publish.start) / NANOSECONDS * 1000)
    for values in taken:
        values.sort()
    counts = [float(len(values)) for values in taken]
    half, most = ([percentile(values, percent) if values else 0.0 for values in taken] for percent in (50, 99))

    def across(moment: int) -> float:
        return LEFT + (moment - history.start) / length * (WIDTH - LEFT)

    size = f'viewBox="0 0 {WIDTH} {HEIGHT + BAND * 2}" font-family="system-ui,sans-serif" font-size="11"'
    parts = [f'<svg {size} role="img" aria-label="Timeline of the run">']
    for fault in history.faults:
        left, right = across(fault.start), across(fault.end)
        name = escape(fault.name)
        parts.append(
            f'<rect x="{left:.1f}" y="0" width="{max(1.5, right - left):.1f}" height="{HEIGHT}" fill="#e4572e" '
            f'fill-opacity=".16"><title>{name}: {escape(fault.mode)}</title></rect>'
        )
    for values, top, colour in (
        (counts, max(1.0, *counts), "#2b59c3"),
        (half, max(1.0, *most), "#7b8794"),
        (most, max(1.0, *most), "#8a5a00"),
    ):
        points = " ".join(
            f"{LEFT + (place + 0.5) / BUCKETS * (WIDTH - LEFT):.1f},{HEIGHT - value / top * (HEIGHT - 20):.1f}"
            for place, value in enumerate(values)
        )
        parts.append(f'<polyline fill="none" stroke="{colour}" stroke-width="1.4" points="{points}"/>')
    seconds = length / NANOSECONDS
    rate = max(counts) / (seconds / BUCKETS)
    parts.append(f'<text x="0" y="12" fill="#2b59c3">{rate:.0f}/s</text>')
    parts.append(f'<text x="0" y="28" fill="#8a5a00">{max(most):.0f} ms</text>')
    free_from = 0.0
    for moment, node in history.leaders:
        x, name = across(moment), escape(node)
        parts.append(
            f'<line x1="{x:.1f}" x2="{x:.1f}" y1="{HEIGHT}" y2="{HEIGHT + 8}" stroke="#12722f" stroke-width="2">'
            f"<title>{name}</title></line>"
        )
        if x >= free_from:  # A name that would cover the one before it is only in the tooltip.
            parts.append(f'<text x="{x:.1f}" y="{HEIGHT + 20}" fill="#12722f">{name}</text>')
            free_from = x + CHARACTER_WIDTH * (len(name) + 1)
    for tenth in range(11):
        x = LEFT + tenth / 10 * (WIDTH - LEFT - 30)
        parts.append(f'<text x="{x:.1f}" y="{HEIGHT + BAND + 18}" fill="#555">{seconds * tenth / 10:.0f} s</text>')
    return "".join(parts) + "</svg>"


def write_report(target: Path, history: History, verdict: Verdict, *, repeat: str, pictures: str = "") -> None:
    """Writes `report.html` into the run's directory, and `index.html` beside it. `pictures` is further HTML."""
    lines = "\n".join(verdict.describe())
    (target / "report.html").write_text(
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{escape(target.name)}: {verdict.kind}</title>'
        f'<link rel="icon" href="data:,"><style>{STYLE}</style><h1>{escape(target.name)}: '
        f'<span class="{verdict.kind}">{verdict.kind}</span></h1><p>Blue: acknowledgements. '
        f"Grey and brown: p50 and p99 of their latency. "
        f"Red: faults. Green: the leader.</p>{timeline(history)}{pause_tables(history)}{pictures}<h2>Verdict</h2>"
        f"<pre>{escape(lines)}</pre><h2>To repeat the run</h2><pre>{escape(repeat)}</pre></html>\n"
    )
    (target / "verdict").write_text(verdict.kind)
    found = sorted(path.parent for path in target.parent.glob("*/report.html"))
    items = "".join(
        f'<li><a href="{escape(path.name)}/report.html">{escape(path.name)}</a>: '
        f'<span class="{kind}">{kind}</span></li>'
        for path in found
        for kind in [(path / "verdict").read_text()]
    )
    (target.parent / "index.html").write_text(
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>Runs</title><link rel="icon" href="data:,">'
        f"<style>{STYLE}</style><h1>Runs</h1><ul>{items}</ul></html>\n"
    )
