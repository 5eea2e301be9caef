"""Calls about the SQS queues of topics, for the command line. Programs use an AWS SDK instead."""

from collections.abc import Mapping
from typing import Any

from falconq_cluster.client.calls.building import JSON, body, path, reads
from falconq_cluster.client.connections.exchange import Call

_read = reads(dict[str, Any])


def queue(topic: str) -> Call[dict[str, Any]]:
    """Returns the topic's queue with its attributes, tags and counts."""
    return Call("GET", path("v1", "topics", topic, "sqs-queue", consistency="linearizable"), _read)


def put_queue(topic: str, attributes: Mapping[str, str], tags: Mapping[str, str] | None) -> Call[dict[str, Any]]:
    """Creates the topic's queue, or changes the attributes and tags that are named."""
    return Call("PUT", path("v1", "topics", topic, "sqs-queue"), _read, body(attributes=attributes, tags=tags), JSON)
