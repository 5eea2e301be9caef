"""Measures fair turns by key: `python -m bench fairness`, with `--only` for one of the parts below."""

import re
from collections.abc import Iterator

from bench.fairness import cost, failing, pauses, scale, waiting


def measure(rounds: int, seconds: int, only: str) -> Iterator[str]:
    parts = {
        "cost": cost.measure(rounds, seconds),
        "failures": failing.failures(),
        "straggler": failing.straggler(),
        "flood": scale.floods(),
        "keys": scale.many_keys(),
        "paused keys": pauses.many_keys(),
        "paused customers": pauses.limited_api(rounds),
        "waiting": waiting.measure(),
    }
    for name, lines in parts.items():
        if re.search(only, name):
            yield from lines
            yield ""
