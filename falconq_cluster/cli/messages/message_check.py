"""Finds out whether the cluster would refuse a message for its content, without storing it.

The check runs the nodes' own parser and uses the topic's settings. It can't foresee what depends on the moment, such as
a full topic, a quota or an expected offset.
"""

import time
from typing import Any

from msgspec.structs import replace

from falconq_cluster.client import Client, NewMessage
from falconq_cluster.client.calls.building import new_key
from falconq_cluster.client.calls.messages import encode_message, publish_lines
from falconq_cluster.client.calls.values import milliseconds
from falconq_cluster.client.errors import BadRequest, BodyTooLarge, Forbidden, TopicNotFound
from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.publish import NO_OPTIONS, Options, PublishBatch
from falconq_cluster.server.broker.publish.partitioner import level_of
from falconq_cluster.server.gateway.parsing.json_bounds import depth_exceeds
from falconq_cluster.server.gateway.parsing.publish import read_options, read_publish
from falconq_cluster.server.machine.commands.codec import OPERATION_BYTES_MAX
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX
from falconq_cluster.server.machine.stored_settings import TopicConfig

USUAL_DEPTH_MAX, USUAL_BYTES_MAX = 64, 1024 * 1024
"""The JSON depth and the size that nodes accept by default. For a message beyond them, a node is asked."""
DEPTH_MAX = 200
"""The deepest nesting of JSON that a node can be configured to accept."""
_BYTES_MAX = OPERATION_BYTES_MAX - 1024
"""A message must fit into a log entry, beside the fields of its operation."""


class MessageCheck:
    """Checks the messages for one topic."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client, self._topic = client, topic
        self._batch = PublishBatch(topic)
        self._settings: dict[str, Any] | None = None
        self._is_forbidden = False
        self._accepted_depth, self._accepted_bytes = USUAL_DEPTH_MAX, USUAL_BYTES_MAX

    def refusal(self, new: NewMessage) -> FalconQError | None:
        """Returns the error that a node would give the message. Raises ProblemError if no node can be asked."""
        if error := _refusal_of_durations(new):
            return error
        line = encode_message(new).replace(b"\n", b" ")
        try:
            body = read_publish(line, depth_max=DEPTH_MAX)
            options = read_options(body, self._batch) or NO_OPTIONS
        except FalconQError as error:
            return error
        # `_refusal_by_limits` sends the line in an atomic batch, which can't have unique keys. So leave those fields
        # out.
        if options.unique is not None:
            line = encode_message(replace(new, unique_key=None, if_waiting=None, replace_within_ms=None))
            line = line.replace(b"\n", b" ")
        return (
            _refusal_of_times(options)
            or self._refusal_by_topic(body.priority, body.partition)
            or self._refusal_by_limits(line)
        )

    def _refusal_by_topic(self, priority: str | int | None, partition: int | None) -> FalconQError | None:
        """Checks the priority and the partition against the topic's settings.

        It reads the settings again before it refuses, because they may change while a pipe is read.
        """
        if self._is_forbidden or (priority is None and partition is None):
            return None
        if self._settings is not None and _refusal_by_settings(self._settings, priority, partition) is None:
            return None
        try:
            self._settings = self._client.topic(self._topic).settings
        except TopicNotFound:
            self._settings = {"levels": TopicConfig().levels, "partitions": TopicConfig().partitions}
        except Forbidden:
            self._is_forbidden = True  # Then the token can't publish either, and the node will say so.
            return None
        return _refusal_by_settings(self._settings, priority, partition)

    def _refusal_by_limits(self, line: bytes) -> FalconQError | None:
        if len(line) > _BYTES_MAX:
            return FalconQError("body_too_large", f"the message has {len(line)} bytes; at most {_BYTES_MAX} fit")
        if len(line) <= self._accepted_bytes and not depth_exceeds(line, self._accepted_depth):
            return None
        # Ask a node without storing anything: send an atomic batch of this line and an invalid entry. The error names
        # the first faulty entry, so `place` 1 means that the line itself was accepted.
        try:
            self._client.ask(publish_lines(self._topic, line + b"\n{}", key=new_key()))
        except BodyTooLarge as error:
            return error
        except BadRequest as error:
            if error.details.get("place") != 1:
                return FalconQError("bad_request", "the message is nested deeper than the nodes' json_depth_max allows")
        self._accepted_bytes = max(self._accepted_bytes, len(line))
        while depth_exceeds(line, self._accepted_depth):
            self._accepted_depth += 1
        return None


def _refusal_by_settings(
    settings: dict[str, Any], priority: str | int | None, partition: int | None
) -> FalconQError | None:
    if partition is not None and partition >= settings["partitions"]:
        text = f"field 'partitionID' is {partition}, but the topic has partitions 0 to {settings['partitions'] - 1}"
        return bad_field("partitionID", text, code="unknown_partition")
    try:
        level_of(priority, settings["levels"], settings.get("defaultPriority", ""))
    except FalconQError as error:
        return bad_field("priority", error.message, code=error.code.code)
    return None


def _refusal_of_durations(new: NewMessage) -> FalconQError | None:
    """Checks durations such as `5m`. No node can refuse those, because the client converts them before sending."""
    for field, value in (
        ("delayMs", new.delay_ms),
        ("ttlMs", new.ttl_ms),
        ("keepOutcomeMs", new.keep_outcome_ms),
        ("replaceWithinMs", new.replace_within_ms),
    ):
        try:
            milliseconds(value)
        except ValueError as error:
            return bad_field(field, f"field {field!r}: {error}")
    return None


def _refusal_of_times(options: Options) -> FalconQError | None:
    if not options.due_ms and not options.expires_ms:
        return None
    now_ms = int(time.time() * 1000)
    if options.due_ms > now_ms + DELAY_MS_MAX:
        return bad_field("dueAt", "field 'dueAt' is more than a year from now")
    if options.expires_ms > now_ms + 2 * DELAY_MS_MAX:
        return bad_field("expiresAt", "field 'expiresAt' is more than two years from now")
    if 0 < options.expires_ms <= max(now_ms + options.delay_ms, options.due_ms):
        return bad_field("expiresAt", "field 'expiresAt' is a time before the message can be delivered")
    return None
