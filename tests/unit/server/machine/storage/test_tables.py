"""Each table is declared with its owner and its first version, and each stored time with its kind."""

from typing import get_args, get_type_hints

import msgspec
import pytest

from falconq_cluster.server.machine.format import keys, rows
from falconq_cluster.server.machine.format.job_rows import DeadRow
from falconq_cluster.server.machine.format.tables import Owner, Room, new_table
from falconq_cluster.server.machine.times import ElapsedMs, ElapsedMsOrZero, LogTimeMs, TimeKind, shift_of
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from tests.stored.opened import archive_of, unpack
from tests.stored.replicas import replica_of


def parts_of(kind):
    return [kind, *(part for argument in get_args(kind) for part in parts_of(argument))]


def times_without_kind(struct):
    """Yields the time fields that have no type of machine/times.py, also those of nested structs."""
    for name, hint in get_type_hints(struct, include_extras=True).items():
        parts = parts_of(hint)
        if name.rpartition("_")[2] == "ms" and not any(isinstance(part, TimeKind) for part in parts):
            yield f"{struct.__name__}.{name}"
        for part in parts:
            if isinstance(part, type(msgspec.Struct)):
                yield from times_without_kind(part)


class Job(msgspec.Struct):
    history: list[tuple[LogTimeMs, ElapsedMs] | None]
    until_ms: ElapsedMsOrZero
    ended_ms: int


def test_every_stored_time_says_whether_it_is_elapsed_time_log_time_or_a_duration():
    assert list(times_without_kind(Job)) == ["Job.ended_ms"]
    assert [name for row in rows.Row.__subclasses__() for name in times_without_kind(row)] == []


def test_a_shift_changes_only_elapsed_times():
    assert shift_of(Job)(Job([(1, 0), None], 0, 2), 10) == Job([(1, 10), None], 0, 2)
    with pytest.raises(TypeError, match="can't be shifted"):
        shift_of(dict[str, ElapsedMs])


def test_every_prefix_is_a_declared_table():
    assert [value for name, value in vars(keys).items() if isinstance(value, bytes)] == sorted(keys.TABLES)


@pytest.mark.parametrize(
    ("owner", "key"), [(Owner.SHARD, "topic:Q name"), (Owner.TOPIC, "consumer:Q"), (Owner.TOPIC, "due_ms:Q")]
)
def test_a_key_that_hides_its_owner_or_the_kind_of_a_time_is_refused(owner, key):
    with pytest.raises(ValueError, match="keys of 'job'"):
        new_table("job", owner, key, None, LATEST_VERSION, Room.OVERHEAD)


def test_a_table_of_a_topic_must_say_what_bounds_its_room():
    with pytest.raises(ValueError, match="say what bounds their room"):
        new_table("job", Owner.TOPIC, "number:I", None, LATEST_VERSION, None)
    with pytest.raises(ValueError, match="give them a size"):
        new_table("job", Owner.TOPIC, "number:I", DeadRow, LATEST_VERSION, Room.OUTCOMES)


@pytest.mark.parametrize("version", range(7, LATEST_VERSION + 1))
def test_the_stored_files_of_a_version_have_exactly_its_tables(version, tmp_path):
    with replica_of(unpack(archive_of(version), tmp_path)) as replica:
        stored = {key[:1] for key in replica.store.scan_keys(b"", KEY_SPACE_END)}
    assert stored == {prefix for prefix, table in keys.TABLES.items() if table.since <= version}
