"""Parts of calls: paths, queries, bodies, and how answers are read.

Rules:
- What was left out (None) is left out of the request, so that nodes decide.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from falconq_cluster.client.connections.exchange import Reply
from falconq_cluster.client.reading import reader

T = TypeVar("T")

JSON = {"Content-Type": "application/json"}


def path(*parts: str, **query: object) -> str:
    """`/a/b?c=d` of the parts that were given."""
    given = {name: _word(value) for name, value in query.items() if value is not None}
    target = "/" + "/".join(quote(part, safe=":") for part in parts)
    return f"{target}?{urlencode(given)}" if given else target


def _word(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def body(**fields: object) -> bytes:
    """A JSON object of the fields that were given."""
    return msgspec.json.encode({name: value for name, value in fields.items() if value is not None})


def reads(kind: type[T]) -> Callable[[Reply], T]:
    """Reads a JSON answer of this type."""
    read = reader(kind)
    return lambda reply: read(reply.body)


def nothing(_: Reply) -> None:
    """Reads an answer that says no more than its status."""


def new_key() -> str:
    """A key that nobody else uses."""
    return secrets.token_hex(16)


def index_header(min_index: str | None) -> Mapping[str, str]:
    return {} if min_index is None else {"FalconQ-Min-Index": min_index}


def settings_of(answer: dict[str, Any], *others: str) -> dict[str, Any]:
    return {name: value for name, value in answer.items() if name not in others}
