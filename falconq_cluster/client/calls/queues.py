"""Calls of workers: lease messages, settle them, follow a consumer."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from falconq_cluster.client.answers import Answer, Batch, Message, Settled
from falconq_cluster.client.calls.building import JSON, body, path, reads
from falconq_cluster.client.connections.exchange import Call, Reply

OK = 200
LEASES_MAX = 400
"""Leases in one pull or ack."""


class Nack(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message that failed and is to be delivered again."""

    id: str
    delay_ms: int | None = None
    """None: as the topic's `retry` says."""
    priority: str | int | None = None


class Reject(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message that can't be processed and goes to the dead letters."""

    id: str
    reason: str | None = None


class Extend(msgspec.Struct, frozen=True, rename="camel"):
    """A lease that shall last `lease_ms` from now on."""

    id: str
    lease_ms: int


class _Deliveries(Answer, frozen=True):
    deliveries: list[Message]


def pull(
    topic: str,
    consumer: str,
    *,
    count: int = 1,
    wait_ms: int = 0,
    lease_ms: int | None = None,
    min_level: str | int | None = None,
) -> Call[list[Message]]:
    """Leases up to 400 messages; each has to be settled before its lease ends, else it is delivered again."""
    return Call(
        "POST",
        path("v1", "topics", topic, "consumers", consumer, "pull"),
        _pulled,
        body(max=count, waitMs=wait_ms or None, leaseMs=lease_ms, minLevel=min_level),
        JSON,
        wait_s=wait_ms / 1000,
    )


_read_batch = reads(Batch)


def next_batch(
    topic: str, consumer: str, *, ack: Sequence[str], count: int, wait_ms: int, lease_ms: int
) -> Call[Batch]:
    """Acknowledges these leases, and pulls: one request and one log entry for both."""
    return Call(
        "POST",
        path("v1", "topics", topic, "consumers", consumer, "pull"),
        lambda reply: _read_batch(reply) if reply.body else Batch(),
        body(ack=ack or None, max=count, waitMs=wait_ms or None, leaseMs=lease_ms),
        JSON,
        wait_s=wait_ms / 1000,
    )


def pull_topics(
    topics: Sequence[str],
    consumer: str,
    *,
    count: int = 1,
    wait_ms: int = 0,
    lease_ms: int | None = None,
    fair: bool = False,
) -> Call[list[Message]]:
    """Leases up to 400 messages of up to 100 topics, the first ones first, or with `fair` in turns.

    Each message names its topic and consumer, by which it has to be settled. `jobs.*` stands for all topics that begin
    so, `jobs/audit` for a topic with another consumer.
    """
    order = "fair" if fair else None
    return Call(
        "POST",
        path("v1", "pull"),
        _pulled,
        body(topics=topics, consumer=consumer, max=count, waitMs=wait_ms or None, leaseMs=lease_ms, order=order),
        JSON,
        wait_s=wait_ms / 1000,
    )


def settle(
    topic: str,
    consumer: str,
    *,
    ack: Iterable[str] = (),
    nack: Iterable[Nack] = (),
    reject: Iterable[Reject] = (),
    extend: Iterable[Extend] = (),
    release: Iterable[str] = (),
) -> Call[Settled]:
    """Says what became of up to 400 leases: done, failed, hopeless, not done yet, or not begun.

    Each is judged alone; those for which nothing was changed are in `failed`.
    """
    groups: Mapping[str, list[object]] = {
        "ack": list(ack),
        "nack": list(nack),
        "reject": list(reject),
        "extend": list(extend),
        "release": list(release),
    }
    return Call(
        "POST",
        path("v1", "topics", topic, "consumers", consumer, "ack"),
        _settled,
        msgspec.json.encode({name: group for name, group in groups.items() if group}),
        JSON,
        result_codes=frozenset({"lease_lost"}),
    )


def events(topic: str, consumer: str, *, lease_ms: int | None = None, shared: bool = False) -> Call[None]:
    """The consumer's messages as events; what was seen is acknowledged by resuming."""
    target = path(
        "v1", "topics", topic, "consumers", consumer, "events", ack="auto", leaseMs=lease_ms, shared=shared or None
    )  # fmt: skip
    return Call("GET", target, lambda _: None, headers={"Accept": "text/event-stream"})


def _pulled(reply: Reply) -> list[Message]:
    """204 has no body: there was nothing to deliver."""
    return _read_deliveries(reply).deliveries if reply.body else []


_read_deliveries = reads(_Deliveries)


class _NothingSettled(Answer, frozen=True):
    details: Settled


_read_settled = reads(Settled)
_read_nothing_settled = reads(_NothingSettled)


def _settled(reply: Reply) -> Settled:
    """If nothing was settled the answer is a problem with the same details."""
    return _read_settled(reply) if reply.status == OK else _read_nothing_settled(reply).details
