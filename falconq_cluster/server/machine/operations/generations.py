"""The room of a table of idempotency keys, and the dropping of its generations, which are groups of its rows.

Both the usual rows (dedupe.py) and their lasting copies (lasting_keys.py) are kept in such a table.
"""

from falconq_cluster.server.machine.events import KeysExpired
from falconq_cluster.server.machine.format.topic_rows import DeletionRow
from falconq_cluster.server.machine.state.dedupe_table import DedupeTable, Generation
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction

DROPPED_PER_COMMAND_MAX = 4
"""Any command drops up to this many generations that are over, with two keys each. Others are left to later ones."""


def room_in(table: DedupeTable, tx: Transaction, topic: TopicState | None) -> int:
    """How many more names the topic can remember, or has too many: it may have as many as are left for all others.

    So one busy topic gets a half, and each of n busy ones gets 1 of n + 1 parts: there is always room for another
    (dynamic thresholds: Choudhury and Hahne, IEEE/ACM Transactions on Networking 6(2), 1998).
    """
    own = 0 if topic is None else table.count(topic.number)
    quota = 0 if topic is None else topic.quotas.remembered_keys
    # Each name that is added leaves one less for the others, too.
    fair = (tx.limits.dedupe_max - len(table) - own + 1) // 2
    return min(tx.limits.dedupe_per_topic_max - own, fair, quota - own if quota else fair)


def drop_over(tx: Transaction, table: DedupeTable, count: int) -> None:
    """Drops up to `count` generations that are over, the earliest first."""
    for _ in range(count):
        first = table.first()
        if first is None or tx.elapsed_ms < first[1].until_ms:
            return
        drop_generation(tx, table, *first)


def drop_generation(
    tx: Transaction, table: DedupeTable, topic: int, generation: Generation, *, frees_disk: bool = False
) -> None:
    """Forgets the generation, and has its rows erased later. With `frees_disk`, nodes then compact their stores."""
    table.drop(topic, generation)
    tx.generations_changed(topic)
    tx.put_deletion(tx.next_number(), DeletionRow(topic, b"", generation=generation.number, frees_disk=frees_disk))
    tx.events.append(KeysExpired())
