"""Calls about consumers. Their settings have the same names as in the HTTP API."""

from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Any

import msgspec

from falconq_cluster.client.answers import Consumer, Keys, Position
from falconq_cluster.client.calls.building import JSON, body, nothing, path, reads, reads_field
from falconq_cluster.client.calls.only_consumer import for_only_consumer
from falconq_cluster.client.calls.topics import log_warnings
from falconq_cluster.client.calls.values import Duration, Key, key_text, milliseconds, setting
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.common.setting_spellings import is_stream_offset

_read_consumer, _read_consumers = reads(Consumer), reads_field("consumers", list[Consumer])


def consumers(topic: str, *, after: str | None = None, count: int = 1000, fresh: bool = False) -> Call[list[Consumer]]:
    """Lists a topic's consumers by name. `after` is the last name of the previous page."""
    consistency = "linearizable" if fresh else None
    target = path("v1", "topics", topic, "consumers", after=after, max=count, consistency=consistency)
    return Call("GET", target, _read_consumers)


def consumer(topic: str, name: str | None = None, *, fresh: bool = True) -> Call[Consumer]:
    """Returns one consumer with its lag. Without a `name`, that is the topic's only consumer, or else `default`."""
    if name is None:
        return for_only_consumer(topic, lambda found: consumer(topic, found, fresh=fresh))
    target = path("v1", "topics", topic, "consumers", name, consistency="linearizable" if fresh else None)
    return Call("GET", target, reads(Consumer))


def position(topic: str, name: str | None = None, *, fresh: bool = True) -> Call[list[Position]]:
    """Returns where the consumer stands in each partition."""
    if name is None:
        return for_only_consumer(topic, lambda found: position(topic, found, fresh=fresh))
    target = path("v1", "topics", topic, "consumers", name, "position", consistency="linearizable" if fresh else None)
    return Call("GET", target, reads_field("partitions", list[Position]))


def keys(topic: str, name: str | None = None, *, count: int = 20, fresh: bool = False) -> Call[Keys]:
    """Lists the consumer's keys with the largest backlog, up to 50."""
    if name is None:
        return for_only_consumer(topic, lambda found: keys(topic, found, count=count, fresh=fresh))
    consistency = "linearizable" if fresh else None
    target = path("v1", "topics", topic, "consumers", name, "keys", max=count, consistency=consistency)
    return Call("GET", target, reads(Keys))


def put_consumer(
    topic: str, name: str | Mapping[str, Any] | None = None, settings: Mapping[str, Any] | None = None
) -> Call[Consumer]:
    """Creates the consumer, or changes the settings that are named. What the node warns of is logged.

    `put_consumer(topic, {...})` means the topic's only consumer, or else `default`.
    """
    if isinstance(name, Mapping) and settings is None:
        name, settings = None, name
    data = msgspec.json.encode(setting(settings or {}))

    def put(found: str) -> Call[Consumer]:
        return Call("PUT", path("v1", "topics", topic, "consumers", found), _read_and_warn, data, JSON)

    if isinstance(name, Mapping):
        raise TypeError("the settings are given twice")
    return for_only_consumer(topic, put, may_create=True) if name is None else put(name)


def _read_and_warn(reply: Reply) -> Consumer:
    log_warnings(msgspec.json.decode(reply.body))
    found = _read_consumer(reply)
    log_warnings({"topic": found.topic, "warnings": found.missing})
    return found


def delete_consumer(topic: str, name: str) -> Call[None]:
    """Deletes the consumer and its position."""
    target = path("v1", "topics", topic, "consumers", name)
    return Call("DELETE", target, nothing, done_codes=frozenset({"consumer_not_found"}))


def seek(topic: str, name: str | None = None, to: str | datetime | Mapping[str, Any] | None = None) -> Call[Consumer]:
    """Moves the consumer `to` `earliest`, `latest`, `{"offset": 5}` or a `datetime`, and ends its leases.

    `{"offsets": {0: 5, 2: 17}}` moves only these partitions, and the `offset` of a page from `stream` moves all. If
    messages after the position have been removed, the result's `missing` says so, and a warning is logged.
    """
    if to is None:
        raise TypeError('the position is missing; pass it as to="earliest", or after the consumer\'s name')
    if name is None:
        return for_only_consumer(topic, lambda found: seek(topic, found, to))
    if isinstance(to, str) and is_stream_offset(to):
        to = {"streamOffset": to}
    target = path("v1", "topics", topic, "consumers", name, "seek")
    return Call(
        "POST", target, _read_and_warn, body(to=setting({"time": to} if isinstance(to, datetime) else to)), JSON
    )


def pause(
    topic: str,
    name: str | None = None,
    *,
    partition_key: Key | None = None,
    for_ms: Duration | None = None,
    reason: str | None = None,
) -> Call[Consumer]:
    """Stops deliveries to the consumer until it is resumed, or with `for_ms` for up to a year.

    With `partition_key` and `for_ms`, only that key is paused. Raises: PreconditionFailed for a key unless the keys
    take fair turns, as with the topic's fairness `key`.

    Without a `name`, a topic that has no consumer yet gets a paused `default`, so that its first worker waits.
    """
    if name is None:
        named = partial(pause, topic, partition_key=partition_key, for_ms=for_ms, reason=reason)
        return for_only_consumer(topic, named, may_create=True)
    return _paused(
        topic, name, "pause", partitionKey=key_text(partition_key), forMs=milliseconds(for_ms), reason=reason
    )


def resume(topic: str, name: str | None = None, *, partition_key: Key | None = None) -> Call[Consumer]:
    """Resumes deliveries to the consumer, or ends the pause of one key. Postponed jobs keep their own delays."""
    if name is None:
        return for_only_consumer(topic, lambda found: resume(topic, found, partition_key=partition_key))
    return _paused(topic, name, "resume", partitionKey=key_text(partition_key))


def _paused(topic: str, name: str, action: str, **fields: object) -> Call[Consumer]:
    target = path("v1", "topics", topic, "consumers", name, action)
    if all(each is None for each in fields.values()):
        return Call("POST", target, reads(Consumer))
    return Call("POST", target, reads(Consumer), body(**fields), JSON)
