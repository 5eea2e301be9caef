"""Reads the messages of `falconq publish` from arguments, files and stdin.

JSON is validated and then passed on as the bytes that were written, so numbers keep every digit. Input is read as a
stream, and may be larger than memory.
"""

import io
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import msgspec

from falconq_cluster.common.errors import quoted
from falconq_cluster.common.text import decode

CHUNK_BYTES = 1024 * 1024
INDENTED_BYTES_MAX = 16 * 1024 * 1024
"""No node accepts a larger message, so an indented value that is still open at this size is broken."""
SHOWN_BYTES = 20
_POSITION = re.compile(r" \(byte ([0-9]+)\)$")
_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"')
_STARTS_LIKE_JSON = re.compile(r'\s*(?:[{"]|\[\s*(?:[-\d"\'{\[]|true|false|null|$))')
"""Matches an argument that is meant as JSON. `[INFO] started` does not match, and is published as text."""


class NotJsonError(ValueError):
    """The input is not JSON, although it could be published as text."""

    def __init__(self, mistake: str) -> None:
        super().__init__(f"{mistake}; pass --text to publish it as text")
        self.mistake = mistake


@dataclass(frozen=True, slots=True)
class Entry:
    """A message, and where it was read."""

    where: str
    value: str | msgspec.Raw


def read_argument(argument: str, *, is_text: bool) -> str | msgspec.Raw:
    """Returns an argument as JSON if it is valid JSON, and as text otherwise. Raises ValueError for broken JSON."""
    data = argument.encode(errors="surrogateescape")
    text = decode(data, f"the message {quoted(argument)}")
    if is_text:
        return text
    try:
        return _json(text.encode(), lambda _: quoted(text))
    except ValueError:
        if _STARTS_LIKE_JSON.match(text):
            raise
        return text


def read_entries(file: io.BufferedIOBase, source: str, *, is_text: bool) -> Iterator[Entry | None]:
    """Yields a message for each line that is not blank, and None whenever the next read may have to wait.

    If the first JSON value spans several lines, as in the output of `jq`, then any value may. Otherwise an unfinished
    line is refused at once. Raises ValueError, which names the line.
    """
    pending: list[bytes] = []
    numbers: list[int] = []
    where, depth, size = source, 0, 0
    is_indented: bool | None = None
    for number, line in _lines(file):
        if line is None:
            yield None
            continue
        # Decoding each line also drops the byte order marks in the middle of concatenated files.
        text = decode(line, f"{source}:{number}")
        if "\0" in text:  # Without a byte order mark, Latin text in UTF-16 is valid UTF-8.
            raise ValueError(f"{source}:{number} has a NUL character, as text in UTF-16 has; save it as UTF-8")
        data = text.encode()
        if not data.strip():
            continue
        if not pending:
            where, numbers = f"{source}:{number}", []
        numbers.append(number)
        if is_text:
            yield Entry(where, text.rstrip("\r"))
            continue
        if is_indented is None:
            is_indented = data.lstrip().startswith((b"{", b"[")) and _depth(data) > 0
        pending.append(data)
        depth, size = depth + _depth(data) if is_indented else 0, size + len(data)
        if depth <= 0 or size > INDENTED_BYTES_MAX:
            yield Entry(where, _json_of_lines(pending, numbers, source))
            pending, depth, size = [], 0, 0
    if pending:
        yield Entry(where, _json_of_lines(pending, numbers, source))


def _lines(file: io.BufferedIOBase) -> Iterator[tuple[int, bytes | None]]:
    """Yields each line's number and content. After each chunk it yields None as content, as the next read may block."""
    rest, first = b"", 1
    for chunk in iter(partial(file.read1, CHUNK_BYTES), b""):
        *lines, rest = (rest + chunk).split(b"\n")
        yield from enumerate(lines, first)
        first += len(lines)
        yield first, None
    # A carriage return ends a line only in input without any line feed. Elsewhere it may be part of a message.
    yield from enumerate(rest.split(b"\r") if first == 1 else [rest], first)


def _depth(line: bytes) -> int:
    """Returns how many more brackets the line opens than it closes."""
    bare = _STRING.sub(b"", line)
    return bare.count(b"{") + bare.count(b"[") - bare.count(b"}") - bare.count(b"]")


def _json_of_lines(lines: list[bytes], numbers: list[int], source: str) -> msgspec.Raw:
    data = b"\n".join(lines)
    return _json(data, lambda position: f"{source}:{numbers[data.count(10, 0, position)]}")


def _json(data: bytes, where: Callable[[int], str]) -> msgspec.Raw:
    """Returns the validated JSON on a single line. `where` names the place of a byte in the input."""
    try:
        value = msgspec.json.decode(data, type=msgspec.Raw)
        return msgspec.Raw(msgspec.json.format(value, indent=0)) if b"\n" in data else value
    except RecursionError as error:
        raise ValueError(f"{where(0)} is nested too deeply") from error
    except msgspec.DecodeError as error:
        reason = str(error).removeprefix("JSON is malformed: ").replace("Input data was truncated", "it is incomplete")
        position = 0
        if found := _POSITION.search(reason):
            position = int(found[1])
            rest = data[position : position + SHOWN_BYTES].partition(b"\n")[0].decode(errors="ignore").strip()
            reason = reason[: found.start()] + (f" at {quoted(rest)}" if rest else "")
        raise NotJsonError(f"{where(position)} is not valid JSON: {reason}") from error
