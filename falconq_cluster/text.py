"""Decodes the files and request bodies that people save, and makes text safe to print.

Excel, Notepad and PowerShell start a file with a byte order mark, and some of them write UTF-16. All text input passes
through this module, so the mark never becomes part of a message, a token or a name. Line endings are left as they are.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

_ENCODINGS = (
    # UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
_MARKS = (codecs.BOM_UTF8, *(mark for mark, _ in _ENCODINGS))
_MARK_BYTES_MAX = 4
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line separators, overrides of the writing direction, and surrogates."""


class EncodingError(ValueError):
    """The input is not text in a supported encoding. The message names the source and says what to do."""


def to_utf8(data: bytes, source: str = "the body") -> bytes:
    """Drops a byte order mark, and converts UTF-16 or UTF-32 that has one to UTF-8.

    Input without a mark is returned as it is, without a copy and without validation. `source` names the input in
    errors. Raises EncodingError if the input is not valid in the encoding that its mark announces.
    """
    if not data.startswith(_MARKS):
        return data
    return b"".join(utf8_chunks((data,), source))


def utf8_chunks(chunks: Iterable[bytes], source: str) -> Iterator[bytes]:
    """Does what `to_utf8` does for a stream, yielding each chunk as soon as it arrives."""
    rest = iter(chunks)
    head = b""
    for chunk in rest:
        head += chunk
        if not any(mark.startswith(head) for mark in _MARKS):
            break
    encoding = _wide_encoding(head)
    if encoding is None:
        yield head.removeprefix(codecs.BOM_UTF8)
        yield from rest
        return
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        yield decoder.decode(head).encode()
        for chunk in rest:
            yield decoder.decode(chunk).encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        text = f"{source} starts like {encoding} but is not valid {encoding} ({error.reason}); save it as UTF-8"
        raise EncodingError(text) from error


def decode(data: bytes, source: str = "the body") -> str:
    """Returns the text of UTF-8 input, or of UTF-16 or UTF-32 input with a byte order mark. Raises EncodingError."""
    data = to_utf8(data, source)
    head = data[:_MARK_BYTES_MAX]
    if b"\0\0" in (head[0::2], head[1::2]) and any(head):
        raise EncodingError(f"{source} looks like UTF-16 without a byte order mark; save it as UTF-8")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        where = f" on line {line}" if b"\n" in data else ""
        text = f"{source} is not UTF-8 (byte 0x{data[error.start]:02x}{where}); save it as UTF-8"
        raise EncodingError(text) from error


def read_text(path: Path) -> str:
    """Returns the text of a file. Raises OSError or EncodingError."""
    return decode(path.read_bytes(), str(path))


def check_pem_files(*paths: Path | str | None) -> None:
    """Raises OSError for a UTF-16 file. OpenSSL opens PEM files itself, and its error would not name the cause."""
    for path in (Path(each) for each in paths if each):
        if not path.is_file():
            continue  # OpenSSL reports a missing file, and a pipe can be read only once.
        with path.open("rb") as file:
            encoding = _wide_encoding(file.read(_MARK_BYTES_MAX))
        if encoding is not None:
            raise OSError(f"{path} is {encoding}, which OpenSSL can't read; save it as UTF-8")


def _wide_encoding(head: bytes) -> str | None:
    return next((encoding for mark, encoding in _ENCODINGS if head.startswith(mark)), None)


def printable(text: str) -> str:
    r"""Replaces control characters, including line breaks, with escapes such as `\x1b`, so a terminal shows them."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)
