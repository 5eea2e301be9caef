"""Conversion of a data directory that a build before 0.1.0 wrote, at the first start of this release.

The members stopped at different entries, and today's machine may apply an old entry differently than an old node did.
So they can't go on comparing their states. Instead, each member applies its whole journal and becomes recovered data,
as after `falconq node recover`, and the cluster forms again under its old id (P5).

Forming needs every member's vote, so the member with the most recent log leads, and that log has every committed entry.
Each member first moves its applied index up by `_converted_index`, which gives that leader the highest index. The
others are then behind a journal that has no older entry, so they replace their states with the leader's snapshot.

Every step is atomic or can be repeated, and `UNFINISHED_FILE` makes the next start finish an interrupted conversion.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager

from msgspec.structs import replace

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.machine.commands.codec import CommandError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow, unformed
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.legacy import (
    LIMITS,
    apply_legacy_entry,
    batch_keys,
    converted_rows,
    is_legacy_entry,
    is_legacy_meta,
)
from falconq_cluster.server.machine.machine import Machine, read_meta
from falconq_cluster.server.machine.versions import LEGACY_DATA_VERSION
from falconq_cluster.server.raft.journal.journal import Entry, Journal
from falconq_cluster.server.raft.membership.disk_identity import read_identity
from falconq_cluster.server.raft.membership.record import LEGACY_ORIGIN
from falconq_cluster.server.raft.replica import read_generations, refuse_gap
from falconq_cluster.server.raft.snapshots.offline import RESTORE_FILE
from falconq_cluster.server.storage.files import FileSystem
from falconq_cluster.server.storage.store import Store

UNFINISHED_FILE = "converting"
"""Exists during a conversion. Once the rows are converted, it holds the applied index that the conversion ends with."""
UNCONVERTED = (
    "holds data of a build before 0.1.0: stop all nodes and start them with this release, which converts it. "
    "Start a member that has lost its disk with an empty data directory"
)
_UNCOMMITTED_MAX = 1 << 16
"""A deposed leader has appended far fewer entries than this, because each member has few commands outstanding."""
_INDEXES_PER_ENTRY = 16
"""Each of up to seven members gets its own index."""


def is_legacy(files: FileSystem, data_dir: str, open_store: Callable[[str], Store]) -> bool:
    """Whether the directory needs `convert`. A damaged one does not, and opening it reports the damage."""
    if files.exists(f"{data_dir}/{UNFINISHED_FILE}"):
        return True
    try:
        meta = None
        if files.exists(f"{data_dir}/store") and files.exists(path := _store_path(files, data_dir)):
            with closing(open_store(path)) as store:
                meta = store.get(keys.META)
        if meta is not None:
            return is_legacy_meta(meta)
        with _journal(files, data_dir) as journal:
            return any(is_legacy_entry(entry) for entry, _, _ in journal or ())
    except CorruptionError:
        return False


def refuse_legacy(files: FileSystem, data_dir: str, open_store: Callable[[str], Store]) -> None:
    """Raises ConfigurationError if the directory needs `convert`."""
    if is_legacy(files, data_dir, open_store):
        raise ConfigurationError(f"{data_dir} {UNCONVERTED}")


def convert(
    files: FileSystem, data_dir: str, open_store: Callable[[str], Store], *, node_id: str, members: Sequence[str]
) -> int:
    """Converts the directory and returns the number of journal entries that it applied. Raises: CorruptionError."""
    marker, path = f"{data_dir}/{UNFINISHED_FILE}", _store_path(files, data_dir)
    files.make_directory(f"{data_dir}/store")
    files.make_directory(path)
    with _journal(files, data_dir) as journal, closing(open_store(path)) as store:
        if not files.exists(marker):
            _check_members(store, data_dir, members)
            files.replace_file(marker, b"")
        if store.get(keys.META) is None or is_legacy_meta(store.get(keys.META)):
            store.write(converted_rows(store))
            store.flush()
        machine, count = Machine.load(store, LIMITS), 0
        # After the last step below, the store is ahead of the journal, and no entry is left.
        for entry, index, term in _unapplied(journal, machine):
            try:
                store.write(apply_legacy_entry(machine, store, index, term, entry))
            except CommandError as error:
                raise CorruptionError(f"entry {index} of {data_dir}/journal is not readable: {error}") from error
            count += 1
        store.write(batch_keys(store))
        store.flush()
        restore_id = (files.read_file(f"{data_dir}/{RESTORE_FILE}") or b"").decode()
        if cluster_id := machine.cluster_id or restore_id.removeprefix(LEGACY_ORIGIN):
            files.replace_file(f"{data_dir}/{RESTORE_FILE}", (LEGACY_ORIGIN + cluster_id).encode())
            if not files.read_file(marker):
                files.replace_file(marker, str(_converted_index(machine, sorted(members).index(node_id))).encode())
            meta = replace(read_meta(store), applied_index=int(files.read_file(marker) or b""))
            store.write([(keys.META, encode_row(meta)), (keys.CLUSTER, encode_row(unformed(LEGACY_DATA_VERSION)))])
        else:  # The node never saw its cluster form, so it holds nothing.
            store.write([(keys.META, None), (keys.CLUSTER, None)])
    files.remove_file(marker)
    files.sync_directory(data_dir)
    return count


def _check_members(store: Store, data_dir: str, members: Sequence[str]) -> None:
    """Raises ConfigurationError if `members` differ from the stored ones.

    A converted node forms a cluster with any members, so one with a wrong list could form a second cluster.
    """
    record = store.get(keys.CLUSTER)
    recorded = [] if record is None else sorted(decode_row(record, ClusterRow).members)
    if recorded and recorded != sorted(members):
        raise ConfigurationError(
            f"{data_dir} holds the cluster of {', '.join(recorded)}, but this start names "
            f"{', '.join(sorted(members))}: upgrade with the same members, and change them afterwards"
        )


def _converted_index(machine: Machine, rank: int) -> int:
    """Returns an index that orders the members as an election does: by last term, then by last index, then by name."""
    return (machine.applied_term * _UNCOMMITTED_MAX + machine.applied_index) * _INDEXES_PER_ENTRY + 2 * rank


def _unapplied(journal: Journal | None, machine: Machine) -> Iterator[Entry]:
    if not journal:
        return
    refuse_gap(journal.first_index, machine.applied_index)
    if machine.applied_index and journal.term_at(machine.applied_index) not in (machine.applied_term, None):
        return  # The node stopped while it installed a snapshot, which replaces these entries.
    for index in range(machine.applied_index + 1, journal.last_index + 1):
        yield from journal.entries(index, index)


def _store_path(files: FileSystem, data_dir: str) -> str:
    directory = f"{data_dir}/store"
    return f"{directory}/{read_generations(files, directory)[0] if files.exists(directory) else 0}"


@contextmanager
def _journal(files: FileSystem, data_dir: str) -> Iterator[Journal | None]:
    """Yields None for a directory that no node has started in, such as a restored backup."""
    identity = read_identity(files, data_dir)
    if identity is None:
        yield None
        return
    journal = Journal.open(files, f"{data_dir}/journal", node_id=identity.node_id, disk_id=identity.disk_id)
    try:
        yield journal
    finally:
        journal._destroy()  # This is PySyncObj's name for closing.
