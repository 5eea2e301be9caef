"""Decodes the responses of nodes, whatever numbers they contain.

Rules:
- A publisher chooses the numbers in its message. Even one such as 1e400 must be decoded. Otherwise the whole response
  would fail at each delivery, until all its messages were dead letters.
"""

import json
from collections.abc import Callable
from decimal import Decimal

import msgspec


class _Stored(msgspec.Struct, gc=False):
    message: msgspec.Raw


def reader[T](kind: type[T]) -> Callable[[bytes | str], T]:
    """Returns a function that decodes JSON of this type. That function raises ValueError."""
    decoder = msgspec.json.Decoder(kind)

    def read(data: bytes | str) -> T:
        try:
            return decoder.decode(data)
        except msgspec.ValidationError:
            # The standard library is slower, but it reads 1e400 as infinity.
            return msgspec.convert(json.loads(data, parse_int=_integer), kind)

    return read


def messages_reader[T](kind: type[T], field: str | None) -> Callable[[bytes | str], T]:
    """Like `reader`, and gives each message its `raw` bytes.

    `field` is the attribute of `kind` that lists the messages. It is None if `kind` is itself a message.
    """
    read_values = reader(kind)
    shape = _Stored if field is None else msgspec.defstruct("Listed", [(field, list[_Stored], [])], rename="camel")
    read_stored = msgspec.json.Decoder(shape).decode

    def read(data: bytes | str) -> T:
        values, stored = read_values(data), read_stored(data)
        pairs = zip(*([each] if field is None else getattr(each, field) for each in (values, stored)), strict=True)
        for message, raw in pairs:
            vars(message)["raw"] = bytes(raw.message)  # This fills the cache of the `raw` property.
        return values

    return read


def _integer(digits: str) -> int | Decimal:
    try:
        return int(digits)
    except ValueError:  # Python converts at most 4300 digits.
        return Decimal(digits)
