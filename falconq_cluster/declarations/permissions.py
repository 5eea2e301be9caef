"""Asks a node whether it would let `falconq apply` make a change, without making it.

Only a node knows the token's roles and its own limit for a schedule's size. It checks both before it looks at a topic,
so each change is sent with one detail that no topic can ever meet.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from falconq_cluster.client.calls.building import JSON, Ask, nothing, path
from falconq_cluster.client.calls.schedules import declare
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.declarations.topic_file import Wanted

_NO_VERSION = {"If-Match": '"7fffffffffffffff"'}
"""A topic's version comes from the index of a log entry, and no log gets this long."""
_NO_LEVEL = 127
"""No topic has this level, and it is stored in one byte like every real one."""


def denial(ask: Ask, wanted: Wanted, settings: Mapping[str, Any], *, has_token: bool) -> FalconQError | None:
    """Returns the error that the change would get for a missing role, or for its size."""
    call: Call[Any]
    if wanted.schedule is not None:
        body = wanted.schedule_settings(())
        priority = "?" * len(body["priority"]) if isinstance(body["priority"], str) else _NO_LEVEL
        call = declare(wanted.topic, wanted.schedule, msgspec.json.encode(body | {"priority": priority}))
    elif has_token:
        # A consumer and a queue need the role that any change of their topic needs.
        of_topic = msgspec.json.encode(settings if wanted.consumer is None and wanted.queue is None else {})
        call = Call("PATCH", path("v1", "topics", wanted.topic), nothing, of_topic, JSON | _NO_VERSION)
    else:
        return None
    try:
        ask(call)
    except FalconQError as error:
        return error if error.code.code in ("forbidden", "body_too_large") else None
    raise AssertionError(f"the cluster has accepted an impossible change of {wanted.name}")
