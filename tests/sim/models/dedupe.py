"""What an append that is to happen once may be answered with, found out once more and by itself.

What lives here: a model of the promise, fed with each applied entry.
Rules: within the window that its topic had at the append, a key is appended once and every repeat gets the first
result; a producer's sequences are appended in order, each once. Only what is new is appended, only what is known is a
repeat, only a gap is a gap.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from falconq_cluster.machine.commands.append import AppendDeduped, Appended, AppendedKeyed, AppendKeyed, Duplicate
from falconq_cluster.machine.commands.base import Done, Refused
from falconq_cluster.machine.commands.codec import AnyOperation, Result
from falconq_cluster.machine.commands.topics import DeleteTopic, TopicSet
from falconq_cluster.machine.machine import Applied
from falconq_cluster.machine.stored_settings import DEDUPE_WINDOW_MS
from tests.keyed_messages import appends_of, results_of
from tests.sim.clients.producers import PRODUCED
from tests.sim.world.disk import tokens_in
from tests.sim.world.time import Violation


@dataclass(slots=True)
class _Known:
    until_ms: int
    sequence: int
    index: int
    result: Appended


class OnceModel:
    """All keys and producers of all topics, for ever."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str, bool], _Known] = {}
        self._windows: dict[str, int] = {}
        """topic -> its window, if somebody has set it."""
        self._appends: dict[tuple[bytes, int], tuple[int, int]] = {}
        """(token, log time of an append) -> elapsed time then, and until when a repeat was to be known."""

    def may_be_again(self, token: bytes, first_ms: int, again_ms: int) -> bool:
        """Whether a message may be stored a second time: it has a key, and the window was over."""
        first, again = self._appends.get((token, first_ms)), self._appends.get((token, again_ms))
        return first is not None and again is not None and again[0] >= first[1]

    def applied(self, applied: Applied, operations: Sequence[AnyOperation]) -> None:
        """Judge each result of the entry. Raises: Violation."""
        for operation, result in zip(operations, applied.results, strict=True):
            if getattr(operation, "topic", "") == PRODUCED:
                continue  # Its keys pass through every kind of append, and `Producers.check` judges them.
            if isinstance(operation, AppendDeduped):
                self._judge(operation, result, applied)
            elif isinstance(operation, AppendKeyed) and isinstance(result, AppendedKeyed):
                for single, own in zip(appends_of(operation), results_of(result, operation.count), strict=True):
                    self._judge(single, own, applied)
            elif isinstance(result, TopicSet):
                self._windows[result.topic] = result.config.dedupe_window_ms
            elif isinstance(operation, DeleteTopic) and isinstance(result, Done):
                self._windows.pop(operation.topic, None)
                self._known = {name: known for name, known in self._known.items() if name[0] != operation.topic}

    def _judge(self, operation: AppendDeduped, result: Result, applied: Applied) -> None:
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
                self._known[name] = _Known(until_ms, dedupe_id.sequence, applied.index, result)
                for token in tokens_in(operation.records):
                    self._appends[token, applied.stamp_ms] = applied.elapsed_ms, until_ms
            case Duplicate(first=None):
                is_right = 0 < dedupe_id.sequence < last
            case Duplicate():
                first = None if known is None else (known.result, known.index)
                is_right = dedupe_id.sequence == last and first == (result.first, result.first_index)
            case Refused(code="sequence_gap"):
                is_right = dedupe_id.sequence > last + 1
            case _:
                # Expired, and whatever else is judged first.
                is_right = isinstance(result, Refused) and result.code not in ("key_reused", "dedupe_full")
        if not is_right:
            raise Violation(f"entry {applied.index} answers {dedupe_id} of {topic} with {result}, known is {known}")
