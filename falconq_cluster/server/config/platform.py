"""Everything in which a running node depends on its operating system.

Linux is the only system for production. A node also runs on macOS, for development. The client and most commands also
work on Windows.

Rules:
- No other module of a node asks which system it runs on.
- A hint that the system lacks, refuses or shortens is never an error. Emulators and sandboxes call themselves Linux,
  and still do that.
"""

import os
import platform
import select
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

_IS_LINUX = platform.system() == "Linux"

NOT_FOR_PRODUCTION = (
    None if _IS_LINUX else "only Linux is supported for production; here a power loss may lose acknowledged messages"
)
"""The warning with which a node starts. The `fsync` of macOS leaves the data in the drive's cache."""
PORTABLE_OPEN_FILES = 10_240
"""The soft limit of open files that macOS always accepts. It may refuse its own hard limit, which is infinite."""

_LAST_DATA_RECEIVED = struct.Struct("52xI")
"""The field `tcpi_last_data_recv` of Linux's `struct tcp_info`."""
_TCP_OPTIONS = {"TCP_NOTSENT_LOWAT": 25} if _IS_LINUX else {}
"""The numbers of options whose names are missing in builds of Python for old Linux systems, such as conda-forge's."""


def sync_data(descriptor: int) -> None:
    """Writes a file's bytes and size to the disk. Raises: OSError.

    On macOS, only `F_FULLFSYNC` would empty the drive's cache too, and it is too slow for a node that serves tests.
    """
    getattr(os, "fdatasync", os.fsync)(descriptor)


def drop_from_page_cache(descriptor: int) -> None:
    """Tells the system that the file's cached pages are not needed again."""
    with suppress(AttributeError, OSError):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def tune_tcp(tuned: Any, **options: int) -> None:
    """Sets those of the socket's options that the system knows, given by name, such as `TCP_NODELAY=1`.

    macOS refuses every option once the peer has reset the connection.
    """
    for name, value in options.items():
        if (number := getattr(socket, name, _TCP_OPTIONS.get(name))) is not None:
            with suppress(OSError):
                tuned.setsockopt(socket.SOL_SOCKET if name.startswith("SO_") else socket.IPPROTO_TCP, number, value)


def watch_for_close(descriptor: int) -> Callable[[], object]:
    """Returns a function whose result is true once the peer has closed its sending side, even behind unread bytes.

    Only Linux tells that. Elsewhere the result is always false.
    """
    if not hasattr(select, "POLLRDHUP"):
        return lambda: False
    closing = select.poll()
    closing.register(descriptor, select.POLLRDHUP)
    return partial(closing.poll, 0)


def silence_ms(connected: Any) -> int:
    """Returns how long ago the kernel received the socket's last byte, or 0 if it does not tell."""
    with suppress(AttributeError, OSError, struct.error):  # QEMU returns only the first four bytes.
        info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECEIVED.size)
        return int(_LAST_DATA_RECEIVED.unpack(info)[0])
    return 0
