"""Erasure: removes the keys of deleted topics, consumers and the like from the store, a bounded number per command.

Rules (P12):
- A command deletes at most `trim_keys_max` keys, with about `trim_bytes_max` of values; the oldest deletion goes
  first.
- Each deletion records the key at which to continue, because a scan from the start would have to skip all keys that are
  already deleted.
- Changes of the current entry are not in the store yet and are left to a later command.
"""

from dataclasses import dataclass, field
from itertools import islice

from msgspec.structs import replace

from falconq_cluster.server.machine.delivery.outcomes import note_removed
from falconq_cluster.server.machine.events import Erased
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import Removal
from falconq_cluster.server.machine.format.topic_rows import DeletionRow
from falconq_cluster.server.machine.operations.imports.imports import erase_abandoned
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import DELAY_ACCOUNTING_VERSION, SEEK_BUDGET_VERSION

_UNLIMITED = 1 << 32


def seeks_allowed(tx: Transaction) -> int:
    """Returns how many seeks in the store one command may make."""
    return tx.limits.trim_seeks_max if tx.state.cluster.version >= SEEK_BUDGET_VERSION else _UNLIMITED


@dataclass(slots=True)
class _Taken:
    """What one command has deleted so far, and may still delete."""

    keys_left: int
    bytes_max: int
    seeks_left: int
    size_bytes: int = 0
    ranges: list[tuple[bytes, bytes]] = field(default_factory=list)
    delayed_keys: set[bytes] = field(default_factory=set)

    @property
    def is_full(self) -> bool:
        return self.keys_left < 1 or self.size_bytes >= self.bytes_max


def erase_deleted(tx: Transaction) -> None:
    """Deletes the next keys, and the rows of deletions that are complete."""
    taken = _Taken(tx.limits.trim_keys_max, tx.limits.trim_bytes_max, seeks_allowed(tx))
    purged: set[int] = set()
    for number, deletion in list(islice(tx.state.deletions.items(), taken.keys_left)):
        taken.keys_left -= 1  # for the deletion's own row
        if taken.is_full or taken.seeks_left < 1 or tx.made(number):
            break
        # This command has just erased purged messages of this topic. The store still shows their keys, so leave the
        # deletion of the whole topic to the next command, or it would erase them twice.
        if deletion.is_topic and deletion.topic in purged:
            break
        if deletion.purged_to:
            purged.add(deletion.topic)
        _trim_deletion(tx, number, deletion, taken)
    if not tx.state.deletions:
        erase_abandoned(tx)
    tx.events.append(Erased(tuple(taken.ranges), taken.size_bytes, is_over=not tx.state.deletions))


def _trim_deletion(tx: Transaction, number: int, deletion: DeletionRow, taken: _Taken) -> None:
    purged = tx.state.topics.get(deletion.purged_name)
    for first, stop in _ranges(deletion):
        if keys.TABLES[first[:1]].since > tx.state.cluster.version:
            # This table is newer than the cluster version. An older release would not spend a seek on it, and all nodes
            # must use up their budgets alike.
            continue
        start = max(first, deletion.next_key)
        has_any = False
        taken.seeks_left -= start < stop
        for key in tx.reader.scan_keys(start, stop):
            waiting = _still_waiting(tx, key)
            if taken.is_full or (waiting is not None and taken.keys_left == 1):
                tx.put_deletion(number, replace(deletion, next_key=key))
                if has_any:
                    taken.ranges.append((start, key))
                return
            tx.delete(key)
            taken.keys_left -= 1
            has_any = True
            if purged is not None and purged.number == deletion.topic:
                pages_before = len(tx.job_pages)
                note_removed(
                    tx, purged, keys.read_delayed_key(key)[2:], Removal.PURGED, purged.purged_ms or tx.log_time_ms
                )
                taken.keys_left -= len(tx.job_pages) - pages_before
            if waiting is not None:
                tx.delete(keys.due_key(waiting))
                # After a topic has moved between shards, two of its purges can cover the same key. The store shows the
                # key to both, so count its messages only once.
                if key not in taken.delayed_keys:
                    taken.delayed_keys.add(key)
                    tx.state.delays.removed(waiting.record_count)
                taken.keys_left -= 1
            elif key.startswith(keys.BATCH):
                taken.size_bytes += keys.read_batch_key(key).size
            if deletion.frees_disk or (tx.keeps_facts and not deletion.generation and not key.startswith(keys.BATCH)):
                taken.size_bytes += len(tx.reader.get(key) or b"")
        if has_any:
            taken.ranges.append((start, stop))
    del tx.state.deletions[number]
    tx.delete(keys.deletion_key(number))


def _still_waiting(tx: Transaction, key: bytes) -> keys.Waiting | None:
    """Returns the key's delayed messages if the erasure must delete their due key too, and otherwise None.

    If the due time has been reached, the release of delayed messages deletes the due key.
    """
    if not key.startswith(keys.DELAYED) or tx.state.cluster.version < DELAY_ACCOUNTING_VERSION:
        return None
    waiting = keys.read_delayed_key(key)
    if tx.state.clock.offset_ms and tx.reader.get(keys.due_key(waiting)) is None:
        # The due key is gone. Either the messages were released before the clock was set back, or setting it back
        # deleted the key.
        return None
    return waiting if waiting.due_ms > tx.log_time_ms else None


def _ranges(deletion: DeletionRow) -> list[tuple[bytes, bytes]]:
    """(start, stop) of the keys that the deletion erases, in key order."""
    if deletion.generation:
        return [keys.generation_range(deletion.topic, deletion.generation)]
    if deletion.purged_to:
        return [(keys.topic_range(keys.DELAYED, deletion.topic)[0], deletion.purged_to)]
    if deletion.consumer:
        return [keys.consumer_range(prefix, deletion.topic, deletion.consumer) for prefix in keys.OF_CONSUMERS]
    return [keys.topic_range(prefix, deletion.topic) for prefix in keys.OF_TOPICS]
