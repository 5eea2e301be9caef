"""Answers of nodes as data, whatever numbers are in them.

Rules:
- A publisher chooses the numbers of its message. One that can't be read would keep every other message of the same
  answer from its reader, again and again, until all of them are dead letters.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from decimal import Decimal
from typing import TypeVar

import msgspec

T = TypeVar("T")


def reader(kind: type[T]) -> Callable[[bytes | str], T]:
    """Reads JSON of this type. Raises: msgspec.MsgspecError."""
    decoder = msgspec.json.Decoder(kind)

    def read(data: bytes | str) -> T:
        try:
            return decoder.decode(data)
        except msgspec.ValidationError:
            return msgspec.convert(json.loads(data, parse_int=_whole), kind)  # Slower; 1e400 is infinite here.

    return read


def _whole(digits: str) -> int | Decimal:
    try:
        return int(digits)
    except ValueError:  # Python converts no more than 4300 digits.
        return Decimal(digits)
