"""Encodes a queue's messages and results, and refuses those that their reader would not get as they are.

A value is encoded, decoded with the queue's type as its reader will do it, and compared with what has come back. The
bytes that have passed are the ones that are sent.
"""

from typing import Any

import msgspec

from falconq_cluster.client.typed.comparing import check_arrival
from falconq_cluster.client.typed.declared import Declared
from falconq_cluster.client.typed.decoders import Misfit, decoder_of
from falconq_cluster.client.typed.encoding import BINARY, as_json, refuse_losses
from falconq_cluster.client.typed.records import class_of, is_pydantic, is_record, members, name_of
from falconq_cluster.client.typed.unset import json_without_unset


class RoundTrip:
    """The way of one type's values to their reader."""

    def __init__(self, kind: Any) -> None:
        """Raises: TypeError if JSON can't be decoded into this type."""
        self._kind = kind
        self._decode = decoder_of(kind)
        self._declared = Declared([kind])
        classes = tuple(map(class_of, members(kind)))
        self._is_untyped = Any in classes or object in classes
        self._records = classes if all(map(is_record, classes)) else None

    def message(self, value: Any) -> Any:
        """Returns what is published in the value's place. Raises: Misfit, and the errors of `encode_message`."""
        if self._is_untyped:
            return value
        if self._records and not isinstance(value, self._records):
            raise Misfit(f"its class is {type(value).__name__}")
        raw = self._encoded(value)
        return value if isinstance(value, BINARY) else msgspec.Raw(raw)  # Bytes are stored as a binary message.

    def result(self, value: Any) -> Any:
        """Returns what is stored in the result's place. Raises: TypeError or ValueError."""
        try:
            return value if self._is_untyped else msgspec.Raw(self._encoded(value))
        except Misfit as error:
            raise ValueError(f"the result does not fit the type {name_of(self._kind)}: {error}") from None

    def _encoded(self, value: Any) -> bytes:
        raw = json_without_unset(value) if is_pydantic(type(value)) else _encode_other(value)
        try:
            check_arrival(value, self._decode(raw), self._declared)
        except Misfit:
            refuse_losses(value, raw)  # A NaN or a secret has an error that says what to do.
            raise
        if b"Infinity" in raw:  # Pydantic can be set to write and read this, but it is not JSON.
            refuse_losses(value, raw)
        return raw


def _converted(value: Any) -> Any:
    return msgspec.Raw(json_without_unset(value)) if is_pydantic(type(value)) else as_json(value)


_encode_other = msgspec.json.Encoder(enc_hook=_converted).encode
