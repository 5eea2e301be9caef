"""Reads numbers, durations, sizes and rates as people write them (`1h30m`, `64MiB`, `5/s`), and formats durations."""

import re
from collections.abc import Mapping
from decimal import Decimal

from falconq_cluster.common.errors import quoted

SECOND_MS = 1000
DAY_MS = 86_400_000
CHARS_MAX = 80
"""A longer duration, size or rate is refused unread, because the patterns take far more than linear time."""

_NUMBER = r"(?:[0-9]{1,30}(?:_[0-9]{1,30}){0,9}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})(?:e[+-]?[0-9]{1,2})?"
_SIGNED = re.compile(rf"[+-]?{_NUMBER}", re.IGNORECASE)
_WITH_UNIT = re.compile(rf"({_NUMBER})\s*([a-z]+)\s*")
_RATE = re.compile(r"([0-9]{1,10}) */ *([0-9.]*) *([A-Za-z][A-Za-z0-9]*)(?: *, *burst=([0-9]{1,10}))?")
_MS_PER_UNIT = {
    name: ms
    for names, ms in (
        ("ms", 1),
        ("s sec secs second seconds", SECOND_MS),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", DAY_MS),
        ("w week weeks", 7 * DAY_MS),
    )
    for name in names.split()
}
_BYTES_PER_UNIT = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}


def parse_number(text: str) -> Decimal | None:
    """Returns the decimal number in the text, or None if the text is anything else."""
    return Decimal(text) if _SIGNED.fullmatch(text.strip()) else None


def parse_duration_ms(text: str, *, unit_ms: int = 1) -> int:
    """Returns a duration in milliseconds. A number without a unit counts `unit_ms` each. Raises ValueError."""
    ms = _amount(text, _MS_PER_UNIT, unit_ms)
    # In Kubernetes `500M` is a size, and elsewhere `1M` is a month, so it is not taken for minutes.
    if ms is None or re.search(r"M(?![A-Za-z])", text):
        plain = "seconds" if unit_ms == SECOND_MS else "milliseconds"
        raise ValueError(f"{quoted(text)} is not a duration; write {plain}, or use a unit: 500ms, 30s, 5m, 2h, 7d")
    return round(ms)


def format_duration(duration_ms: int) -> str:
    """Returns a duration in at most two units, rounded down, such as `250ms`, `1.5s`, `42s` or `2m5s`."""
    if duration_ms < SECOND_MS:
        return f"{duration_ms}ms"
    if duration_ms < 10 * SECOND_MS:
        return f"{duration_ms // 100 / 10:g}s"
    parts: list[str] = []
    for unit in "dhms":
        count, duration_ms = divmod(duration_ms, _MS_PER_UNIT[unit])
        if count or parts:
            parts.append(f"{count}{unit}")
    return "".join(parts[:2])


def parse_size(text: str) -> int:
    """Returns a size in bytes: kB, MB, GB and TB count in thousands, KiB to TiB in 1024s. Raises ValueError."""
    size = _amount(text, _BYTES_PER_UNIT, 1)
    if size is None or (parse_number(text) is not None and size != int(size)):
        raise ValueError(f"{quoted(text)} is not a size; write bytes, or use a unit: 500kB, 64MiB, 2GB")
    return round(size)


def parse_rate(text: str) -> dict[str, int] | None:
    """Reads `100/min`, `5/10s,burst=20` or `none`."""
    if text.strip().lower() in ("none", "off"):
        return None
    found = _RATE.fullmatch(text.strip()) if len(text.strip()) <= CHARS_MAX else None
    if found is None:
        raise ValueError(f"{quoted(text)} is not a rate; write 100/min, 5/10s, 100/min,burst=20 or none")
    rate = {"messages": int(found[1]), "perMs": parse_duration_ms((found[2] or "1") + found[3])}
    return rate | {"burst": int(found[4])} if found[4] else rate


def format_rate(rate: Mapping[str, int]) -> str:
    """Writes a rate so that `parse_rate` reads the same one."""
    period_ms = rate["perMs"]
    unit = next(unit for unit in ("d", "h", "min", "s", "ms") if period_ms % _MS_PER_UNIT[unit] == 0)
    count = period_ms // _MS_PER_UNIT[unit]
    text = f"{rate['messages']}/{count if count > 1 else ''}{unit}"
    return f"{text},burst={rate['burst']}" if rate.get("burst") else text


def parse_retention(text: str) -> dict[str, int]:
    """Reads a list such as `7d,10GB,acked`. A plain number is refused: it could be an age, a size or a count."""
    limits: dict[str, int | None] = {}
    for name, limit in map(_limit, text.split(",")):
        if name in limits:
            raise ValueError(f"{quoted(name)} is given twice")
        limits[name] = limit
    return {name: limit for name, limit in limits.items() if limit is not None}


def _limit(text: str) -> tuple[str, int | None]:
    word = text.strip().lower()
    if word in ("forever", "acked"):
        return ("ms", None) if word == "forever" else ("acked", True)
    if parse_number(text) is not None:
        raise ValueError(f"{quoted(text)} needs a unit, such as 7d or 10GB")
    try:
        return ("bytes", parse_size(text)) if word.endswith(("b", "i")) else ("ms", parse_duration_ms(text))
    except ValueError as error:
        raise ValueError(
            f"{quoted(text)} is not a limit; write an age or size such as 7d or 10GB, forever, or acked"
        ) from error


def _amount(text: str, units: dict[str, int], plain: int) -> Decimal | None:
    words = text.strip().lower()
    if len(words) > CHARS_MAX:
        return None
    number = parse_number(text)
    if number is not None:
        return number * plain if number >= 0 else None
    parts = _WITH_UNIT.findall(words)
    if not parts or _WITH_UNIT.sub("", words) or any(unit not in units for _, unit in parts):
        return None
    return sum((Decimal(count) * units[unit] for count, unit in parts), Decimal(0))
