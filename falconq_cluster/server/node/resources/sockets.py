"""Disconnects a process whose event loop will never run again."""

import os
import socket
import stat
from contextlib import suppress

_STANDARD_STREAMS = 3


def close_network_sockets() -> None:
    """Closes every listener and connection at once, so that clients and other members need no timeout to move on.

    The loop would close its sockets only in a later iteration. Each descriptor is pointed at /dev/null instead of being
    freed, so that its owner can't write into a file that is opened later. The log may be a socket, and stays open.
    """
    with suppress(OSError), open(os.devnull, "rb") as null:  # noqa: PTH123 (os.devnull is a string)
        for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 (only the names are needed)
            with suppress(OSError):  # The descriptor may have been closed since the listing.
                if descriptor >= _STANDARD_STREAMS and _is_network_socket(descriptor):
                    os.dup2(null.fileno(), descriptor, inheritable=False)


def _is_network_socket(descriptor: int) -> bool:
    if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        return False
    borrowed = socket.socket(fileno=descriptor)
    family = borrowed.family
    borrowed.detach()
    return family in (socket.AF_INET, socket.AF_INET6)
