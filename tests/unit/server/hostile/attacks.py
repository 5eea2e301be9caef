"""Bytes that attackers send over HTTP, and what comes back.

Rules:
- After each attack a probe is sent on the same connection. It is answered only if node and sender agree on where the
  attack ended; else the connection must be closed.
"""

import asyncio
import re
from contextlib import suppress
from typing import NamedTuple

from falconq_cluster.common.addresses import Address

SECRET = "a-secret-of-an-administrator"
PROBE = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
CLOSED: tuple[int, ...] = (400,)
"""Statuses of the answers when the framing was refused: the probe after it is not read."""
ANSWER = re.compile(rb"HTTP/1\.1 (\d{3}) ")


class Attack(NamedTuple):
    """A row: what is tried, what stops it (part of the answer's sentence), and the statuses of all answers."""

    what: str
    sent: bytes
    stopped_by: str
    statuses: tuple[int, ...] = CLOSED


def request(
    method: str, path: str, *headers: bytes, body: bytes | None = None, host: bytes | None = b"localhost"
) -> bytes:
    """A request with exactly these lines; a body adds its length and type."""
    lines = [f"{method} {path} HTTP/1.1".encode("latin-1"), *headers]
    if host is not None:
        lines.insert(1, b"Host: " + host)
    if body is not None:
        lines += [b"Content-Type: application/json", b"Content-Length: %d" % len(body)]
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


async def result_of(address: Address, sent: bytes) -> tuple[tuple[int, ...], str]:
    """The statuses of all answers to these bytes and a probe, and their text."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    found = bytearray()
    with suppress(ConnectionError):
        async with asyncio.timeout(60):
            writer.write(sent + PROBE)
            while part := await reader.read(65_536):
                found += part
    writer.close()
    with suppress(ConnectionError):
        await writer.wait_closed()
    return tuple(int(status) for status in ANSWER.findall(found)), found.decode()
