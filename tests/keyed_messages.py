"""An append of a batch with a key, seen message by message."""

from msgspec.structs import astuple

from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendDeduped,
    Appended,
    AppendedKeyed,
    AppendKeyed,
    DedupeId,
    Duplicate,
    key_in_batch,
)
from falconq_cluster.server.machine.commands.base import Refused


def keyed(append: Append, key: str, places: list[int], records: list[bytes]) -> AppendKeyed:
    """Returns the same append of these records, with a key."""
    return AppendKeyed(*astuple(append), key=key, places=places, sizes=list(map(len, records)))


def appends_of(operation: AppendKeyed) -> list[AppendDeduped]:
    """What would append its messages one by one."""
    appends: list[AppendDeduped] = []
    start = 0
    for place, size in zip(operation.places, operation.sizes, strict=True):
        record = operation.records[start : start + size]
        start += size
        append = Append(0, operation.topic, operation.partition, operation.level, 1, record, operation.may_create)
        appends.append(AppendDeduped.of(append, DedupeId(key_in_batch(operation.key, place))))
    return appends


def results_of(result: AppendedKeyed, count: int) -> list[Appended | Duplicate | Refused]:
    """The results that its messages would have had."""
    new, position = result.appended, 0
    results: list[Appended | Duplicate | Refused] = []
    for number in range(count):
        if number in result.others:
            results.append(result.others[number])
            continue
        assert new is not None
        base, first_id = new.base_offset + position, new.first_id + position
        results.append(Appended(new.topic, new.partition, new.level, base, 1, first_id, new.timestamp_ms))
        position += 1
    return results
