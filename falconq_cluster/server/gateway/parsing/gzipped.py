"""Expands a request body that was compressed with gzip, within a limit.

A gzip member ends with its expanded size (RFC 1952, section 2.3.1). So a body that is too large is refused before any
of it is expanded, and a request can wait for the memory that it will need. A body that lies about its size is expanded
only up to that size, and then refused.
"""

import asyncio
import zlib

from falconq_cluster.common.errors import FalconQError, bad_field, quoted

LOOP_BYTES_MAX = 131_072
"""The largest body that is expanded on the event loop, in 0.5 ms. Larger ones go to a thread, without the GIL."""
_MAGIC = b"\x1f\x8b"
_SIZE_BYTES = 4
_GZIP = 16 + zlib.MAX_WBITS


def is_gzip(encoding: str | None) -> bool:
    """Whether a `Content-Encoding` says gzip. Raises: unsupported_media_type for any other compression."""
    name = (encoding or "identity").strip().lower()
    if name not in ("identity", "gzip", "x-gzip"):
        text = f"Content-Encoding is {quoted(name)}; send the body with gzip, or without compression"
        raise FalconQError("unsupported_media_type", text)
    return name != "identity"


def expanded_size(body: bytes, bytes_max: int) -> int:
    """Returns the size that the body claims to have once expanded. Raises: bad_request, body_too_large."""
    if not body.startswith(_MAGIC):
        raise _invalid("it does not begin like gzip")
    size = int.from_bytes(body[-_SIZE_BYTES:], "little")
    if size > bytes_max:
        text = f"the body expands to {size} bytes, or is cut off; the limit is {bytes_max}, so send fewer at once"
        raise FalconQError("body_too_large", text, details={"bodyBytesMax": bytes_max})
    return size


async def expand(body: bytes, size: int) -> bytes:
    """Returns the expanded body, which must have the size from `expanded_size`. Raises: bad_request."""
    if max(len(body), size) <= LOOP_BYTES_MAX:
        return _expand(body, size)
    return await asyncio.to_thread(_expand, body, size)


def _expand(body: bytes, size: int) -> bytes:
    decompressor = zlib.decompressobj(_GZIP)
    try:
        expanded = decompressor.decompress(body, size + 1)
    except zlib.error as error:
        raise _invalid(str(error)) from error
    if not decompressor.eof or decompressor.unused_data:
        raise _invalid("it is cut off, states a wrong size, or has several members")
    return expanded


def _invalid(reason: str) -> FalconQError:
    return bad_field("body", f"Content-Encoding is gzip, but the body is not one complete gzip member: {reason}")
