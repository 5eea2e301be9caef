"""Marks the publishes that complete accepted work.

A limit refuses new work. A publish that an accepted job needs in order to end may go beyond the limit, into a bounded
reserve. The nodes recognise it by the header `FalconQ-Use-Reserve`.

Rules:
- A publish has the header if its call is built inside `use_reserve`. A producer builds its calls when it sends.
- Nodes before 0.6.0 refuse the header. The exchange then sends the publish again without it.
- Beyond the reserve, the publish is refused like any other. Its sender keeps its lease, and tries again for as long
  as `workers.leases.is_transient` is true of the error.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

RESERVE_HEADER = "FalconQ-Use-Reserve"
USE_RESERVE: Mapping[str, str] = {RESERVE_HEADER: "true"}

reserve_headers: ContextVar[Mapping[str, str]] = ContextVar("falconq_reserve_headers", default={})  # noqa: B039
"""The headers that publishes carry in this context. Nobody changes the default."""


@contextmanager
def use_reserve() -> Iterator[None]:
    """Lets the block's publishes use the reserve. Tasks that it starts inherit this, and new threads don't."""
    token = reserve_headers.set(USE_RESERVE)
    try:
        yield
    finally:
        reserve_headers.reset(token)
