"""A journal that gives up its damaged part keeps every later entry, its term and its vote, whenever the power fails."""

import errno
from contextlib import closing, suppress
from itertools import count
from random import Random

import pytest

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.raft.journal import segments as fmt
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.journal.salvage import salvage
from tests.unit.server.raft.journal_rig import DIRECTORY, State, open_journal, state_of, sync
from tests.unit.server.raft.memory_files import MemoryFileSystem

pytestmark = pytest.mark.rule("P27")
LAST = 24
"""The first segment ends with entry 14, and the vote is written with entry 18."""


def command(index: int) -> bytes:
    return b"command %03d" % index


def filled(cache_bytes: int = 1 << 20) -> tuple[MemoryFileSystem, Journal]:
    files = MemoryFileSystem()
    journal = open_journal(files, cache_bytes=cache_bytes)
    journal.setCurrentTerm(1, None)
    for index in range(1, LAST + 1):
        if index == 18:
            journal.setCurrentTerm(2, "node-2")
        journal.add(command(index), index, 1)
        sync(journal)
    return files, journal


def flip_at(files: MemoryFileSystem, text: bytes) -> None:
    path = next(path for path in paths(files) if text in files.read_file(path))
    with closing(files.open_file(path)) as file:
        file.write_at(files.read_file(path).index(text), b"?")
        file.sync()


def paths(files: MemoryFileSystem) -> list[str]:
    return [f"{DIRECTORY}/{name}" for name in files.list_directory(DIRECTORY)]


def salvaged(files: MemoryFileSystem, stored_index: int, *, needs_vote: bool = True) -> bool:
    return salvage(files, DIRECTORY, node_id="node-1", disk_id="d1", stored=(stored_index, 1), needs_vote=needs_vote)


def from_base(base: int, last: int = LAST) -> State:
    later = [(command(index), index, 1) for index in range(base + 1, last + 1)]
    return State([(fmt.BASE_COMMAND, base, 1), *later], 2, "node-2")


@pytest.mark.parametrize("base", [10, LAST])
def test_a_rewrite_drops_the_damage_and_serves_every_entry_meanwhile(base):
    files, journal = filled(cache_bytes=0)
    flip_at(files, command(base))
    journal.touch()
    running = journal.begin_sync()
    journal.rewrite(base)
    for step in running.steps:
        step()
    journal.end_sync(running)
    job = journal.begin_sync()
    journal.add(command(LAST + 1), LAST + 1, 1)
    assert (state_of(journal), journal.synced_index) == (from_base(base, LAST + 1), LAST)
    for step in job.steps + job.cleanup:
        step()
    journal.end_sync(job)
    sync(journal)
    assert len(paths(files)) == 1
    assert sum(sum(steps) for steps in journal.checks().values()) > 0
    assert state_of(journal) == state_of(open_journal(files)) == from_base(base, LAST + 1)


def test_a_rewrite_is_refused_if_an_entry_that_the_store_lacks_is_damaged():
    files, journal = filled(cache_bytes=0)
    flip_at(files, command(11))
    with pytest.raises(CorruptionError, match="entry 11"):
        journal.rewrite(10)
    assert (journal.first_index, journal.is_dirty) == (1, False)


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("seed", range(6))
def test_a_power_loss_at_any_step_of_a_rewrite_loses_nothing(is_running, seed):
    for steps_count in count():
        files, journal = filled()
        flip_at(files, command(5))
        left = iter(range(steps_count))

        def fail(_operation, _path, left=left):
            if next(left, None) is None:
                raise OSError(errno.EIO, "the power fails")

        files.fault, has_ended = fail, False
        with suppress(OSError):
            if is_running:
                journal.rewrite(10)
                sync(journal)
                sync(journal)
            else:
                assert salvaged(files, 10)
            has_ended = True
        files.fault = None
        files.power_loss(Random(seed))
        try:
            reopened = open_journal(files)
        except CorruptionError:
            assert not has_ended
            assert salvaged(files, 10)
            reopened = open_journal(files)
        assert state_of(reopened) == from_base(10)
        if has_ended:
            return


@pytest.mark.parametrize("damaged", range(1, LAST))
def test_a_salvage_needs_the_stores_entry_and_the_vote_after_the_damage(damaged):
    files, _ = filled()
    flip_at(files, command(damaged))
    before = [files.read_file(path) for path in paths(files)]
    assert not salvaged(files, damaged, needs_vote=False)
    if damaged < 18:
        assert salvaged(files, damaged + 1)
        assert state_of(open_journal(files)) == from_base(damaged + 1)
    else:
        assert not salvaged(files, LAST)
        assert [files.read_file(path) for path in paths(files)] == before
        assert salvaged(files, damaged + 1, needs_vote=False)
        assert state_of(open_journal(files)).entries == from_base(damaged + 1).entries


@pytest.mark.parametrize("harm", ["header", "group header", "truncation", "deletion"])
def test_a_salvage_passes_any_damage_of_an_earlier_segment(harm):
    files, _ = filled()
    if harm == "deletion":
        files.remove_file(paths(files)[0])
    elif harm == "truncation":
        files.open_file(paths(files)[0]).truncate(2000)
    else:
        flip_at(files, b"node-1" if harm == "header" else fmt.GROUP_MAGIC)
    with pytest.raises(CorruptionError):
        open_journal(files)
    assert salvaged(files, 20)
    assert state_of(open_journal(files)) == from_base(20)
