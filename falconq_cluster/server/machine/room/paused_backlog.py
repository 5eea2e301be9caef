"""Keeps the backlog of a paused key from holding back the accepted work of other keys (P29, P34).

No worker frees the room of that backlog until the pause ends. So there are three rules for a full topic with such keys:

- The accepted work of another key is judged by that key's own backlog, and passes while that is nearly empty. The
  paused backlog is not measured, because it may be waiting, postponed or leased, and belong to any number of keys.
  Instead the topic notes its size when the first write passes, and such writes may add `PASSING_FACTOR_MAX` limits.
- The refusal of a paused key's own write names the key, so that its worker can go on with other jobs.
- For as long as that write is repeated, the key of its job counts as paused in the job's own topic. So these rules
  reach back through a whole pipeline. If a forward keeps its job's key, the deliveries of that key are paused too, so
  that the worker does not take all its jobs only to wait with them. Any other key may be shared by several tenants.
"""

from collections.abc import Sequence
from itertools import islice

from falconq_cluster.server.machine.commands.append import Append, Part
from falconq_cluster.server.machine.delivery.key_index import current_index, is_keyed, unsorted_count
from falconq_cluster.server.machine.delivery.key_queues import KeyQueues, key_hash
from falconq_cluster.server.machine.delivery.rates import PAUSE_GAP_MS, key_usage
from falconq_cluster.server.machine.format.records import RecordError, record_keys
from falconq_cluster.server.machine.room.rule import NEARLY_EMPTY_SHARE
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

PAUSED_KEY = "pausedKey"
"""The detail of a refusal that names the partition key of a refused message, if that key is paused in its topic."""
PASSING_FACTOR_MAX = 3
"""The writes that pass a paused backlog may together add this multiple of a limit to the topic."""
CONSUMERS_MAX = 4
"""At most this many of a topic's consumers with paused keys are examined."""


class PausedBacklog:
    """What the paused keys of a topic mean for one write. It is false if the topic has none."""

    def __init__(self, tx: Transaction, topic: TopicState, parts: Sequence[Append | Part]) -> None:
        self._tx, self._topic, self._since_ms = tx, topic, max(tx.elapsed_ms - PAUSE_GAP_MS, 1)
        consumers = (topic.consumers[name] for name in topic.consumers.sorted_names)
        paused = (each for each in consumers if each.keys_paused_ms > self._since_ms)
        self._consumers = list(islice((each for each in paused if is_keyed(tx.state, topic, each)), CONSUMERS_MAX))
        self._written = {key_hash(key): key for key in _keys_of(parts)} if self._consumers else {}
        """The partition keys of the write, by their hashes."""

    def __bool__(self) -> bool:
        return bool(self._consumers)

    def paused_key(self) -> str | None:
        """Returns the first key of the write that is paused, or None."""
        for name, key in self._written.items():
            if key is not None and any(self._is_paused(each, name) for each in self._consumers):
                return key.decode(errors="replace")
        return None

    def counted_share(self) -> tuple[int, int]:
        """Returns the fraction of the topic's backlog that counts for the write, if none of its keys is paused."""
        total = max(self._topic.retained_count, 1)
        return min(NEARLY_EMPTY_SHARE * max(map(self._own_count, self._consumers)), total), total

    def _own_count(self, consumer: ConsumerState) -> int:
        """Counts the waiting messages with the write's partition keys. Messages that are not sorted yet count too."""
        count = unsorted_count(self._topic, consumer)
        if (index := current_index(self._tx.state, self._topic, consumer)) is not None:
            queues = KeyQueues(self._tx.key_store, self._topic, consumer, index)
            count += sum(queues.entry(name).count for name in self._written)
        return count

    def _is_paused(self, consumer: ConsumerState, name: bytes) -> bool:
        pause = key_usage(self._tx.key_store.rows, self._topic, consumer, name).pause
        return pause is not None and pause.until_ms > self._since_ms


def _keys_of(parts: Sequence[Append | Part]) -> list[bytes | None]:
    try:
        return list(dict.fromkeys(key for part in parts for key in record_keys(part.records, 0)))
    except RecordError:
        return []  # Only a faulty proposer sends malformed records, and they must not stop the process.
