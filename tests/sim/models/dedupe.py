"""A reference model of deduplication, which checks the result of every deduplicated append.

An idempotency key is appended once within the window that its topic had at the time, and every retry gets the first
result. A producer's sequence numbers are appended in order, each once. The model works out whether an append is new, a
duplicate or a gap in the sequence, and the machine must agree.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from falconq_cluster.server.machine.commands.append import (
    AppendDeduped,
    Appended,
    AppendedKeyed,
    AppendKeyed,
    Duplicate,
)
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.topics import DeleteTopic, TopicSet
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.stored_settings import DEDUPE_WINDOW_MS
from tests.keyed_messages import appends_of, results_of
from tests.sim.clients.producers import PRODUCED
from tests.sim.models.shared import SHARED
from tests.sim.world.disk import markers_in
from tests.sim.world.time import Violation


@dataclass(slots=True)
class _LastAppend:
    until_ms: int
    sequence: int
    index: int
    result: Appended


class OnceModel:
    """Tracks the idempotency keys and producers of all topics."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str, bool], _LastAppend] = {}
        self._windows: dict[str, int] = {}
        """The deduplication window of each topic that was configured explicitly."""
        self._appends: dict[tuple[bytes, int], tuple[int, int]] = {}
        """Maps (marker, log time) of an append to its elapsed time and the end of its deduplication window."""

    def may_be_again(self, marker: bytes, first_ms: int, again_ms: int) -> bool:
        """Returns whether a message may be stored twice, because its deduplication window had ended in between."""
        first, again = self._appends.get((marker, first_ms)), self._appends.get((marker, again_ms))
        return first is not None and again is not None and again[0] >= first[1]

    def applied(self, applied: Applied, operations: Sequence[AnyOperation], id_index: int) -> None:
        """Checks each result of the entry, whose messages have `id_index` in their ids. Raises Violation."""
        for operation, result in zip(operations, applied.results, strict=True):
            if getattr(operation, "topic", "").partition(".")[0] in (PRODUCED, SHARED):
                continue  # These topics use every kind of append, and their clients check the keys.
            if isinstance(operation, AppendDeduped):
                self._check(operation, result, applied, id_index)
            elif isinstance(operation, AppendKeyed) and isinstance(result, AppendedKeyed):
                for single, own in zip(appends_of(operation), results_of(result, operation.count), strict=True):
                    self._check(single, own, applied, id_index)
            elif isinstance(result, TopicSet):
                self._windows[result.topic] = result.config.dedupe_window_ms
            elif isinstance(operation, DeleteTopic) and isinstance(result, Done):
                self._windows.pop(operation.topic, None)
                self._known = {name: known for name, known in self._known.items() if name[0] != operation.topic}

    def _check(self, operation: AppendDeduped, result: Result, applied: Applied, id_index: int) -> None:
        topic, dedupe_id = operation.topic, operation.dedupe_id
        name = (topic, dedupe_id.name, dedupe_id.sequence > 0)
        known = self._known.get(name)
        if known is not None and applied.elapsed_ms >= known.until_ms:
            known = None
        last = 0 if known is None else known.sequence
        is_new = known is None if not dedupe_id.sequence else dedupe_id.sequence == last + 1
        match result:
            case Appended():
                is_right = is_new
                until_ms = applied.elapsed_ms + self._windows.get(topic, DEDUPE_WINDOW_MS)
                if known is not None:
                    until_ms = max(until_ms, known.until_ms)
                self._known[name] = _LastAppend(until_ms, dedupe_id.sequence, id_index, result)
                for marker in markers_in(operation.records):
                    self._appends[marker, applied.stamp_ms] = applied.elapsed_ms, until_ms
            case Duplicate(first=None):
                is_right = 0 < dedupe_id.sequence < last
            case Duplicate():
                first = None if known is None else (known.result, known.index)
                is_right = dedupe_id.sequence == last and first == (result.first, result.first_index)
            case Refused(code="sequence_gap"):
                is_right = dedupe_id.sequence > last + 1
            case _:
                # Other refusals, such as an expired deadline, take precedence over deduplication.
                is_right = isinstance(result, Refused) and result.code not in ("key_reused", "dedupe_full")
        if not is_right:
            raise Violation(f"entry {applied.index} returns {result} for {dedupe_id} of {topic}; the model: {known}")
