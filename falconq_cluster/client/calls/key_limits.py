"""Calls about the limits that single partition keys have of their own."""

from collections.abc import Mapping
from typing import Any

from falconq_cluster.client.answers import KeyLimit, KeyLimitPage
from falconq_cluster.client.calls.building import JSON, body, path, reads
from falconq_cluster.client.calls.values import Key, key_text, setting
from falconq_cluster.client.connections.exchange import Call

_read_page = reads(KeyLimitPage)


def limit_key(
    topic: str,
    partition_key: Key,
    *,
    max_in_flight: int | None = None,
    rate: str | Mapping[str, Any] | None = None,
) -> Call[KeyLimit]:
    """Gives one partition key its own limits: how many of its jobs run at a time, and a `rate` such as "20/s".

    Each call replaces both. For one that is None, `maxInFlightPerKey` or `ratePerKey` applies to the key again, so a
    call with neither removes the key's limits. A missing topic is created as by a publish.
    """
    return set_limits(topic, partition_key, max_in_flight, rate, work_queue=None)


def set_limits(
    topic: str,
    partition_key: Key,
    max_in_flight: int | None,
    rate: str | Mapping[str, Any] | None,
    *,
    work_queue: bool | None,
) -> Call[KeyLimit]:
    """Like `limit_key`. `work_queue` says what a missing topic is created as, as in a `NewMessage`."""
    data = body(
        partitionKey=_checked(partition_key),
        maxInFlight=max_in_flight,
        rate=setting(rate),
        workQueue=work_queue,
    )
    return Call("POST", path("v1", "topics", topic, "key-limits"), reads(KeyLimit), data, JSON)


def key_limit(topic: str, partition_key: Key, *, fresh: bool = True) -> Call[KeyLimit | None]:
    """Returns the key's own limits, or None if it has none."""
    consistency = "linearizable" if fresh else None
    target = path("v1", "topics", topic, "key-limits", key=_checked(partition_key), consistency=consistency)
    return Call("GET", target, lambda reply: next(iter(_read_page(reply).limits), None))


def key_limits(topic: str, *, after: str | None = None, count: int = 1000, fresh: bool = False) -> Call[KeyLimitPage]:
    """Returns one page of the keys that have limits of their own. `after` is the `next` of the previous page."""
    consistency = "linearizable" if fresh else None
    target = path("v1", "topics", topic, "key-limits", after=after, max=count, consistency=consistency)
    return Call("GET", target, _read_page)


def _checked(partition_key: Key) -> str:
    if not (text := key_text(partition_key)):
        raise ValueError("a key's limits need a partition key that is not empty")
    return text
