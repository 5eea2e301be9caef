"""Finds the consumer that a worker or a call means if it names none.

That is the topic's only consumer. Among several it is the one named `default`, and without that the caller must choose.
If the topic has none yet, a worker or a pull creates `default`, so workers that start together share one consumer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any, TypeVar

import msgspec

from falconq_cluster.client.answers import Answer
from falconq_cluster.client.calls.building import path, reads
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.errors import BadRequest, ConsumerNotFound, Forbidden, TopicNotFound, problem_of

T = TypeVar("T")

DEFAULT = "default"
SHOWN_NAMES_MAX = 10


class _Name(Answer, frozen=True):
    consumer: str


class _Names(Answer, frozen=True):
    consumers: list[_Name]


_read_names = reads(_Names)


def consumer_names(topic: str) -> Call[list[str]]:
    """Returns enough of the topic's consumers to `choose` one. Raises: TopicNotFound."""
    return _with_names(topic, lambda names: names, may_be_missing=False)


def choose(topic: str, names: Collection[str]) -> str:
    """Returns the consumer that is meant, which may not exist yet. Raises: BadRequest if that is not clear."""
    if not names or DEFAULT in names:
        return DEFAULT
    first, *others = in_order = sorted(names)
    if others:
        shown = ", ".join(in_order[:SHOWN_NAMES_MAX]) + (", …" if len(names) > SHOWN_NAMES_MAX else "")
        raise BadRequest(f"topic {topic} has several consumers; name one of {shown}", details={"consumers": in_order})
    return first


def for_only_consumer(topic: str, build: Callable[[str], Call[T] | T], *, may_create: bool = False) -> Call[T]:
    """Returns a call that finds the consumer, and then sends what `build` returns for it, if that is a call.

    With `may_create`, the topic and its consumer need not exist yet.
    """

    def follow(names: list[str]) -> Call[T] | T:
        if not names and not may_create:
            raise ConsumerNotFound(f"topic {topic} has no consumer yet; its first worker will create one")
        return build(choose(topic, names))

    return _with_names(topic, follow, may_be_missing=may_create)


def only_consumer(topic: str, *, may_create: bool = False) -> Call[str]:
    """Like `for_only_consumer`, but returns the consumer's name."""
    return for_only_consumer(topic, str, may_create=may_create)


def _with_names(topic: str, follow: Callable[[list[str]], Call[T] | T], *, may_be_missing: bool) -> Call[T]:
    """The reads are linearizable, since a node that lags would make a worker create a second consumer."""

    def read(reply: Reply) -> Any:
        if not reply.is_success:
            error = problem_of(msgspec.json.decode(reply.body), status=reply.status)
            if isinstance(error, Forbidden):
                raise Forbidden(f"name the consumer, which can't be looked up: {error.message}", details=error.details)
            return follow([])
        names = [each.consumer for each in _read_names(reply).consumers]
        if len(names) <= SHOWN_NAMES_MAX or DEFAULT in names:
            return follow(names)
        target = path("v1", "topics", topic, "consumers", DEFAULT, consistency="linearizable")
        found = Call("GET", target, lambda later: follow([*names, DEFAULT] if later.is_success else names))
        return replace(found, result_codes=frozenset({ConsumerNotFound.kind}))

    target = path("v1", "topics", topic, "consumers", max=SHOWN_NAMES_MAX + 1, consistency="linearizable")
    return Call("GET", target, read, result_codes=frozenset({Forbidden.kind, *[TopicNotFound.kind] * may_be_missing}))
