"""Marks the publishes that complete accepted work.

A limit refuses new work. A publish that an accepted job needs in order to end may go beyond the limit, into a bounded
reserve. The nodes recognise it by the header `Use-Reserve`, which releases before 0.6.0 ignore.

Rules:
- A publish has the header if its call is built inside `use_reserve`. A producer builds its calls when it sends.
- The header names the job's topic and consumer, so that the nodes can tell which consumer waits for room in which
  topic.
- Beyond the reserve, the publish is refused like any other. Its sender keeps its lease, and tries again for as long
  as `workers.leases.is_transient` is true of the error.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

reserve_headers: ContextVar[Mapping[str, str]] = ContextVar("falconq_reserve_headers", default={})  # noqa: B039
"""The headers that publishes carry in this context. Nobody changes the default."""


def headers_for(source: tuple[str, str] | None) -> dict[str, str]:
    """Returns the headers for a job of this topic and consumer, or of unknown ones."""
    return {"Use-Reserve": "/".join(source) if source and all(source) else "true"}


@contextmanager
def use_reserve(source: tuple[str, str] | None = None) -> Iterator[None]:
    """Lets the block's publishes use the reserve. Tasks that it starts inherit this, and new threads don't."""
    token = reserve_headers.set((source is None and reserve_headers.get()) or headers_for(source))
    try:
        yield
    finally:
        reserve_headers.reset(token)
