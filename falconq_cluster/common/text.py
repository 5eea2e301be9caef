"""Decodes the files and request bodies that people save, and makes text safe to print.

All text input is UTF-8. Excel and Notepad start a file with a byte order mark, which is dropped here, so that it never
becomes part of a message, a token or a name. Line endings are left as they are.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line separators, overrides of the writing direction, and surrogates."""


class EncodingError(ValueError):
    """The input is not UTF-8. The message names the source and says what to do."""


def decode(data: bytes, source: str = "the body") -> str:
    """Returns the text of UTF-8 input, without its byte order mark. Raises EncodingError, which names `source`."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        where = f" on line {line}" if b"\n" in data else ""
        text = f"{source} is not UTF-8 (byte 0x{error.object[error.start]:02x}{where}); save it as UTF-8"
        raise EncodingError(text) from error


def read_text(path: Path) -> str:
    """Returns the text of a file. Raises OSError or EncodingError."""
    return decode(path.read_bytes(), str(path))


@contextmanager
def loading_pem_files(*paths: Path | str | None) -> Iterator[None]:
    """If OpenSSL refuses these files and one of them is not PEM, names it in the OSError, as OpenSSL does not."""
    try:
        yield
    except OSError as error:
        for path in paths:
            if path and Path(path).is_file() and b"-----BEGIN " not in Path(path).read_bytes():
                text = f"{path} has no certificate or key in PEM form; export one, and save it as UTF-8"
                raise OSError(text) from error
        raise


def printable(text: str) -> str:
    r"""Replaces control characters, including line breaks, with escapes such as `\x1b`, so a terminal shows them."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)
