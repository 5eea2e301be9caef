"""Builds appends of delayed messages for the tests of the machine."""

from falconq_cluster.server.machine.commands.append import AppendMany, DedupeId, Part
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.dedupe import DIGEST_BYTES


def part(*messages: str, delay_ms: int = 100, level: int = 0, partition: int = 0) -> Part:
    records = b"".join(pack_record(message.encode()) for message in messages)
    return Part(partition, level, len(messages), records, delay_ms)


def delayed(*parts: Part, topic: str = "t", key: str | None = None) -> AppendMany:
    dedupe_id = None if key is None else DedupeId(key, digest=bytes(DIGEST_BYTES))
    return AppendMany(0, topic, list(parts), may_create=True, dedupe_id=dedupe_id)


def expiring(*messages: str, ttl_ms: int) -> AppendMany:
    """Returns an append with a record batch for each message, whose key is its first character."""
    parts = [Part(0, 0, 1, pack_record(message.encode(), message[0]), ttl_ms=ttl_ms) for message in messages]
    return delayed(*parts)
