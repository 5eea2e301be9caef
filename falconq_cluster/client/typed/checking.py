"""Checks a message at its publisher, for the mistakes that a type checker would report."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_origin

from falconq_cluster.client.typed.decoders import Misfit, decoder_of
from falconq_cluster.client.typed.encoding import BINARY, checked, encode_json
from falconq_cluster.client.typed.records import is_record, members


def checker_of(kind: Any) -> Callable[[object], None]:
    """Returns a function that raises `Misfit` unless a value is of this type, and a worker could decode its JSON.

    Raises: TypeError if messages can't be decoded into this type.
    """
    decode = decoder_of(kind)
    classes = [_class_of(each) for each in members(kind)]
    takes_all = Any in classes or object in classes
    records = tuple(filter(is_record, classes))

    def check(value: object) -> None:
        # JSON has no classes, so another queue's model would pass if it happened to have the right fields.
        is_nominal = is_record(type(value)) or len(records) == len(classes)
        if is_nominal and not takes_all and not isinstance(value, records):
            raise Misfit(f"its class is {type(value).__name__}")
        received = type(decode(encode_json(value if isinstance(value, BINARY) else checked(value, is_message=True))))
        if isinstance(value, records) and received in records and not isinstance(value, received):
            raise Misfit(f"a worker would take it for a {received.__name__}; give the union's classes a tag")

    return check


def _class_of(kind: Any) -> Any:
    """Returns the `Box` of a `Box[int]`, which in Pydantic is a subclass."""
    return get_origin(kind) or getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind
