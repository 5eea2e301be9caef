"""Checks the nesting depth of JSON bodies and splits them into messages, in steps that keep the loop responsive.

Rules:
- The depth is exact for valid JSON, whatever its strings contain; for invalid JSON it may be wrong either way.
- The depth check scans 64 KiB per loop iteration, at C speed, so a larger body blocks the loop no longer.
"""

import asyncio
import re
from array import array
from itertools import accumulate

import msgspec

from falconq_cluster.common.errors import FalconQError

_ARRAY_START, _OBJECT_START = b"[{"
SLICE_BYTES = 65_536
"""The bytes scanned in one loop iteration. That takes 1 ms if all are brackets, and far less for usual bodies."""

_COLLAPSES = 4
"""How many times all `[]` pairs are removed for a quick estimate of the depth, before brackets are counted singly."""
_PLAIN = bytes.maketrans(b"{}", b"[]")
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_STEPS = bytes.maketrans(b"[]", b"\x01\xff")
"""Translates `[` to +1 and `]` to -1, as signed bytes, so that their running sum is the depth."""


class _Depth:
    """Tracks the nesting depth of a JSON text that is scanned slice by slice."""

    def __init__(self, depth_max: int) -> None:
        self._depth_max = depth_max
        self._depth = 0
        self._is_in_string = False

    def exceeds(self, data: bytes) -> bool:
        """Whether the next slice nests too deep; no slice may end inside an escape sequence."""
        without_escapes = data.replace(b"\\\\", b"").replace(b'\\"', b"") if b"\\" in data else data
        structure = without_escapes.translate(_PLAIN, _NOT_STRUCTURE)
        if self._is_in_string:
            structure = b'"' + structure
        self._is_in_string = structure.count(b'"') % 2 == 1
        # Two adjacent quotes are either a string without brackets, or the end of one string and the start of the
        # next. Removing them leaves everything else inside or outside of strings, as before.
        brackets = b"".join(structure.replace(b'""', b"").split(b'"')[::2])
        start, self._depth = self._depth, self._depth + 2 * brackets.count(b"[") - len(brackets)
        collapsed = brackets
        for _ in range(_COLLAPSES):
            collapsed = collapsed.replace(b"[]", b"")
        # Each round of removing `[]` pairs lowered the greatest depth by at most one, so this sum is an upper bound.
        if start + _peak(collapsed) + _COLLAPSES <= self._depth_max:
            return False
        return start + _peak(brackets) > self._depth_max


def depth_exceeds(data: bytes, depth_max: int) -> bool:
    """Whether valid JSON nests deeper than `depth_max`; runs at C speed, because every body passes here."""
    # Searching for a byte by its number is many times faster than counting it.
    array_count = data.count(b"[") if _ARRAY_START in data else 0
    object_count = data.count(b"{") if data.rfind(_OBJECT_START) > 0 else 1
    return array_count + object_count > depth_max and _Depth(depth_max).exceeds(data)


async def check_large(data: bytes, depth_max: int) -> int:
    """Checks the depth of a large body in steps, and returns the depth limit that its parser must still apply.

    That is `depth_max` for a small body. A large body has been checked, so it gets a limit that it can't reach.

    Raises: bad_request if a large body nests deeper than `depth_max`.
    """
    if len(data) <= SLICE_BYTES:
        return depth_max
    depth = _Depth(depth_max)
    start = 0
    while start < len(data):
        end = start + SLICE_BYTES
        part = data[start:end]
        if (len(part) - len(part.rstrip(b"\\"))) % 2:
            part, end = data[start : end + 1], end + 1  # Keeps the last backslash with the character that it escapes.
        if depth.exceeds(part):
            raise FalconQError("bad_request", f"the body is nested deeper than {depth_max} levels; flatten it")
        start = end
        await asyncio.sleep(0)
    return len(data)


def _peak(brackets: bytes) -> int:
    """The greatest depth, relative to the start; at least 0."""
    return max(accumulate(array("b", brackets.translate(_STEPS)), initial=0))


PIECE_BYTES = 131_072
"""The bytes decoded in one loop iteration. That takes 1 ms if all values are small, and far less for usual bodies."""

_BETWEEN_OBJECTS = re.compile(rb"\}[ \t\r\n]*(,)")
_COMMA = re.compile(rb"(,)")
_BYTE = re.compile(r"\(byte (\d+)\)")
_SEND_ENVELOPES = 'send [{"message": …}, …] or NDJSON'
_FOLLOWING = b"[0,"
"""A large array is decoded in pieces, and each piece after the first gets this prefix to make it an array again.

The dummy element ensures that a comma before the final `]` is still an error.
"""

_array_decoder: msgspec.json.Decoder[list[msgspec.Raw]] = msgspec.json.Decoder(list[msgspec.Raw])


async def split_array(body: bytes, count_max: int, *, advice: str = _SEND_ENVELOPES) -> list[bytes]:
    """The elements of a JSON array, at most the first `count_max + 1`. Raises: bad_request.

    The array is decoded in pieces, each of which ends at a comma that seems to separate two elements. If the piece with
    a `]` appended is a valid array, the comma does separate elements. Otherwise it was inside a message, and a larger
    piece is tried.
    """
    parts: list[bytes] = []
    start, size, opening = 0, PIECE_BYTES, b""
    while len(parts) <= count_max:
        cut = _cut(body, start + size, start + 2 * size)
        if cut is None and start + 2 * size < len(body):
            size *= 2
            continue
        try:
            read = _array_decoder.decode(b"".join((opening, body[start:cut], b"" if cut is None else b"]")))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            is_cut_wrong = isinstance(error, msgspec.DecodeError) and not isinstance(error, msgspec.ValidationError)
            if cut is None or not is_cut_wrong:
                raise _no_array(error, start - len(opening), advice) from error
            size *= 2
        else:
            if cut is not None and not read:
                size *= 2  # A comma precedes the first element. Decoding a larger piece reports that error.
                continue
            parts += [bytes(part) for part in read[1 if opening else 0 : count_max + 2]]
            if cut is None:
                break
            start, size, opening = cut + 1, PIECE_BYTES, _FOLLOWING
        await asyncio.sleep(0)
    return parts[: count_max + 1]


async def split_lines(body: bytes, count_max: int) -> list[bytes]:
    """The lines that are not blank, at most the first `count_max + 1` of them."""
    parts: list[bytes] = []
    start = 0
    while start < len(body) and len(parts) <= count_max:
        end = body.find(b"\n", start + PIECE_BYTES)
        end = len(body) if end < 0 else end
        parts += [line for line in body[start:end].split(b"\n") if line.strip()]
        start = end + 1
        if start < len(body):
            await asyncio.sleep(0)
    return parts[: count_max + 1]


def _cut(body: bytes, start: int, stop: int) -> int | None:
    """Position of a comma that seems to separate two elements, preferably two objects."""
    found = _BETWEEN_OBJECTS.search(body, start, stop) or _COMMA.search(body, start, stop)
    return None if found is None else found.start(1)


def _no_array(error: Exception, offset: int, advice: str) -> FalconQError:
    text = _BYTE.sub(lambda found: f"(byte {int(found[1]) + offset})", str(error).removeprefix("JSON is malformed: "))
    message = f"the body is not a JSON array of messages: {text[:200]}; {advice}"
    return FalconQError("bad_request", message)
