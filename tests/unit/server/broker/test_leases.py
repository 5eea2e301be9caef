"""Lease pulls: through any node, woken by what comes back, and settled one by one (P13, P14, P19)."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.delivery.dispatcher import ROOM_CHECK_MS
from falconq_cluster.server.broker.delivery.lease_ids import (
    Settlement,
    as_ack_ranges,
    joint_lease_ids,
    lease_id,
    read_lease_id,
)
from falconq_cluster.server.machine.commands.deliver import (
    LeasePull,
    LeaseSettled,
    Range,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.commands.topics import SetLimitedTopic, SetTopic
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.stored_settings import Quotas, Retry, TopicConfig, TopicSettings
from tests.unit.server.broker.lease_rig import Rig, Worker

TOPIC_ROW = TopicRow(1, 0, TopicConfig())
COMES_AGAIN_AT_ONCE = SetTopic(0, "t", 0, is_change=False, given=TopicSettings(retry=Retry(0, 0)))


def test_a_lease_pulled_through_one_node_is_settled_through_another():
    rig = Rig()
    rig.publish('"a"', '"b"')
    worker = rig.pull("n2", count=2)
    assert worker.got == ['"a"', '"b"']
    assert len({delivery.lease_id for delivery in worker.answer.messages}) == 2
    assert rig.settle("n1", worker.items(SettleKind.ACK)).ok_count == 2
    rig.cluster.advance(100_000, grain_ms=1_000)
    assert rig.pull("n1").got == []


def test_a_message_whose_lease_ended_wakes_a_pull_on_any_node_at_that_time_with_one_entry():
    rig = Rig()
    rig.cluster["n1"].submit(COMES_AGAIN_AT_ONCE)
    rig.publish('"a"')
    rig.pull("n1", lease_ms=2_000)
    waiting = [rig.pull("n2", wait_ms=20_000) for _ in range(100)]
    before = rig.pull_count()
    rig.cluster.advance(1_990)
    assert not any(worker.answers for worker in waiting)
    assert rig.pull_count() == before
    rig.cluster.advance(30)
    assert waiting[0].got == ['"a"']
    assert [delivery.delivery_count for delivery in waiting[0].answer.messages] == [2]
    assert sum(len(worker.answers) for worker in waiting) == 1
    assert rig.pull_count() == before + 1
    assert rig.cluster["n2"].engine.metrics.lease_expired_count == 1


def test_a_message_that_is_given_back_wakes_a_pull_elsewhere_when_its_delay_is_over():
    rig = Rig()
    rig.publish('"a"', '"b"')
    worker = rig.pull("n1", count=2)
    waiting = [rig.pull("n2", wait_ms=20_000) for _ in range(3)]
    now, later = worker.items(SettleKind.NACK)[0], worker.items(SettleKind.NACK, ms=500)[1]
    rig.settle("n1", [now, later])
    assert waiting[0].got == ['"a"']
    rig.cluster.advance(480)
    assert not waiting[1].answers
    rig.cluster.advance(40)
    assert waiting[1].got == ['"b"']
    assert not waiting[2].answers


def test_several_that_come_back_at_once_wake_as_many_pulls():
    rig = Rig()
    rig.cluster["n1"].submit(COMES_AGAIN_AT_ONCE)
    rig.publish(*[f'"{n}"' for n in range(5)])
    rig.pull("n1", count=5, lease_ms=1_000)
    waiting = [rig.pull("n2", wait_ms=20_000, count=2) for _ in range(10)]
    rig.cluster.advance(1_050)
    assert [len(worker.got) for worker in waiting if worker.answers] == [2, 2, 1]


def test_a_consumer_with_as_much_in_flight_as_it_may_waits_until_something_is_settled():
    rig = Rig()
    rig.publish(*["1"] * 1_001)
    workers = [rig.pull("n1", count=400) for _ in range(3)]
    assert [len(worker.got) for worker in workers] == [400, 400, 200]
    before = rig.pull_count()
    assert rig.pull("n2").got == []
    waiting = rig.pull("n2", wait_ms=20_000)
    assert rig.pull_count() == before
    rig.settle("n1", workers[0].items(SettleKind.ACK)[:1])
    assert len(waiting.got) == 1


def test_an_empty_pull_costs_no_entry_once_the_consumer_exists():
    rig = Rig()
    rig.publish('"a"')
    rig.pull("n2")
    before = len(rig.cluster.committed)
    assert rig.pull("n2").got == []
    assert len(rig.cluster.committed) == before


def test_a_pull_of_urgent_levels_alone_is_not_woken_by_the_others():
    rig = Rig()
    rig.publish('"a"')
    assert rig.pull(level_min="high").got == []
    waiting = rig.pull("n2", level_min="high", wait_ms=20_000)
    before = rig.pull_count()
    rig.publish('"b"')
    assert rig.pull_count() == before
    rig.publish('"c"', level=1)
    assert waiting.got == ['"c"']


def test_what_the_topic_does_not_have_is_refused_once_the_view_is_fresh():
    rig = Rig()
    assert rig.pull("n2").got == []  # The topic may still come.
    rig.publish('"a"')
    assert rig.pull("n2", level_min="urgent").code == "unknown_priority"
    assert rig.pull("n2", level_min=2).code == "unknown_priority"
    assert rig.pull("n2", lease_ms=99).code == "bad_request"


def test_a_pull_without_leases_gives_what_is_settled():
    rig = Rig()
    rig.publish('"a"')
    worker = rig.pull("n2", auto_commit=True)
    assert worker.got == ['"a"']
    assert worker.answer.messages[0].lease_id is None
    rig.cluster.advance(100_000, grain_ms=1_000)
    assert rig.pull("n2").got == []


def test_a_pull_without_leases_is_repeated_at_another_node_by_its_attempt():
    rig = Rig()
    rig.publish('"a"')
    rig.publish('"b"', level=1)
    assert rig.pull("n2", auto_commit=True, attempt="x", level_min="high").got == ['"b"']
    assert rig.pull("n1", auto_commit=True, attempt="x", level_min="high").got == ['"b"']
    assert rig.pull("n2", auto_commit=True, attempt="y", level_min="urgent").code == "unknown_priority"
    assert rig.pull("n1", auto_commit=True, attempt="y").got == ['"a"']


def test_a_client_that_goes_before_its_pull_has_a_sequence_leases_nothing():
    rig = Rig()
    rig.publish('"a"')
    Worker(rig.pulls["n2"]).poll.cancel()
    rig.cluster.settle()
    assert rig.pull_count() == 0
    assert rig.pull("n2").got == ['"a"']


def test_pulls_and_acks_of_one_moment_are_cut_into_commands_within_the_bound_of_keys():
    rig = Rig()
    for _ in range(400):  # The leases of one batch would share a row.
        rig.publish("1")
    node = rig.cluster["n1"]
    first = rig.pull(count=400)
    sizes: list[int] = []
    finish = node.machine.finish

    def measured(decided):
        applied = finish(decided)
        sizes.append(len(applied.changes))
        return applied

    node.machine.finish = measured  # type: ignore[method-assign]
    operations = [LeasePull(0, "t", f"c{number}", 400, 1 << 20, 1_000, 0, bytes(16), 400) for number in range(5)]
    asks = [node.submit(operation) for operation in operations]
    asks.append(node.submit(Settle(0, "t", "c", first.items(SettleKind.ACK))))
    rig.cluster.settle()
    assert all(len(ask.outcomes) == 1 for ask in asks)
    assert sum(sizes) > 5 * 400
    assert max(sizes) <= 1_000


def test_each_wish_is_judged_alone_and_fails_by_its_own_name():
    good, other = lease_id(0, 3, bytes(16)), lease_id(1, 0, b"n" * 16)
    actions = [
        LeaseAction(kind=ActionKind.ACK, lease_id="0.3"),
        LeaseAction(kind=ActionKind.ACK, lease_id=good),
        LeaseAction(kind=ActionKind.NACK, lease_id=other, ms=5, priority="urgent"),
        LeaseAction(kind=ActionKind.NACK, lease_id=other, ms=5, priority="high"),
    ]
    settlement = Settlement(SettleRequest(topic="t", consumer="c", actions=actions, deadline_ms=0), TOPIC_ROW)
    assert settlement.items == [
        SettleItem(SettleKind.ACK, 0, 3, bytes(16)),
        SettleItem(SettleKind.NACK, 1, 0, b"n" * 16, 5, 1),
    ]
    settled = settlement.settled(LeaseSettled(1, [(1, "lease_lost", "it is over")]), 7)
    assert (settled.ok_count, settled.index) == (1, 7)
    assert [(action.lease_id, action.code) for action in settled.failed] == [
        ("0.3", "bad_request"),
        (other, "unknown_priority"),
        (other, "lease_lost"),
    ]


def test_only_what_a_pull_gave_is_a_lease_id():
    assert read_lease_id(lease_id(7, 1 << 40, b"\xff" * 16)) == [(7, 1 << 40, b"\xff" * 16)]
    for wrong in (
        "",
        "0.0",
        "00.0." + "0" * 32,
        "0.0." + "0" * 31,
        "0.0." + "G" * 32,
        "-1.0." + "0" * 32,
        "٣.0." + "0" * 32,
        "0.5-4." + "0" * 32,
        "0.0-400." + "0" * 32,
        f"0.0-{10**18}." + "0" * 32,
    ):
        with pytest.raises(FalconQError, match="lease"):
            read_lease_id(wrong)


NONCE = b"n" * 16


def test_one_id_stands_for_successive_messages_and_all_together_for_each_once():
    places = [(0, 7), (1, 0), (0, 5), (0, 6), (0, 9), *((2, offset) for offset in range(401))]
    names = joint_lease_ids([Range(partition, 0, 0, offset, 1) for partition, offset in places], NONCE)
    assert [name.rsplit(".", 1)[0] for name in names] == ["0.5-7", "0.9", "1.0", "2.0-399", "2.400"]
    assert [lease for name in names for lease in read_lease_id(name)] == [(*place, NONCE) for place in sorted(places)]


def test_all_but_some_are_settled_and_each_failure_has_the_id_of_its_message():
    (every,) = joint_lease_ids([Range(0, 0, 0, 0, 5)], NONCE)
    bad = lease_id(0, 2, NONCE)
    actions = [
        LeaseAction(kind=ActionKind.ACK, lease_id=every),
        LeaseAction(kind=ActionKind.REJECT, lease_id=bad, reason="no such customer"),
    ]
    settlement = Settlement(SettleRequest(topic="t", consumer="c", actions=actions, deadline_ms=0), TOPIC_ROW)
    assert [(item.kind, item.offset) for item in settlement.items] == [
        *((SettleKind.ACK, offset) for offset in (0, 1, 3, 4)),
        (SettleKind.REJECT, 2),
    ]
    settled = settlement.settled(LeaseSettled(3, [(2, "lease_lost", "it is over"), (4, "lease_lost", "it is over")]), 7)
    assert (settled.ok_count, [each.lease_id for each in settled.failed]) == (3, [lease_id(0, 3, NONCE), bad])


def test_more_leases_than_one_entry_settles_are_refused_as_a_whole():
    names = joint_lease_ids([Range(0, 0, 0, 0, 400), Range(0, 0, 0, 400, 1)], NONCE)
    actions = [LeaseAction(kind=ActionKind.ACK, lease_id=name) for name in names]
    with pytest.raises(FalconQError, match="names 401 leases or more; at most 400"):
        Settlement(SettleRequest(topic="t", consumer="c", actions=actions, deadline_ms=0), TOPIC_ROW)


@pytest.mark.parametrize(
    ("names", "range_count"),
    [
        (["0.0-9"], 1),
        (["0.3", "0.4", "0.5-7", "1.8", "0.0"], 3),
        (["0.3"], 0),
        (["0.0-9", "0.4"], 0),
        (["0.4", "0.4"], 0),
        (["0.0-9", "x"], 0),
        (["0.0-399", "0.400"], 0),
    ],
)
def test_acknowledgements_travel_as_ranges_only_if_these_name_the_same_leases(names: list[str], range_count: int):
    actions = [LeaseAction(kind=ActionKind.ACK, lease_id=f"{name}.{NONCE.hex()}") for name in names]
    request = SettleRequest(topic="t", consumer="c", actions=actions, deadline_ms=0)
    short = as_ack_ranges(request)
    assert (0 if short is None else len(short.ranges)) == range_count
    # The result names failed leases by their positions, so both forms must have the same order.
    assert short is None or list(short.one_by_one().items) == Settlement(request, TOPIC_ROW).items
    actions.append(LeaseAction(kind=ActionKind.NACK, lease_id=lease_id(9, 0, NONCE)))
    assert as_ack_ranges(request) is None


@pytest.mark.parametrize("is_named_alone", [False, True])
def test_ids_of_very_many_leases_are_refused_before_they_are_all_read(*, is_named_alone: bool):
    names = 399 * [f"0.0-399.{NONCE.hex()}"] + is_named_alone * [lease_id(0, number, NONCE) for number in range(400)]
    actions = [LeaseAction(kind=ActionKind.ACK, lease_id=name) for name in names]
    with pytest.raises(FalconQError, match="names 800 leases or more"):
        Settlement(SettleRequest(topic="t", consumer="c", actions=actions, deadline_ms=0), TOPIC_ROW)


def test_polls_that_wait_for_room_try_one_at_a_time_and_are_refused_when_their_wait_is_over():
    rig = Rig()
    rig.cluster["n1"].submit(
        SetLimitedTopic(0, "t", 0, is_change=False, given=TopicSettings(), quotas=Quotas(in_flight=1))
    )
    rig.publish(*"abcdefghij")
    holder = rig.pull()
    assert rig.pull(wait_ms=5_000).code == "quota_exceeded"
    workers = [rig.pull(wait_ms=5_000, waits_for_room=True) for _ in range(8)]
    metrics = rig.cluster["n1"].engine.metrics
    before = metrics.pull_count
    rig.cluster.advance(1_000)
    assert 0 < metrics.pull_count - before <= 1_000 // ROOM_CHECK_MS
    assert rig.pulls["n1"].waiting_count == 8
    rig.settle("n2", holder.items(SettleKind.ACK))
    (served,) = [worker for worker in workers if worker.answers]
    assert served.got == ["b"]
    rig.cluster.advance(4_100)
    assert {worker.code for worker in workers if worker is not served} == {"quota_exceeded"}
