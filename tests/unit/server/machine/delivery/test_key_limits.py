"""A key's own limits, limits that count only running messages, and batches that count once."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, Ordering, Seek, Start, StartKind
from falconq_cluster.server.machine.commands.deliver import LeaseEach, SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.delivery.key_queues import key_hash
from falconq_cluster.server.machine.delivery.skipping import Fronts
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.operations import key_limits
from falconq_cluster.server.machine.stored_settings import WEIGHTED, Rate, Scheduler
from falconq_cluster.server.machine.views.keys import key_limits as listed_limits
from tests.unit.server.machine.helpers import node_of_version, problems_of, pull
from tests.unit.server.machine.keyed import LEASE_MS, Worker, catch_up, keyed_node, limit_key, put, set_later, set_topic

HOUR_MS = 3_600_000


def names(key, count):
    return [f"{key}{number}" for number in range(1, count + 1)]


def could_deliver(node):
    return node.views.leasable_count("t", "c", 0, node.elapsed_ms) > 0


def with_backlog(*key_names, count=9, **settings):
    node = keyed_node(**settings)
    node.result(put(*(name for key in key_names for name in names(key, count))))
    return node, Worker(node)


@pytest.mark.parametrize("kind", [SettleKind.NACK, SettleKind.RELEASE])
def test_a_retry_frees_its_place_and_waits_for_a_free_one_when_it_is_due(kind):
    node, worker = with_backlog("a", limit=2)
    assert worker.pull() == ["a1", "a2"]
    worker.settle(kind, "a1", "a2", ms=500)
    assert (could_deliver(node), worker.pull()) == (True, ["a3", "a4"])
    node.now_ms += 500
    assert (worker.pull(), could_deliver(node)) == ([], False)
    worker.ack("a3")
    assert (could_deliver(node), worker.pull()) == (True, ["a1"])


def test_a_retry_keeps_its_place_until_the_cluster_has_version_14():
    node = node_of_version(13)
    node.command(set_topic(limit=1), put("a1", "a2"))
    worker = Worker(node)
    worker.settle(SettleKind.NACK, *worker.pull(), ms=HOUR_MS)
    assert worker.pull() == []
    node.command(RaiseVersion(14))
    assert (could_deliver(node), worker.pull()) == (True, ["a2"])


@pytest.mark.parametrize("limit", [0, 2])
def test_a_key_gets_its_own_limit_at_once_and_loses_it_again(limit):
    node, worker = with_backlog("a", "b", limit=limit)
    node.result(limit_key("a", 1))
    assert sorted(worker.pull(20)) == ["a1", *names("b", limit or 9)]
    node.result(limit_key("a", 4))
    assert (could_deliver(node), worker.pull()) == (True, ["a2", "a3", "a4"])
    node.result(limit_key("a", 3))
    worker.settle(SettleKind.RELEASE, "a1")
    assert worker.pull() == []
    node.now_ms += 1
    node.result(limit_key("a"))
    assert sorted(worker.pull(20)) == ([] if limit else ["a1", *names("a", 9)[4:]])
    assert problems_of(node) == []


def test_the_check_of_a_store_notices_a_missing_row_of_a_key():
    node = keyed_node()
    node.command(limit_key("a", 1), limit_key("b", rate=Rate(1, 100)))
    assert problems_of(node) == []
    node.store.write([(keys.key_limit_key(node.machine.state.topics["t"].number, key_hash(b"b")), None)])
    assert [each.partition(": ")[2] for each in problems_of(node)] == [
        "1 keys have limits of their own, it counts 2",
        "0 keys have rates of their own, it counts 1",
    ]


def test_retries_from_before_any_limit_count_toward_one_when_they_run_again():
    node, worker = with_backlog("a", count=3)
    worker.settle(SettleKind.NACK, *worker.pull())
    node.result(limit_key("a", 2))
    assert (len(worker.pull()), worker.pull()) == (2, [])


def test_an_ordered_key_takes_as_many_messages_as_its_own_limit_allows():
    node, worker = with_backlog("a", "b", limit=1, ordering=Ordering.KEY, per_key=5)
    node.result(limit_key("a", 3))
    assert sorted(worker.pull()) == ["a1", "a2", "a3", "b1"]


@pytest.mark.parametrize("of_all", [None, Rate(2, HOUR_MS, 2)])
def test_a_key_has_its_own_rate_which_can_change_while_the_key_waits(of_all):
    node, worker = with_backlog("a", "b")
    node.command(set_later(key_rate=of_all), limit_key("a", rate=Rate(1, HOUR_MS)))
    assert sorted(worker.pull(20, auto_commit=True)) == ["a1", *names("b", 2 if of_all else 9)]
    assert (could_deliver(node), node.result(pull()).ranges) == (False, [])
    node.result(limit_key("a", rate=Rate(1, 100)))
    for name in ("a2", "a3"):
        node.now_ms += 100
        assert (could_deliver(node), worker.pull(auto_commit=True)) == (True, [name])
    assert problems_of(node) == []


def test_limits_outlast_a_seek_and_a_restart_and_are_listed_and_bounded(monkeypatch):
    monkeypatch.setattr(key_limits, "KEY_LIMITS_MAX", 2)
    node, worker = with_backlog("a")
    results = node.command(limit_key("a", 1), limit_key("b", 2), limit_key("c", 3), limit_key("b", 4)).results
    assert [getattr(each, "code", None) for each in results] == [None, None, "precondition_failed", None]
    node.result(Seek(0, "t", "c", Start(StartKind.EARLIEST)))
    node.reload()
    assert worker.pull() == ["a1"]
    reader, topic = node.machine.reader, node.machine.state.topics["t"]
    [(after, first)] = listed_limits(reader, topic, b"", 1)
    rows = [first, *(row for _, row in listed_limits(reader, topic, after, 9))]
    assert sorted((row.key, row.in_flight_max) for row in rows) == [("a", 1), ("b", 4)]


def test_a_batch_has_one_key_and_takes_one_of_its_places_until_its_last_message_is_settled():
    node, worker = with_backlog("a", "b", limit=2)
    node.result(set_later(batch_size=3))
    batches = [worker.pull() for _ in range(5)]
    assert batches == [names("a", 3), names("b", 3), names("a", 6)[3:], names("b", 6)[3:], []]
    worker.ack("a1", "a2", "a4")
    assert (could_deliver(node), worker.pull()) == (False, [])
    worker.ack("a3")
    assert worker.pull() == ["a7", "a8", "a9"]


@pytest.mark.parametrize("setting", ["rate", "key_rate"])
def test_a_batch_counts_once_toward_a_rate(setting):
    node, worker = with_backlog("a")
    node.result(set_later(batch_size=4, **{setting: Rate(1, 100)}))
    for batch in (names("a", 4), names("a", 8)[4:]):
        assert (worker.pull(), could_deliver(node), worker.pull()) == (batch, False, [])
        node.now_ms += 100


@pytest.mark.parametrize("end", ["released", "failed", "expired"])
def test_a_batch_that_returns_never_runs_as_more_batches_than_the_limit_allows(end):
    node, worker = with_backlog("a", count=4, limit=1)
    node.result(set_later(batch_size=4))
    batch = worker.pull()
    if end == "expired":
        node.now_ms += LEASE_MS
    else:
        worker.settle(SettleKind.RELEASE if end == "released" else SettleKind.NACK, *batch)
    assert (worker.pull(1), worker.pull(1)) == (["a1"], [])
    worker.ack("a1")
    node.now_ms += 1
    assert sorted(worker.pull()) == (["a2", "a3", "a4"] if end == "released" else ["a2", "a3"])  # A failure halves it.


def test_a_full_key_has_free_places_as_soon_as_its_running_jobs_count_as_a_batch():
    node, worker = with_backlog("a", limit=2)
    assert worker.pull() == ["a1", "a2"]
    node.result(set_later(batch_size=3))
    assert (could_deliver(node), worker.pull(), worker.pull()) == (True, ["a3", "a4", "a5"], [])


def test_pulls_that_share_an_operation_are_a_batch_each():
    node, _ = with_backlog("a", limit=2)
    node.result(set_later(batch_size=4))
    each = LeaseEach(0, "t", "c", LEASE_MS, 0, True, [bytes([number]) * 16 for number in range(4)])
    assert [len(found.ranges) for found in node.result(each).results] == [1, 1, 0, 0]


def test_a_batch_counts_once_toward_the_weight_of_its_priority():
    node = keyed_node(scheduler=Scheduler(WEIGHTED, (("high", 2),)))
    node.command(set_later(batch_size=3), put(*names("low", 9)), put(*names("high", 12), level=1))
    worker = Worker(node)
    assert [worker.pull()[-1] for _ in range(6)] == ["high3", "high6", "low3", "high9", "high12", "low6"]


def test_an_ordered_consumer_has_no_batches():
    ordered = replace(set_later(batch_size=2), given=ConsumerSettings(ordering=Ordering.KEY))
    assert "messagesPerKey" in keyed_node().result(ordered).detail


def test_the_leader_skips_a_cancelled_job_at_the_front_of_a_batch():
    node = keyed_node()
    node.result(set_later(batch_size=4))
    stored, index = node.result(put("a1", "a2")), node.machine.id_index
    catch_up(node)
    node.result(CancelMessage(0, "t", index, stored.first_id, 0, stored.base_offset))
    node.command(Expire([("t", "c")], []))
    state = node.machine.state
    fronts = Fronts(state, node.store, node.now_ms, node.elapsed_ms)
    assert not fronts.need_skipping(state.topics["t"], state.topics["t"].consumers["c"])
    assert Worker(node).pull() == ["a2"]
