"""Calls about consumers.

Rules:
- Settings have the names of docs/consumers.md; those that are left out stay as they are.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from falconq_cluster.client.answers import Answer, Consumer
from falconq_cluster.client.calls.building import JSON, body, nothing, path, reads
from falconq_cluster.client.connections.exchange import Call, Reply


class _Consumers(Answer, frozen=True):
    consumers: list[Consumer]


_read_consumers = reads(_Consumers)


def consumers(topic: str, *, after: str | None = None, count: int = 1000, fresh: bool = False) -> Call[list[Consumer]]:
    """Lists a topic's consumers by name; `after` is the last name of the page before."""
    target = path(
        "v1", "topics", topic, "consumers", after=after, max=count, consistency="linearizable" if fresh else None
    )  # fmt: skip
    return Call("GET", target, _listed)


def consumer(topic: str, name: str, *, fresh: bool = True) -> Call[Consumer]:
    """One consumer with its lag."""
    target = path("v1", "topics", topic, "consumers", name, consistency="linearizable" if fresh else None)
    return Call("GET", target, reads(Consumer))


def put_consumer(topic: str, name: str, settings: Mapping[str, Any] | None = None) -> Call[Consumer]:
    """Creates the consumer, or changes the settings that are named."""
    target = path("v1", "topics", topic, "consumers", name)
    return Call("PUT", target, reads(Consumer), msgspec.json.encode(settings or {}), JSON)


def delete_consumer(topic: str, name: str) -> Call[None]:
    """Deletes the consumer with its place."""
    target = path("v1", "topics", topic, "consumers", name)
    return Call("DELETE", target, nothing, done_codes=frozenset({"consumer_not_found"}))


def seek(topic: str, name: str, to: str | Mapping[str, Any]) -> Call[Consumer]:
    """Moves the consumer to `earliest`, `latest`, `{"offset": 5}` or `{"time": "…"}`; its leases end."""
    target = path("v1", "topics", topic, "consumers", name, "seek")
    return Call("POST", target, reads(Consumer), body(to=to), JSON)


def pause(topic: str, name: str) -> Call[Consumer]:
    """Delivers nothing to the consumer until it is resumed."""
    return Call("POST", path("v1", "topics", topic, "consumers", name, "pause"), reads(Consumer))


def resume(topic: str, name: str) -> Call[Consumer]:
    """Delivers to the consumer again."""
    return Call("POST", path("v1", "topics", topic, "consumers", name, "resume"), reads(Consumer))


def _listed(reply: Reply) -> list[Consumer]:
    return _read_consumers(reply).consumers
