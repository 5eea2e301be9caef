"""Looks up the consumer that a worker or a call means if it names none.

A node can choose it too, but a worker needs the name.
"""

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from falconq_cluster.client.answers import Response
from falconq_cluster.client.calls import topics
from falconq_cluster.client.calls.building import path, reads_field
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.errors import BadRequest, ConsumerNotFound, Forbidden, TopicNotFound, problem_of
from falconq_cluster.common import only_consumer as rule
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.only_consumer import DEFAULT, SHOWN_NAMES_MAX, UNNAMED


class _Name(Response, frozen=True):
    consumer: str


_read_names = reads_field("consumers", list[_Name])


def consumer_names(topic: str) -> Call[list[str]]:
    """Returns enough of the topic's consumers to choose one. Raises: TopicNotFound."""
    return _with_names(topic, lambda names: names, may_be_missing=False)


def choose_for_worker(topic: str, names: Collection[str]) -> str:
    """Returns the consumer of a worker that names none, which may not exist yet. Raises: BadRequest."""
    return _choose(rule.choose_for_worker, topic, names)


def _choose(by_rule: Callable[[str, Collection[str]], str], topic: str, names: Collection[str]) -> str:
    if UNNAMED in names:
        return UNNAMED
    try:
        return by_rule(topic, names)
    except FalconQError as error:
        raise BadRequest(error.message, details=error.details) from None


def for_only_consumer[T](topic: str, build: Callable[[str], Call[T] | T], *, may_create: bool = False) -> Call[T]:
    """Returns a call that finds the consumer, and then sends what `build` returns for it, if that is a call.

    With `may_create`, the topic and its consumer need not exist yet.
    """

    def follow(names: list[str]) -> Call[T] | T:
        if not names and not may_create:
            raise ConsumerNotFound(f"topic {topic} has no consumer yet; its first worker will create one")
        return build(_choose(rule.choose, topic, names))

    return _with_names(topic, follow, may_be_missing=may_create)


def for_default_consumer[T](topic: str, build: Callable[[str], Call[T] | T]) -> Call[T]:
    """Like `for_only_consumer`, for a call that takes messages, and so means the same consumer as a worker."""
    return _with_names(topic, lambda names: build(choose_for_worker(topic, names)), may_be_missing=True)


def default_consumer(topic: str) -> Call[str]:
    """Like `for_default_consumer`, but returns the consumer's name."""
    return for_default_consumer(topic, str)


def consumer_of_stream(topic: str) -> Call[str]:
    """Returns the consumer of an event stream that names none. Raises: BadRequest on a work queue or an SQS queue.

    The stream then uses the name, so that it keeps its consumer when it reconnects after the topic has gained another.
    """
    lookup = topics.topic(topic, fresh=True)

    def read(reply: Reply) -> Any:
        if topics.removes_finished_jobs(lookup.read(reply)):
            error = rule.refusal_of_stream(topic)
            raise BadRequest(error.message, details=error.details)
        return default_consumer(topic)

    return Call("GET", lookup.target, read)


def _with_names[T](topic: str, follow: Callable[[list[str]], Call[T] | T], *, may_be_missing: bool) -> Call[T]:
    """The reads are linearizable, since a node that lags would make a worker create a second consumer."""

    def read(reply: Reply) -> Any:
        if not reply.is_success:
            error = problem_of(msgspec.json.decode(reply.body), status=reply.status)
            # A token with only the role `manage` may not list consumers, so the node must choose.
            return follow([UNNAMED] if isinstance(error, Forbidden) else [])
        names = [each.consumer for each in _read_names(reply)]
        if len(names) <= SHOWN_NAMES_MAX or DEFAULT in names:
            return follow(names)
        target = path("v1", "topics", topic, "consumers", DEFAULT, consistency="linearizable")
        found = Call("GET", target, lambda later: follow([*names, DEFAULT] if later.is_success else names))
        return found.changed(result_codes=frozenset({ConsumerNotFound.kind}))

    target = path("v1", "topics", topic, "consumers", max=SHOWN_NAMES_MAX + 1, consistency="linearizable")
    return Call("GET", target, read, result_codes=frozenset({Forbidden.kind, *[TopicNotFound.kind] * may_be_missing}))
