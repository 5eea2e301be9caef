"""One node while the members change: what it tells its network, what it waits for, and whether it starts."""

from collections.abc import Collection, Mapping

import pytest

from falconq_cluster.server.machine.commands.cluster import AddMember
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, encode_command
from falconq_cluster.server.raft import frames as f
from tests.memory_store import MemoryStore
from tests.unit.server.raft.cluster_helpers import Bench, disk
from tests.unit.server.raft.conftest import MakeBench


def commit(bench: Bench, *operations: AnyOperation) -> None:
    bench.driver.leading._append(encode_command(Command("", 0, 0, list(operations))))
    bench.driver.request_step()
    bench.settle()
    bench.ack("n2", bench.last_index)


@pytest.fixture
def leader(bench: Bench) -> Bench:
    bench.lead()
    return bench


def test_the_network_is_told_a_corrected_address(leader: Bench, monkeypatch: pytest.MonkeyPatch):
    told: list[Mapping[str, str]] = []

    def set_peers(_peers: Collection[str], addresses: Mapping[str, str]) -> None:
        told.append(dict(addresses))

    monkeypatch.setattr(leader.network, "set_peers", set_peers)
    for address in ("wrong:1", "right:1"):
        commit(leader, AddMember(0, "n4", address))
    assert told == [{"n4": "wrong:1"}, {"n4": "right:1"}]


def test_nobody_is_counted_before_the_leader_has_flushed_its_addition(leader: Bench, monkeypatch: pytest.MonkeyPatch):
    leader.driver.installing._is_flushing = True
    commit(leader, AddMember(0, "n4", "there:1"))
    leader.connect("n4")
    monkeypatch.setattr(leader.driver.replication, "has_applied", lambda *_: True)
    leader.ack("n4", leader.last_index)
    assert not leader.events("member_counted")
    leader.driver.installing._is_flushing = False
    leader.driver.installing.flush(is_urgent=True)
    leader.advance(60)
    assert [line["peer"] for line in leader.events("member_counted")] == ["n4"]


def test_a_leader_gives_way_to_the_term_of_a_learner(leader: Bench):
    commit(leader, AddMember(0, "n4", "there:1"))
    leader.connect("n4")
    leader.receive("n4", f.StaleTerm(9))
    assert (leader.library.term, leader.library.leads) == (9, False)


def test_a_new_member_starts_again_before_it_has_the_entry_that_added_it(make_bench: MakeBench):
    bench = make_bench(is_on_record=False)
    bench.record = {name: disk(name) for name in ("n2", "n3", "n4")}
    assert isinstance(bench.node.store, MemoryStore)
    bench.form_store(bench.node.store)
    bench.members = ("n1", "n2", "n3", "n4")
    bench.restart()
    assert (sorted(bench.node.machine.members), bench.fatal) == (["n2", "n3", "n4"], [])
