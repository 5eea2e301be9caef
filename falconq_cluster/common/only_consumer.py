"""The rule for the consumer that a request means if it names none, which nodes and clients share.

That is the topic's only consumer. Among several it is the one named `default`, and without that the caller must choose.
If the topic has none yet, it is `default` too, so that workers that start together create the same one.
"""

from collections.abc import Collection

from falconq_cluster.common.errors import FalconQError, bad_field

DEFAULT = "default"
UNNAMED = "-"
"""Stands for that consumer in a path. No consumer can have this name."""
SHOWN_NAMES_MAX = 10


def choose(topic: str, names: Collection[str]) -> str:
    """Returns the consumer that is meant, which may not exist yet. Raises: bad_request if that is not clear."""
    if not names or DEFAULT in names:
        return DEFAULT
    first, *others = in_order = sorted(names)
    if others:
        shown = ", ".join(in_order[:SHOWN_NAMES_MAX]) + (", …" if len(names) > SHOWN_NAMES_MAX else "")
        text = f"topic {topic} has several consumers; name one of {shown}"
        raise FalconQError("bad_request", text, details={"consumers": in_order[: SHOWN_NAMES_MAX + 1]})
    return first


def refusal_of_stream(topic: str) -> FalconQError:
    """Returns the error for an event stream that names no consumer of a work queue or an SQS queue.

    Somebody who only wants to watch the queue would otherwise take its jobs from the workers, and they would be gone.
    """
    text = (
        f"topic {topic} is a work queue, and a stream takes its jobs from the workers; name the consumer to do that, "
        "or use peek to look at the jobs"
    )
    return bad_field("consumer", text)
