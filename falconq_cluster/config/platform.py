"""Checks whether this machine can run a node. The client and most commands also work on macOS and Windows."""

from __future__ import annotations

import os
import platform
import sys
from importlib.util import find_spec

from falconq_cluster.installation import is_client_alone

_FORK_FROM = (3, 12) if platform.machine() == "aarch64" else (3, 13)
LEVELDB = "plyvel_next" if sys.version_info >= _FORK_FROM else "plyvel"
"""The module that pyproject.toml chooses for this interpreter and processor, because it has a wheel for them."""


def why_no_node() -> str | None:
    """Returns what this machine lacks to run a node or open its data, or None if it lacks nothing."""
    if not hasattr(os, "fdatasync"):
        return (
            "a node runs only on Linux; start one in Docker, WSL or a virtual machine, and set FALCONQ_URL to its "
            "address to use it from here"
        )
    if is_client_alone():
        return "only the client is installed; a node needs the distribution falconq-cluster"
    missing = [name.replace("_", "-") for name in (LEVELDB, "uvloop") if find_spec(name) is None]
    return f"a node needs packages that are not installed; run: pip install {' '.join(missing)}" if missing else None
