"""What a node needs of its machine. The commands and the pytest plugin check this before they start one."""

import os
from importlib.util import find_spec

from falconq_cluster.common.installation import is_client_alone

_PACKAGES = {"plyvel_next": "plyvel-next", "uvloop": "uvloop"}


def is_unix() -> bool:
    """Returns whether the system has the calls that every node needs, which Windows does not."""
    return hasattr(os, "statvfs")


def why_no_node() -> str | None:
    """Returns what this machine lacks to run a node or open its data, or None if it lacks nothing."""
    if not is_unix():
        return (
            "a node runs only on Linux and macOS; start one in Docker, WSL or a virtual machine, and set FALCONQ_URL "
            "to its address to use it from here"
        )
    if is_client_alone():
        return "only the client is installed; a node needs the distribution falconq-cluster"
    if missing := " ".join(package for module, package in _PACKAGES.items() if find_spec(module) is None):
        return f"a node needs packages that are not installed; use Python 3.14, and run: pip install {missing}"
    return None
