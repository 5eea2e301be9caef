"""Compresses responses with gzip for clients that accept it (RFC 9110, sections 8.4.1.3 and 12.5.3).

Rules:
- Responses below 1 KiB, streams and binary bodies are not compressed.
- A large response is not compressed if a sample of it hardly shrinks, as base64 does. That is also the slowest work.
- A response with a strong ETag is not compressed, because such a tag identifies exact bytes.
"""

import asyncio
import zlib

from msgspec.structs import replace

from falconq_cluster.server.broker.api.response import Response

COMPRESSED_BYTES_MIN = 1024
"""A smaller response fits into one packet anyway."""
LOOP_BYTES_MAX = 131_072
"""The largest body that is compressed on the event loop, in 0.4 ms. Larger ones go to a thread, without the GIL."""
LEVEL = 1
"""This level shrinks JSON lists to a tenth. Higher levels take several times as long to save a few percent."""
SAMPLED_BYTES_MIN, SAMPLE_BYTES = 32_768, 2048
SAMPLE_SHARE_MAX = 0.7
"""Compression must shrink the sample to this share of its size. Base64 of random bytes stays above three quarters."""
_GZIP = 16 + zlib.MAX_WBITS


async def compressed(response: Response, accept_encoding: str | None) -> Response:
    """Returns the response, compressed if the client accepts gzip and compression is worthwhile."""
    body, tag = response.body, response.headers.get("ETag", "W/")
    if len(body) < COMPRESSED_BYTES_MIN or not tag.startswith("W/") or not _is_text(response.content_type):
        return response
    headers = {**response.headers, "Vary": "Accept-Encoding"}
    if not accepts_gzip(accept_encoding or "") or not _is_likely_to_shrink(body):
        return replace(response, headers=headers)
    packed = _gzip(body) if len(body) <= LOOP_BYTES_MAX else await asyncio.to_thread(_gzip, body)
    return replace(response, body=packed, headers=headers | {"Content-Encoding": "gzip"})


def accepts_gzip(accept_encoding: str) -> bool:
    """Whether `Accept-Encoding` names gzip, or everything, with a weight above 0."""
    is_wanted: dict[str, bool] = {}
    for part in accept_encoding.lower().replace(" ", "").split(","):
        coding, _, weight = part.partition(";q=")
        is_wanted[coding] = weight == "" or weight.strip("0.") != ""
    return is_wanted.get("gzip", is_wanted.get("*", False))


def _is_likely_to_shrink(body: bytes) -> bool:
    if len(body) < SAMPLED_BYTES_MIN:
        return True
    middle = len(body) // 2
    return len(_gzip(body[middle : middle + SAMPLE_BYTES])) <= SAMPLE_BYTES * SAMPLE_SHARE_MAX


def _gzip(body: bytes) -> bytes:
    packer = zlib.compressobj(LEVEL, zlib.DEFLATED, _GZIP)
    return packer.compress(body) + packer.flush()


def _is_text(content_type: str) -> bool:
    """Whether bodies of this type usually shrink."""
    kind = content_type.partition(";")[0]
    return kind.startswith("text/") or kind.endswith(("json", "xml"))
