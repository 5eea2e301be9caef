"""The background check takes a journal for damaged only if it can't be read twice, and it recurs."""

import errno
from collections import deque
from types import SimpleNamespace

import pytest

from falconq_cluster.server.node.disk.data_check import SETTLE_MS, CheckLimits, DataCheck
from falconq_cluster.server.storage.files import RealFileSystem
from tests.memory_store import MemoryStore
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.raft.hand_parts import HandDisk


@pytest.mark.parametrize(("reads", "is_damaged"), [("x..", False), ("x.x.", False), ("xx", True)])
def test_an_error_that_passes_is_no_damage_of_the_journal(tmp_path, reads, is_damaged):
    results, due, damage = iter(reads), deque(), []

    def segment():
        if next(results) == "x":
            raise OSError(errno.EIO, "Input/output error")
        yield 1

    def submit(jobs, done):
        try:
            jobs[0]()
        except OSError as error:
            done(error)
        else:
            done(None)

    check = DataCheck(
        SimpleNamespace(damaged=None, store=SimpleNamespace(check=lambda: iter(()), approximate_bytes=lambda *_: 0)),
        SimpleNamespace(checks=lambda: {1: segment()}, has_segment=lambda _: True, bytes_on_disk=1),
        store_damaged=damage.append,
        journal_damaged=lambda error, _go_on: damage.append(error),
        files=RealFileSystem(),
        data_dir=str(tmp_path),
        background=SimpleNamespace(submit=submit),
        clock=SimpleNamespace(monotonic_ms=lambda: 0, wall_ms=lambda: 1, call_later=lambda _, call: due.append(call)),
        limits=CheckLimits(store_check_interval_ms=0),
        log=lambda *_, **__: None,
    )
    for _ in range(2):
        check.request()
        while due:
            due.popleft()()
    assert (bool(damage), bool(check.checked_ms)) == (is_damaged, not is_damaged)


@pytest.mark.rule("P26")
def test_a_pass_follows_each_earlier_one_after_the_interval(tmp_path):
    clock, limits, ends_ms = ManualClock(), CheckLimits(), []
    check = DataCheck(
        SimpleNamespace(damaged=None, store=MemoryStore()),
        SimpleNamespace(checks=dict, bytes_on_disk=0),
        store_damaged=pytest.fail,
        journal_damaged=pytest.fail,
        files=RealFileSystem(),
        data_dir=str(tmp_path),
        background=(background := HandDisk()),
        clock=clock,
        limits=limits,
        log=lambda _event, **_: ends_ms.append(clock.now_ms - started_ms),
    )
    started_ms = clock.now_ms
    check.start()
    while clock.now_ms - started_ms < 3 * limits.store_check_interval_ms:
        clock.now_ms += SETTLE_MS
        while clock.run_due() or background.run():
            pass
    assert ends_ms == [SETTLE_MS + day * limits.store_check_interval_ms for day in range(3)]
