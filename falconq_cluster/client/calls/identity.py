"""The header with which a worker names itself, so that the cluster can say who runs a job."""

import os
import secrets
import socket
from urllib.parse import quote

from falconq_cluster.client.connections.exchange import Call

VALUE_BYTES_MAX = 128
"""The limit on each value in `Worker-Info`. Even if all is escaped, the header stays below the nodes' 1,024 bytes."""


def worker_header(
    name: str | None = None, *, isolates: bool = False, batches: bool = False, prefetches: bool = False
) -> dict[str, str]:
    """Returns the header for a new worker in this process.

    With `isolates`, the worker promises to run a job alone if the cluster suspects it of crashing processes. With
    `batches`, it promises to handle the jobs of one key from one pull in a single call. With `prefetches`, it may
    hold jobs for long before it starts them.
    """
    values = {"id": secrets.token_hex(8), "host": socket.gethostname(), "pid": str(os.getpid()), "name": name}
    values["isolates"] = "true" if isolates else None
    values["batches"] = "true" if batches else None
    values["prefetches"] = "true" if prefetches else None
    return {"Worker-Info": "; ".join(f"{key}={_escaped(text)}" for key, text in values.items() if text)}


def with_early_acks(header: dict[str, str]) -> dict[str, str]:
    """Returns the header of a worker that may acknowledge a job before it runs it."""
    return {name: f"{value}; acksEarly=true" for name, value in header.items()}


def with_header[T](call: Call[T], header: dict[str, str]) -> Call[T]:
    """Returns the call with the worker's `Worker-Info` header added."""
    return call.changed(headers={**call.headers, **header})


def _escaped(text: str) -> str:
    return quote(text.encode(errors="replace")[:VALUE_BYTES_MAX].decode(errors="ignore"), safe="")
