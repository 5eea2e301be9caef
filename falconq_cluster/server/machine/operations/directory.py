"""The operations that change the shards' directory in shard 0, and copy it into the other shards.

The package `shards/` decides what to write. The machine only refuses changes that were based on an outdated directory.
"""

from typing import assert_never

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.server.machine.commands.directory import (
    FIRST,
    ChangeDirectory,
    CopyDirectory,
    CopyState,
    DeleteForeign,
    DirectoryOperation,
    Entry,
    Home,
    PlaceFamily,
    Shard,
    TopicSeed,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteTopic
from falconq_cluster.server.machine.events import DirectoryChanged, TopicChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import ConsumerRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.shard_rows import CopyRow
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.operations.access import copy_tokens
from falconq_cluster.server.machine.operations.homes import is_foreign, place, topics_of, write, write_next
from falconq_cluster.server.machine.operations.imports.imports import see_home
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.operations.topics import delete_topic
from falconq_cluster.server.machine.state.state import State, add_consumer, add_topic
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import PURGE_REPAIR_VERSION

OUTDATED = Refused("precondition_failed", "the directory of shards changed during the request; retry it")


def manage_directory(tx: Transaction, operation: DirectoryOperation) -> Done | Refused:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    match operation:
        case ChangeDirectory():
            return _change(tx, operation.entries)
        case CopyDirectory():
            return _copy(tx, operation)
        case PlaceFamily():
            if tx.state.shard_number == FIRST:
                place(tx, operation.name)
        case DeleteForeign():
            for topic in operation.topics:
                if is_foreign(tx.state, topic):
                    _delete(tx, topic)
        case _:
            assert_never(operation)
    return Done()


def _change(tx: Transaction, entries: tuple[Entry, ...]) -> Done | Refused:
    """Writes the entries into the directory, unless one of them is outdated.

    A Raft group that is not shard 0 yet becomes it if the entries include one for shard 0 with the group's cluster id.
    """
    state, directory = tx.state, tx.state.directory
    first = next((entry for entry in entries if isinstance(entry, Shard) and entry.number == FIRST), None)
    if not all(is_current(state, entry) for entry in entries):
        return OUTDATED
    if state.shard_number != FIRST:
        if first is None or first.cluster_id != state.cluster.cluster_id:
            return OUTDATED
        if directory.layout is not None:
            # Positions number the directory's changes. After a restore, an unreachable shard may know higher ones than
            # the restored data has. So continue from the log time, which exceeds them all.
            write(tx, replace(first, position=max(tx.log_time_ms, directory.last_position + 1)))
        _set_copy(tx, CopyState(directory.copy.serial + 1, first.name, FIRST, first.cluster_id))
    for entry in entries:
        old = directory.entries.get(entry.key)
        write_next(tx, entry)
        _follow(tx, old, directory.entries[entry.key])
    return Done()


def is_current(state: State, entry: Entry) -> bool:
    """Whether the directory entry may be written.

    The entry that it replaces must be unchanged since its author read it. And a family's first entry must not name
    another shard while shard 0 has topics of that family.
    """
    old = state.directory.entries.get(entry.key)
    if entry.position != (0 if old is None else old.position):
        return False
    if isinstance(entry, Home) and entry.shard != FIRST and state.directory.home(entry.family) is None:
        return not any(topics_of(state, entry.family))
    return True


def _copy(tx: Transaction, operation: CopyDirectory) -> Done | Refused:
    directory = tx.state.directory
    if not follows(directory.copy, operation.state):
        return OUTDATED
    _set_copy(tx, operation.state)
    for entry in operation.entries:
        old = directory.entries.get(entry.key)
        if old is None or old.position < entry.position:
            write(tx, entry)
            _follow(tx, old, entry)
    if operation.tokens:
        copy_tokens(tx, operation.tokens)
    return Done()


def follows(present: CopyState, following: CopyState) -> bool:
    """Whether `following` is the very next update of this shard's copy of the directory.

    An update from a deposed leader may reach the log after newer ones, and must then be refused.
    """
    return following.serial == present.serial + 1


def _set_copy(tx: Transaction, copy: CopyState) -> None:
    tx.state.directory.copy = copy
    tx.put(keys.DIRECTORY_COPY, CopyRow(copy))
    tx.events.append(DirectoryChanged())


def _follow(tx: Transaction, old: Entry | None, entry: Entry) -> None:
    if isinstance(entry, Home):
        _plant_before_v10(tx, old, entry)
        see_home(tx, entry)


def _plant_before_v10(tx: Transaction, old: Entry | None, entry: Home) -> None:
    """Creates the topics of a family that a release before 0.4.0 has placed here without messages."""
    if entry.seeds is None or entry.shard != tx.state.directory.copy.number:
        return
    if isinstance(old, Home) and old.move_id == entry.move_id:
        return
    for left_over in list(topics_of(tx.state, entry.family)):
        _delete(tx, left_over)
    for seed in entry.seeds:
        _create(tx, seed)


def _create(tx: Transaction, seed: TopicSeed) -> None:
    """Creates an empty topic, with its consumers, from the rows that another shard has sent (its seed).

    Their internal numbers and elapsed times are valid only in that shard, so they are replaced.
    """
    number = tx.next_number()
    topic = add_topic(tx.state, seed.name, replace(decode_row(seed.row, TopicRow), number=number, version=number))
    if tx.state.cluster.version >= PURGE_REPAIR_VERSION:
        topic.purged_to = b""
    tx.state.watch(topic)
    tx.put(keys.topic_key(seed.name), topic.row())
    tx.events.append(TopicChanged(seed.name))
    for name, stored in seed.consumers:
        row = replace(decode_row(stored, ConsumerRow), number=tx.next_number(), used_ms=tx.elapsed_ms)
        tx.consumer_changed(topic, add_consumer(tx.state, topic, name, row))


def _delete(tx: Transaction, topic: str) -> None:
    delete_topic(tx, DeleteTopic(NO_DEADLINE, topic, ANY_VERSION))
