"""Lasting keys: a topic without a window of its own remembers for a day the idempotency keys that programs have chosen.

Such a key has the usual row for five minutes (dedupe.py), and a *copy* of that row for a day. Only the usual row counts
when a limit or a quota decides about a publish. So the copies never cause a refusal, and can be dropped at any time.

Rules:
- Copies have generations of their own, in `State.lasting_keys`. Each takes new copies for half a day, or until it has a
  third of the topic's room. So a lookup reads few rows, and making room forgets only the oldest keys.
- A topic keeps as many copies as its limits allow keys. Beyond that, its oldest generation is dropped.
- While disks are nearly full, the leader has all copies dropped.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from falconq_cluster.server.machine.events import Erased
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.topic_rows import DedupeRow
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.operations.generations import drop_generation, room_in
from falconq_cluster.server.machine.state.dedupe_table import GENERATIONS_MAX, Generation, weight_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import DEDUPE_WINDOW_MS, TopicConfig
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import LASTING_KEYS_VERSION

LASTING_MS = 86_400_000
FORGOTTEN_MAX = 100
"""One `ForgetLastingKeys` drops at most this many generations."""
_OPEN_MS = LASTING_MS // 2
_SHARES = 3


def has_own_window(config: TopicConfig, later: LaterTopicSettings) -> bool:
    """Whether somebody has set the topic's `dedupeWindowMs`."""
    return config.dedupe_window_ms != DEDUPE_WINDOW_MS or bool(later.has_default_window_by_choice)


def keeps_lasting_keys(tx: Transaction, topic: TopicState) -> bool:
    """Whether the topic remembers chosen keys for a day, which it does unless somebody has set its window."""
    return tx.state.cluster.version >= LASTING_KEYS_VERSION and not has_own_window(topic.config, topic.later)


def keep_copies(tx: Transaction, topic: TopicState, rows: Sequence[tuple[str, DedupeRow]]) -> None:
    """Stores a copy of each new key's row. It writes one key for each, and two for a generation that it drops."""
    table, until_ms = tx.state.lasting_keys, tx.elapsed_ms + LASTING_MS
    weight = sum(weight_of(name, row) for name, row in rows)
    oldest = table.first_of(topic.number)
    is_full = room_in(table, tx, topic) < weight or len(table.generations(topic.number)) >= GENERATIONS_MAX
    if oldest is not None and is_full:
        drop_generation(tx, table, topic.number, oldest)
    generation = _open_generation(tx, topic, until_ms)
    for name, row in rows:
        key = keys.dedupe_key(topic.number, generation.number, name, is_producer=False)
        tx.put(key, replace(row, until_ms=until_ms))
    table.weigh(topic.number, generation, weight)
    tx.generations_changed(topic.number)


def _open_generation(tx: Transaction, topic: TopicState, until_ms: int) -> Generation:
    """Returns the generation for copies that are over at that time."""
    table = tx.state.lasting_keys
    generations = table.generations(topic.number)
    share = (table.count(topic.number) + room_in(table, tx, topic)) // _SHARES
    if generations and generations[-1].until_ms >= until_ms and generations[-1].weight < share:
        return generations[-1]
    generation = Generation(tx.next_number(), until_ms + _OPEN_MS)
    table.open(topic.number, generation)
    return generation


def forget_lasting_keys(tx: Transaction) -> None:
    """Drops the oldest copies of all topics, in order to free disk space."""
    table = tx.state.lasting_keys
    for _ in range(FORGOTTEN_MAX):
        first = table.first()
        if first is None:
            break
        drop_generation(tx, table, *first, frees_disk=True)
    tx.events.append(Erased((), 0, is_over=False))
