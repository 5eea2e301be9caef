"""A queue of tasks as a topic, and a task's bytes as a message."""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import Any

from falconq_cluster.client import Client
from falconq_cluster.client.errors import TopicNotFound
from falconq_cluster.tasks.leases import Place

PRIORITIES = 10
QUEUE_SETTINGS = {
    "levels": [str(priority) for priority in range(PRIORITIES)],
    "maxInFlight": 50_000,
    "retention": {"acked": True},
}
LEASE_MS = 60_000
"""How long the tasks of a dead worker wait by default."""


def ensure_queue(client: Client, place: Place) -> None:
    """Creates a missing topic, with a consumer that never expires; one that exists keeps its settings."""
    try:
        client.topic(place.topic)
    except TopicNotFound:
        client.put_topic(place.topic, QUEUE_SETTINGS)
        client.put_consumer(*place)


def message_of(task: bytes) -> str | dict[str, str]:
    """Text stays readable, for people who look at messages."""
    try:
        return task.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(task).decode()}


def task_of(message: Any) -> bytes:
    """Raises: ValueError, since any HTTP client may have published it."""
    match message:
        case str():
            return message.encode()
        case {"base64": str(text)}:
            return b64decode(text, validate=True)
        case _:
            raise ValueError("this is no task: the message is neither text nor an object with 'base64'")
