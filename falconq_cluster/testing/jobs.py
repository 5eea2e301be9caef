"""Jobs for tests that call a handler directly."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

import msgspec
from msgspec.structs import force_setattr

from falconq_cluster.client import Job, Lease, Message, NewMessage
from falconq_cluster.client.calls.messages import encode_message
from falconq_cluster.client.reading import messages_reader
from falconq_cluster.client.values import BINARY, Key, rfc3339
from falconq_cluster.client.workers.async_worker import LEASE_MS
from falconq_cluster.client.workers.job import Body, job_of

_read_message = messages_reader(Message, None)


def make_job(
    message: Body,
    *,
    headers: Mapping[str, str] | None = None,
    partition_key: Key | None = None,
    priority: str = "low",
    delivery_count: int = 1,
    message_id: str | None = None,
) -> Job[Body]:
    """Returns a job as a worker would hand it to a handler, without any node.

    Its `message` is the object that is passed, as if that were the worker's `message_type`. Bytes are in its `data`.
    Raises: TypeError or ValueError if the message could not be published.
    """
    now = datetime.now(UTC)
    new = NewMessage(message, priority, partition_key, dict(headers) if headers else None)
    delivery = msgspec.json.decode(encode_message(new), type=dict[str, msgspec.Raw]) | {
        "id": message_id or f"{secrets.randbelow(10**9)}.0",
        "offset": 0,
        "partitionID": 0,
        "timestamp": rfc3339(now),
        "deliveryCount": delivery_count,
        "lease": Lease(secrets.token_hex(8), str(rfc3339(now + timedelta(milliseconds=LEASE_MS)))),
    }
    job = job_of(_read_message(msgspec.json.encode(delivery)))
    if not isinstance(message, BINARY):
        force_setattr(job, "message", message)
    return job
