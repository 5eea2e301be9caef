"""Replacements that disable the rules of times to live, retention, edits and expected offsets."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from falconq_cluster.server.machine import machine as machine_module
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.edit import EditOperation
from falconq_cluster.server.machine.delivery import consumers, key_turns, skipping, undeliverable
from falconq_cluster.server.machine.delivery import scheduler as scheduling
from falconq_cluster.server.machine.format.keys import RecordBatch, Waiting, batch_key, batches_from, delayed_key
from falconq_cluster.server.machine.format.records import read_batch
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow
from falconq_cluster.server.machine.operations import append as appending
from falconq_cluster.server.machine.operations import edit as editing
from falconq_cluster.server.machine.operations import keeping, retention
from falconq_cluster.server.machine.operations.leases import pull_and_settle as leasing
from falconq_cluster.server.machine.state.levels import LevelState, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views import retention_scan
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner
from falconq_cluster.server.machine.views.settled_scan import SettledScan
from tests.sim.ablations.patches import Patches


def delivers_expired_messages() -> Patches:
    return [(RecordBatch, "is_expired", lambda batch, now_ms: batch.is_cancelled)]


def redelivers_expired_messages() -> Patches:
    return [(owner, "is_gone", _is_trimmed) for owner in (scheduling, key_turns, skipping, undeliverable)]


def _is_trimmed(topic, held, _log_time_ms):
    return topic.partitions[held.partition].levels[held.row.level].is_trimmed(held.offset)


def _is_expired(_topic, held, log_time_ms):
    return 0 < held.row.expires_ms <= log_time_ms


def ignores_one_consumer() -> Patches:
    see = RetentionScanner._see_cursors

    def unguarded(self: RetentionScanner, consumer: ConsumerState) -> Iterator[int]:
        if consumer.name != min(self.topic.consumers):
            yield from see(self, consumer)

    return [(RetentionScanner, "_see_cursors", unguarded)]


def drops_unfinished_for_age() -> Patches:
    """As before cluster version 14, the age limit does not ask for the overflow."""
    return [(retention, "keeps_unfinished", lambda state, topic: False)]


def frees_early_past_one_consumer() -> Patches:
    see = RetentionScanner._see_cursors

    def unguarded(self: RetentionScanner, consumer: ConsumerState) -> Iterator[int]:
        if not self.frees_early or consumer.name != min(self.topic.consumers):
            yield from see(self, consumer)

    return [(RetentionScanner, "_see_cursors", unguarded)]


def frees_without_need() -> Patches:
    def has_size_limit(state: Any, topic: TopicState) -> bool:
        limits = topic.config.retention
        has_limit = keeping.makes_room(state, topic) and bool(limits.messages or limits.bytes)
        return has_limit or keeping.is_crowded(state, topic)

    return [(owner, "is_crowded", has_size_limit) for owner in (retention, retention_scan)]


def never_frees_early() -> Patches:
    return [(retention_scan, "may_free_early", lambda state, topic: False)]


def keeps_finished_behind_a_straggler() -> Patches:
    see = RetentionScanner._see_settled

    def unguarded(self: RetentionScanner, *, is_too_large: bool, is_blocked: bool) -> Iterator[int]:
        return see(self, is_too_large=is_too_large, is_blocked=False)

    return [(RetentionScanner, "_see_settled", unguarded)]


def pulls_add_consumers() -> Patches:
    return [(consumers, "SOLE_CONSUMER_VERSION", LATEST_VERSION + 1)]


def removes_stored_retries() -> Patches:
    return [(SettledScan, "_held", lambda *_: iter(()))]


def forgets_stored_retries() -> Patches:
    return [(scheduling, "first_due", lambda *_: None)]


def drops_the_most_urgent() -> Patches:
    def unguarded(self: Any, place: tuple[int, int], level: LevelState) -> tuple[int, int]:
        return -place[1], level.first_ms

    return [(retention.Trimming, "_rank", unguarded)]


def overfills_a_topic() -> Patches:
    return [(appending, "refusal_of_jobs", lambda tx, topic, parts, kept_count=0: None)]


def keeps_trimmed_messages_in_flight() -> Patches:
    def unguarded(*_: object) -> bool:
        return False

    in_queues = [(owner, "is_gone", _is_expired) for owner in (scheduling, key_turns, skipping, undeliverable)]
    return in_queues + [(owner, "drop_if_trimmed", unguarded) for owner in (leasing, retention, undeliverable)]


def erases_messages_of_attempts() -> Patches:
    return [(RetentionScanner, "_see_attempts", lambda self, consumer: iter(()))]


def keeps_rows_of_erased_messages() -> Patches:
    def unguarded(*arguments: Any) -> int:
        level, spans, work = arguments[-3:]
        start, stop = spans[0][0], spans[-1][1]
        work.ranges.append((batches_from(level.prefix, start), batches_from(level.prefix, stop)))
        return stop

    return [(retention, "_erase_level", unguarded)]


def keeps_cancelled_messages() -> Patches:
    return [(machine_module, "cancel_message", partial(_leaving, editing.cancel_message))]


def keeps_the_old_copy_of_a_change() -> Patches:
    return [(machine_module, "change_job", partial(_leaving, machine_module.change_job))]


def _leaving(amend: Callable[[Transaction, Any], Result], tx: Transaction, operation: EditOperation) -> Result:
    """Applies the edit without removing the message from where it was."""

    def copy_out(tx: Transaction, _topic: TopicState, waiting: Waiting, number: int) -> DelayedRow:
        row = decode_row(tx.stored(delayed_key(waiting)), DelayedRow)
        size = len(row.records) // waiting.record_count
        place = number - waiting.first_id
        return replace(row, records=row.records[place * size : (place + 1) * size])

    def copy_from_level(
        tx: Transaction,
        _topic: TopicState,
        partition: PartitionState,
        number: int,
        batch: RecordBatch,
        offset: int,
        **_options: Any,
    ) -> bytes:
        _, records = read_batch(tx.stored(batch_key(partition.levels[number].prefix, batch)))
        size, place = len(records) // batch.record_count, offset - batch.base
        return records[place * size : (place + 1) * size]

    with patch.object(editing, "take_out", copy_out), patch.object(editing, "take_from_level", copy_from_level):
        return amend(tx, operation)


def ignores_expected_offsets() -> Patches:
    return [(appending, "_refusal_of_expectation", lambda operation, topic: None)]
