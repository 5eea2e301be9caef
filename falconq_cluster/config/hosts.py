"""Lists of host names and page origins in settings.

Rules:
- Entries are in lower case, as browsers send them. `*` matches everything, `*.` before a name everything under it.
"""

from __future__ import annotations

import re

HOST_PATTERN = re.compile(r"\*|(\*\.)?[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?", re.ASCII)
ORIGIN_PATTERN = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?", re.ASCII)
"""As serialized in the Origin header (RFC 6454 section 6.2): no path, no slash at the end."""


def read_hosts(value: object) -> tuple[str, ...]:
    """Reads host names without ports. Raises: ValueError with a sentence."""
    hosts = _read_list(value)
    for host in hosts:
        if HOST_PATTERN.fullmatch(host) is None:
            raise ValueError(f"'{host}' is not * and not a name without a port, such as falconq.example or *.example")
    return hosts


def read_origins(value: object) -> tuple[str, ...]:
    """Reads origins. Raises: ValueError with a sentence."""
    origins = _read_list(value)
    for origin in origins:
        if ORIGIN_PATTERN.fullmatch(origin) is None:
            raise ValueError(f"'{origin}' is not * and not an origin as browsers send it, such as https://app.example")
    return origins


def _read_list(value: object) -> tuple[str, ...]:
    """The entries of a comma-separated text, or of a list in a TOML file."""
    entries = value if isinstance(value, list | tuple) else str(value).split(",")
    return tuple(entry.strip().lower() for entry in map(str, entries) if entry.strip())
