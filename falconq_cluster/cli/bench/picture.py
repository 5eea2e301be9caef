"""Latency over time as an SVG picture, with all that happened to the cluster.

Rules:
- Latencies are on a logarithmic scale, so that a pause of seconds does not flatten all else.
- It needs nothing from elsewhere.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from html import escape

from falconq_cluster.cli.bench.figures import Event, Point

WIDTH, HEIGHT = 960, 420
LEFT, RIGHT, TOP, BOTTOM = 70, 20, 70, 50
SECONDS_STEPS = (0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
MARKS_MAX = 12
SECOND_POWER = 3
CURVES = (("max", "#c9ccd1"), ("p99", "#e4572e"), ("p50", "#2e86ab"))
STYLE = """
text {font: 12px sans-serif; fill: #333}
.title {font-size: 16px}
.word {paint-order: stroke; stroke: #fff; stroke-width: 4px}
.event {stroke: #7b2cbf; stroke-dasharray: 4 3}
"""


def picture(title: str, *, seconds: float, points: Sequence[Point], events: Sequence[Event]) -> str:
    """The whole SVG document."""
    values = [value for point in points for value in (point.p50_ms, point.max_ms) if value > 0]
    low = math.floor(math.log10(min(values, default=1)))
    high = max(math.ceil(math.log10(max(values, default=10))), low + 1)

    def x(at_s: float) -> float:
        return LEFT + min(max(at_s / seconds, 0), 1) * (WIDTH - LEFT - RIGHT)

    def y(ms: float) -> float:
        share = (math.log10(max(ms, 10**low)) - low) / (high - low)
        return HEIGHT - BOTTOM - share * (HEIGHT - TOP - BOTTOM)

    parts = [f'<text class="title" x="{LEFT}" y="24">{escape(title)}</text>']
    for power in range(low, high + 1):
        at = y(10**power)
        parts.append(f'<line x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{at:.1f}" y2="{at:.1f}" stroke="#eee"/>')
        label = f"{10.0**power:g} ms" if power < SECOND_POWER else f"{10 ** (power - SECOND_POWER)} s"
        parts.append(f'<text x="{LEFT - 8}" y="{at + 4:.1f}" text-anchor="end">{label}</text>')
    step = next((step for step in SECONDS_STEPS if seconds / step <= MARKS_MAX), seconds)
    for number in range(int(seconds / step) + 1):
        text = f"{number * step:g} s"
        parts.append(f'<text x="{x(number * step):.1f}" y="{HEIGHT - BOTTOM + 18}" text-anchor="middle">{text}</text>')
    for place, (name, colour) in enumerate(CURVES):
        line = _curve((x(each.at_s), y(getattr(each, f"{name}_ms"))) for each in points if each.requests)
        parts.append(f'<path d="{line}" fill="none" stroke="{colour}" stroke-width="1.5"/>')
        parts.append(f'<text x="{LEFT + 60 * place}" y="44" style="fill:{colour};font-weight:bold">{name}</text>')
    parts += _errors(points, x)
    parts += _events(events, x)
    background = f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}">'
    return "\n".join([head, f"<style>{STYLE}</style>", background, *parts, "</svg>", ""])


def _curve(places: Iterable[tuple[float, float]]) -> str:
    return " ".join(f"{'L' if number else 'M'}{x:.1f} {y:.1f}" for number, (x, y) in enumerate(places))


def _errors(points: Sequence[Point], x: Callable[[float], float]) -> list[str]:
    """Returns a red mark on the time axis for each interval that had errors."""
    shown = [
        f'<circle cx="{x(each.at_s):.1f}" cy="{HEIGHT - BOTTOM}" r="4" fill="#d00000">'
        f"<title>{each.errors} errors</title></circle>"
        for each in points
        if each.errors
    ]
    legend = f'<text x="{LEFT + 60 * len(CURVES)}" y="44" style="fill:#d00000;font-weight:bold">● errors</text>'
    return [*shown, legend] if shown else []


def _events(events: Sequence[Event], x: Callable[[float], float]) -> list[str]:
    """Returns a dashed line and a label for each event. Labels alternate between two heights to avoid overlaps."""
    parts = []
    for number, event in enumerate(events):
        at = f"{x(event.at_s):.1f}"
        parts.append(f'<line class="event" x1="{at}" x2="{at}" y1="{TOP - 4}" y2="{HEIGHT - BOTTOM}"/>')
        parts.append(
            f'<text class="word" x="{at}" dx="4" y="{TOP + 10 + 14 * (number % 2)}">{escape(event.text)}</text>'
        )
    return parts
