"""A crash, a power loss or a failing disk, at any operation, takes nothing that a sync had promised."""

import contextlib
import errno
import itertools
import random

import pytest

from tests.unit.server.raft.journal_rig import DIRECTORY, State, open_journal, state_of, sync
from tests.unit.server.raft.memory_files import MemoryFileSystem


class _Story:
    """A random life of a journal, with every state that a crash may legitimately leave."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.files = MemoryFileSystem()
        self.journal = open_journal(self.files, cache_bytes=2000)
        self.state = State()
        self.possible = [State()]
        """After the last finished sync, then after each change of the one that runs."""
        self.pending: list[State] = []

    def change(self) -> None:
        journal, rng, state = self.journal, self.rng, self.state
        kind = rng.choices(("add", "truncate", "cut", "meta", "restart"), (12, 2, 2, 2, 1))[0]
        if kind == "add":
            last = state.entries[-1][1] if state.entries else 0
            entry = (rng.randbytes(rng.choice((0, 20, 300, 2000))), last + 1, state.term)
            state.entries.append(entry)
            journal.add(*entry)
        elif kind == "truncate" and len(state.entries) > 1:
            at = rng.randrange(max(len(state.entries) - 5, 1), len(state.entries))
            del state.entries[at:]
            journal.deleteEntriesFrom(at)
        elif kind == "cut" and state.entries and state.entries[0][1] < journal.synced_index:
            index = rng.randint(state.entries[0][1], journal.synced_index)
            del state.entries[: index - state.entries[0][1]]
            journal.cut_front(index)
        elif kind == "meta":
            state.term += 1
            state.vote = rng.choice((None, "node-1", "node-2"))
            journal.setCurrentTerm(state.term, state.vote)
        elif kind == "restart" and state.entries:
            index = state.entries[-1][1] + rng.randint(0, 9)
            state.entries[:] = [(b"\x01", index, state.term)]
            journal.restart_at(index, state.term)
        self.pending.append(state.copy())

    def run(self, rounds: int) -> None:
        """Change and sync; an OSError of the file system ends it."""
        for _ in range(rounds):
            for _ in range(self.rng.randint(1, 8)):
                self.change()
            if not self.journal.is_dirty:
                continue
            self.possible += self.pending
            self.pending = []
            job = self.journal.begin_sync()
            for step in (*job.steps, *job.cleanup):
                step()
                if self.rng.random() < 0.2:
                    self.change()
            self.journal.end_sync(job)
            self.possible = self.possible[-1:]

    def reopen(self) -> None:
        self.journal = open_journal(self.files, cache_bytes=2000)
        found = state_of(self.journal)
        assert found in self.possible
        self.state, self.possible, self.pending = found, [found.copy()], []


class _FailAt:
    """Raises at one of the coming operations, as `MemoryFileSystem.fault`."""

    def __init__(self, countdown: int, error: Exception) -> None:
        self.countdown = countdown
        self.error = error

    def __call__(self, _operation: str, _path: str) -> None:
        self.countdown -= 1
        if self.countdown == 0:
            raise self.error


class _CrashError(Exception):
    pass


@pytest.mark.rule("S4")
@pytest.mark.parametrize("seed", range(60))
def test_a_power_loss_at_any_operation_keeps_all_that_was_synced_and_nothing_that_never_was(seed: int) -> None:
    story = _Story(seed)
    for life in range(12):
        story.files.fault = _FailAt(story.rng.randint(1, 60), _CrashError())
        with contextlib.suppress(_CrashError):
            if life:
                story.reopen()
            story.run(30)
        story.files.fault = None
        # A process that dies without the machine leaves everything in the page cache.
        if story.rng.random() < 0.7:
            story.files.power_loss(story.rng)
    story.reopen()


@pytest.mark.rule("S10")
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_a_failed_operation_reaches_the_caller_and_loses_nothing_that_was_synced(number: int) -> None:
    for failing in itertools.count(1):
        story = _Story(99)
        story.files.fault = fault = _FailAt(failing, OSError(number, "the disk failed"))
        with contextlib.suppress(OSError):
            story.run(25)
            # It went through, so every operation had its turn to fail.
            assert fault.countdown > 0
            break
        assert fault.countdown == 0
        story.files.fault = None
        story.files.power_loss(random.Random(failing))
        story.reopen()
    assert failing > 60


def test_a_tear_in_a_restart_at_a_snapshot_leaves_the_old_log_or_the_new_one() -> None:
    files = MemoryFileSystem()
    journal = open_journal(files)
    for index in (1, 2):
        journal.add(b"a", index, 1)
    sync(journal)
    path = f"{DIRECTORY}/{1:016x}.seg"
    before, old = files.read_file(path) or b"", state_of(journal)
    journal.restart_at(100, 2)
    sync(journal)
    after, new = files.read_file(path) or b"", state_of(journal)
    before = before.ljust(len(after), b"\0")
    for position in range(len(before)):
        torn = MemoryFileSystem()
        torn.make_directory(DIRECTORY)
        torn.replace_file(path, after[:position] + before[position:])
        assert state_of(open_journal(torn)) in (old, new)


def test_a_group_written_before_a_crash_of_the_process_is_on_disk_before_the_next_one() -> None:
    """Else a power loss after the next group would look like corruption of the one before."""
    files = MemoryFileSystem()
    journal = open_journal(files)
    journal.add(b"a", 1, 1)
    sync(journal)
    journal.add(b"b", 2, 1)
    for step in journal.begin_sync().steps[:-1]:
        step()
    again = open_journal(files)
    assert again.synced_index == 2
    again.add(b"c", 3, 1)
    sync(again)
    for seed in range(20):
        files.power_loss(random.Random(seed))
        assert open_journal(files).last_index == 3


def test_the_last_group_is_written_again_after_a_failed_sync() -> None:
    """The page cache may count pages as written that are not, after a failed sync."""
    files = MemoryFileSystem()
    journal = open_journal(files)
    journal.add(b"a", 1, 1)
    sync(journal)
    journal.add(b"b", 2, 1)
    for step in journal.begin_sync().steps[:-1]:
        step()
    # What a kernel does when a sync fails: the pages stay, and count as clean.
    for content in files._seen.values():
        content.unsynced.clear()
    assert open_journal(files).synced_index == 2
    files.power_loss(random.Random(1))
    assert open_journal(files)[:] == [(b"a", 1, 1), (b"b", 2, 1)]
