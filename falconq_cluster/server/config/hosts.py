"""Parses lists of host names and web origins.

Entries are converted to lower case, as browsers send them. `*` matches everything, and `*.name` matches subdomains.
"""

import re

HOST_PATTERN = re.compile(r"\*|(\*\.)?[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?", re.ASCII)
ORIGIN_PATTERN = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?", re.ASCII)
"""An origin is written as in the Origin header (RFC 6454, 6.2), without a path or a trailing slash."""


def read_hosts(value: object) -> tuple[str, ...]:
    """Reads host names without ports. Raises ValueError."""
    hosts = _read_list(value)
    for host in hosts:
        if HOST_PATTERN.fullmatch(host) is None:
            raise ValueError(f"'{host}' is neither * nor a name without a port, such as falconq.example or *.example")
    return hosts


def read_origins(value: object) -> tuple[str, ...]:
    """Reads origins. Raises ValueError."""
    origins = _read_list(value)
    for origin in origins:
        if ORIGIN_PATTERN.fullmatch(origin) is None:
            raise ValueError(f"'{origin}' is neither * nor an origin without a path, such as https://app.example")
    return origins


def _read_list(value: object) -> tuple[str, ...]:
    """Returns the entries of a comma-separated string or a TOML list."""
    entries = value if isinstance(value, list | tuple) else str(value).split(",")
    return tuple(entry.strip().lower() for entry in map(str, entries) if entry.strip())
