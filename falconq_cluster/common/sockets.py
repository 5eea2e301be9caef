"""Withdraws the request of a connection whose sender has given up."""

import socket
import struct
from contextlib import suppress
from typing import Any

_NO_LINGER = struct.pack("ii", 1, 0)


def discard_on_close(connected: Any) -> None:
    """Makes closing the socket reset its connection, and drop the bytes that have not been delivered.

    After an ordinary close, the system goes on retransmitting them for minutes. A deletion could then arrive long after
    its retry has succeeded, and delete what was created since (P31). `connected` may be None, or closed already.
    """
    if connected is not None:
        with suppress(OSError, ValueError):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
