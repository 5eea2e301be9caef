"""Gives the browser and its servers a network namespace that has only a loopback interface.

Chromium aborts its requests with ERR_NETWORK_CHANGED whenever an address of the machine changes, and the tests of
containers and pods add and remove interfaces on other workers. Those tests need the same privilege as a namespace
does, so without it they are skipped, and the browser stays on the machine's network.
"""

import ctypes
import functools
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CLONE_NEWNET = 0x40000000
CURRENT = "/proc/thread-self/ns/net"
LIBC = ctypes.CDLL(None, use_errno=True)


def _enter(namespace: int) -> None:
    if LIBC.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "The thread can't enter the network namespace.")


@functools.cache
def _namespaces() -> tuple[int, int] | None:
    """Returns descriptors of the machine's namespace and of a new one, if this process may create one."""
    if not Path(CURRENT).exists() or shutil.which("ip") is None:
        return None
    outside = os.open(CURRENT, os.O_RDONLY)
    if LIBC.unshare(CLONE_NEWNET):
        os.close(outside)
        return None
    try:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return outside, os.open(CURRENT, os.O_RDONLY)
    finally:
        _enter(outside)


@contextmanager
def own_network() -> Iterator[None]:
    """Sockets, threads and processes that this thread creates meanwhile stay in the namespace."""
    namespaces = _namespaces()
    if namespaces is None:
        yield
        return
    outside, inside = namespaces
    _enter(inside)
    try:
        yield
    finally:
        _enter(outside)
