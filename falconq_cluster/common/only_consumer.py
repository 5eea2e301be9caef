"""The rules for the consumer that is meant if none is named, which nodes and clients share.

A request means the topic's only consumer. Among several it is the one named `default`, and without that the caller must
choose. If the topic has none yet, it is `default` too, so that workers that start together create the same one.

A worker, and any call of our clients that takes messages, means `default`. It never stands in for a consumer that
happened to be there first, because it would take another application's messages.
"""

from collections.abc import Collection

from falconq_cluster.common.errors import FalconQError, bad_field

DEFAULT = "default"
UNNAMED = "-"
"""Stands for that consumer in a path. No consumer can have this name."""
SQS_CONSUMER = "sqs"
"""The consumer of an SQS queue's receivers."""
SHOWN_NAMES_MAX = 10


def choose(topic: str, names: Collection[str]) -> str:
    """Returns the consumer that is meant, which may not exist yet. Raises: bad_request if that is not clear."""
    if not names or DEFAULT in names:
        return DEFAULT
    first, *others = names
    if others:
        raise _refusal(f"topic {topic} has several consumers; name one of {_listed(names)}", names)
    return first


def choose_for_worker(topic: str, names: Collection[str]) -> str:
    """Returns the consumer of a worker that names none, which may not exist yet. Raises: bad_request.

    On an SQS queue, the worker shares the consumer of the queue's receivers.
    """
    if not names or DEFAULT in names:
        return DEFAULT
    if set(names) == {SQS_CONSUMER}:
        return SQS_CONSUMER
    text = (
        f"a worker without a name is the consumer {DEFAULT}, which topic {topic} does not have; name one of "
        f"{_listed(names)} to share its messages, or run `falconq consumer set {topic} {DEFAULT}` to get your own"
    )
    raise _refusal(text, names)


def _listed(names: Collection[str]) -> str:
    shown = ", ".join(sorted(names)[:SHOWN_NAMES_MAX])
    return f"{shown}, …" if len(names) > SHOWN_NAMES_MAX else shown


def _refusal(text: str, names: Collection[str]) -> FalconQError:
    return FalconQError("bad_request", text, details={"consumers": sorted(names)[: SHOWN_NAMES_MAX + 1]})


def refusal_of_stream(topic: str) -> FalconQError:
    """Returns the error for an event stream that names no consumer of a work queue or an SQS queue.

    Somebody who only wants to watch the queue would otherwise take its jobs from the workers, and they would be gone.
    """
    text = (
        f"topic {topic} is a work queue, and a stream takes its jobs from the workers; name the consumer to do that, "
        "or use peek to look at the jobs"
    )
    return bad_field("consumer", text)
