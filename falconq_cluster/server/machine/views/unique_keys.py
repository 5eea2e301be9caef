"""Finds the jobs of a unique key, with or without its partition key."""

from itertools import islice
from typing import NamedTuple

from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.delivery.flows import NO_STATE
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import Phase
from falconq_cluster.server.machine.format.job_rows import UniqueRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.unique_names import key_name
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.jobs import JobViews
from falconq_cluster.server.machine.views.waiting_steps import facts_of

OWNERS_MAX = 100
"""A unique key that has more partition keys than this is ambiguous, even if their jobs are no longer known."""


class FoundKey(NamedTuple):
    unique_key: str
    partition_key: str
    """It is empty for jobs that have none."""
    row: UniqueRow

    @property
    def latest(self) -> tuple[int, int]:
        return self.row.log_index, self.row.number


class UniqueKeyViews:
    """The unique keys of one topic. It is valid for one iteration of the event loop."""

    def __init__(self, jobs: JobViews, topic: TopicState) -> None:
        self._jobs = jobs
        self._topic = topic
        self._reader = jobs.machine.reader

    def find(self, unique_key: str, partition_key: str | None) -> FoundKey | None:
        """Without a partition key, it finds the jobs that have none, or else those of the only partition key.

        Raises: ambiguous_key.
        """
        row = self._row(key_name(unique_key, partition_key))
        if row is not None:
            return FoundKey(unique_key, partition_key or "", row)
        rows = self._inherited(unique_key)
        if partition_key is not None:
            return FoundKey(unique_key, partition_key, rows[partition_key]) if partition_key in rows else None
        if "" not in rows:
            rows |= self._owned(unique_key)
        if 1 < len(rows) <= OWNERS_MAX:
            rows = {owner: row for owner, row in rows.items() if self._is_known(row)}
        if len(rows) > 1:
            text = f"jobs of several partition keys have the unique key {quoted(unique_key)}"
            raise FalconQError("ambiguous_key", f"{text}; name the partition key too")
        return next((FoundKey(unique_key, owner, row) for owner, row in rows.items()), None)

    def holder(self, found: FoundKey) -> JobRef | None:
        """Returns the first job of the running flow that holds the key, unless that was cancelled."""
        return self._running_holder(found, is_cancelled=False)

    def stopping(self, found: FoundKey) -> JobRef | None:
        """Returns the first job of the flow that still runs after a cancellation by key, until the key's next job."""
        return self._running_holder(found, is_cancelled=True) if found.latest <= found.row.cancelled_to else None

    def _running_holder(self, found: FoundKey, *, is_cancelled: bool) -> JobRef | None:
        if not found.row.holder:
            return None
        first = JobRef(self._topic.name, self._topic.receipt_number, *found.row.holder)
        facts = facts_of(self._jobs.machine.state, self._reader, first)
        life = facts.life_of(first.number)
        is_running = life is not None and life.phase is Phase.RUNNING
        return first if is_running and (facts.state_of(first.number) or NO_STATE).is_cancelled == is_cancelled else None

    def _row(self, name: str) -> UniqueRow | None:
        value = self._reader.get(keys.unique_key(self._topic.number, name))
        return None if value is None else decode_row(value, UniqueRow)

    def _owned(self, unique_key: str) -> dict[str, UniqueRow]:
        """Returns the key's rows by their partition keys."""
        prefix = keys.unique_key(self._topic.number, key_name(unique_key, None))
        pairs = islice(self._reader.scan(prefix, prefix + b"\xff"), OWNERS_MAX + 1)
        return {key.removeprefix(prefix).decode(): decode_row(value, UniqueRow) for key, value in pairs}

    def _inherited(self, unique_key: str) -> dict[str, UniqueRow]:
        """Returns the key's row from before cluster version 15, by the partition key of its job."""
        row = self._row(unique_key)
        if row is None:
            return {}
        view = self._jobs.messages.of_key(self._topic, row, 0)
        body = view.message if view else self._jobs.body(self._topic.name, row.log_index, row.number, None)
        if body is not None:
            return {body.key or "": row}
        job = self._jobs.follow(self._topic.name, row.log_index, row.number, None)
        return {} if job is None else {job.facts.key or "": row}

    def _is_known(self, row: UniqueRow) -> bool:
        if self._jobs.messages.of_key(self._topic, row, self._jobs.passed_ms) is not None:
            return True
        ids = [(row.log_index, row.number), *filter(None, [row.holder])]
        return any(self._jobs.follow(self._topic.name, each[0], each[1], None) is not None for each in ids)
