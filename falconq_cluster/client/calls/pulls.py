"""Calls that lease messages, or follow a consumer's events."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from msgspec.structs import force_setattr

from falconq_cluster.client.answers import Batch, Message, Response
from falconq_cluster.client.calls.building import JSON, body, listed, new_id, path, reads_messages
from falconq_cluster.client.calls.only_consumer import for_default_consumer
from falconq_cluster.client.calls.values import Duration, milliseconds
from falconq_cluster.client.connections.exchange import Call, Reply

LEASES_MAX = 400
"""The number of leases that one request can take or settle."""
_PULL_RETRY = {"Pull-Retry": "true"}
"""This header asks again for the leases of a pull whose response was lost."""


class _Deliveries(Response, frozen=True):
    deliveries: list[Message]


_read_batch, _read_deliveries = reads_messages(Batch, "deliveries"), reads_messages(_Deliveries, "deliveries")


def pull(
    topic: str,
    consumer: str | None = None,
    *,
    count: int = 1,
    wait_ms: Duration = 0,
    lease_ms: Duration | None = None,
    min_level: str | int | None = None,
) -> Call[list[Message]]:
    """Leases up to 400 messages. A message is delivered again unless it is settled before its lease ends.

    Without a `consumer`, it means `default`, as for `worker`. A further request checks that first.
    """
    wait_ms, lease_ms = milliseconds(wait_ms), milliseconds(lease_ms)
    if consumer is None:
        named = partial(pull, topic, count=count, wait_ms=wait_ms, lease_ms=lease_ms, min_level=min_level)
        return for_default_consumer(topic, named)

    def read(reply: Reply) -> list[Message]:
        messages = _pulled(reply)
        for message in messages:  # The node names the topic and the consumer only when a pull has several topics.
            force_setattr(message, "topic", topic)
            force_setattr(message, "consumer", consumer)
        return messages

    target = path("v1", "topics", topic, "consumers", consumer, "pull")
    data = body(max=count, waitMs=wait_ms or None, leaseMs=lease_ms, minLevel=min_level)
    return Call("POST", target, read, data, pull_headers(), wait_ms / 1000, retry_headers=_PULL_RETRY, has_leases=True)


def pull_headers(pull_id: str | None = None, *, is_retry: bool = False) -> dict[str, str]:
    """Returns the headers of a pull.

    With `is_retry`, the pull asks for the leases of an earlier pull with the same `pull_id`, whose response was lost.
    """
    return {**JSON, "Pull-Id": pull_id or new_id(), **(_PULL_RETRY if is_retry else {})}


def next_batch(
    topic: str,
    consumer: str,
    headers: Mapping[str, str],
    *,
    ack: Sequence[str],
    count: int,
    wait_ms: int,
    lease_ms: int,
    bytes_max: int | None = None,
    work_queue: bool = False,
    needs_log: bool = False,
) -> Call[Batch]:
    """Acknowledges these leases and pulls more messages, with one request and one log entry."""

    def read(reply: Reply) -> Batch:
        return _read_batch(reply) if reply.body else Batch()

    target = path("v1", "topics", topic, "consumers", consumer, "pull")
    data = body(
        ack=ack or None,
        max=count,
        waitMs=wait_ms or None,
        leaseMs=lease_ms,
        maxBytes=bytes_max,
        workQueue=work_queue or None,
        needsLog=needs_log or None,
    )
    return Call("POST", target, read, data, headers, wait_ms / 1000, retry_headers=_PULL_RETRY, has_leases=True)


def next_of_topics(
    topics: Sequence[str],
    consumer: str,
    headers: Mapping[str, str],
    *,
    ack: Mapping[str, Sequence[str]],
    count: int,
    wait_ms: int,
    lease_ms: int,
    fair: bool,
    bytes_max: int | None = None,
) -> Call[Batch]:
    """Like `next_batch`, for several topics. In `ack`, each is written as `topic/consumer`."""
    limits = {"max": count, "waitMs": wait_ms or None, "leaseMs": lease_ms, "maxBytes": bytes_max}
    data = body(topics=topics, consumer=consumer, ack=ack or None, order="fair" if fair else None, **limits)
    return _pull_of_topics(_read_batch, data, headers, wait_ms)


def _pull_of_topics[T](read: Callable[[Reply], T], data: bytes, headers: Mapping[str, str], wait_ms: float) -> Call[T]:
    target, wait_s = path("v1", "pull"), wait_ms / 1000
    return Call("POST", target, read, data, headers, wait_s, retry_headers=_PULL_RETRY, has_leases=True)


def pull_topics(
    topics: Sequence[str],
    consumer: str,
    *,
    count: int = 1,
    wait_ms: Duration = 0,
    lease_ms: Duration | None = None,
    fair: bool = False,
) -> Call[list[Message]]:
    """Leases up to 400 messages of up to 100 topics. Earlier topics come first, unless the pull is `fair`.

    Each message names its topic and consumer. `jobs.*` stands for all topics with that prefix, and `jobs/audit` for
    the consumer `audit` of the topic `jobs`.
    """
    topics, wait_ms, lease_ms = listed(topics, "topics"), milliseconds(wait_ms), milliseconds(lease_ms)
    order = "fair" if fair else None
    data = body(topics=topics, consumer=consumer, max=count, waitMs=wait_ms or None, leaseMs=lease_ms, order=order)
    return _pull_of_topics(_pulled, data, pull_headers(), wait_ms)


def events(topic: str, consumer: str, *, lease_ms: Duration | None = None, shared: bool = False) -> Call[None]:
    """Streams the consumer's messages. Resuming the stream acknowledges those that were seen."""
    query = {"ack": "auto", "leaseMs": milliseconds(lease_ms), "shared": shared or None}
    target = path("v1", "topics", topic, "consumers", consumer, "events", **query)
    return Call("GET", target, lambda _: None, headers={"Accept": "text/event-stream"})


def _pulled(reply: Reply) -> list[Message]:
    """A pull without messages gets status 204, which has no body."""
    return _read_deliveries(reply).deliveries if reply.body else []
