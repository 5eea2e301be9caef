"""Checks whether this machine can run a node. The client and most commands also work on macOS and Windows."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec


def why_no_node() -> str | None:
    """Returns what this machine lacks to run a node or open its data, or None if it lacks nothing."""
    if not hasattr(os, "fdatasync"):
        return (
            "a node runs only on Linux; start one in Docker, WSL or a virtual machine, and set FALCONQ_URL to its "
            "address to use it from here"
        )
    leveldb = "plyvel" if sys.version_info < (3, 13) else "plyvel_next"
    missing = [name.replace("_", "-") for name in (leveldb, "uvloop") if find_spec(name) is None]
    return f"a node needs packages that are not installed; run: pip install {' '.join(missing)}" if missing else None
