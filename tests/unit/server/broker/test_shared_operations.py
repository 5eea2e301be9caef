"""Pulls and acknowledgements that arrive together share operations, and each still gets its own exact result."""

import pytest

from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.delivery.planned_pulls import POLLS_MAX
from falconq_cluster.server.broker.proposals.gathering import PAUSE_MS, PAUSES_MAX, SERVED_MIN
from falconq_cluster.server.machine.commands.consumers import ConfigureConsumer, ConsumerSettings, Ordering, SetConsumer
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, LeasePull
from falconq_cluster.server.machine.commands.sqs import DELETE, FOREIGN_RECEIPT, QueueConfig, Receipt, SetQueue
from falconq_cluster.server.machine.commands.topics import Purge, SetLimitedTopic
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings
from falconq_cluster.server.machine.stored_settings import Quotas, TopicSettings
from tests.unit.server.broker.lease_rig import Rig, Worker
from tests.unit.server.broker.loopback import commands_of


def rig_with(count):
    rig = Rig()
    rig.publish(*map(str, range(count)))
    return rig


def pull_together(rig, count, **options):
    workers = [Worker(rig.pulls["n2"], **options) for _ in range(count)]
    rig.cluster.settle()
    return workers


def acknowledge(rig, *lease_ids):
    results = []
    actions = [LeaseAction(kind=ActionKind.ACK, lease_id=lease_id) for lease_id in lease_ids]
    request = SettleRequest(topic="t", consumer="c", actions=actions, deadline_ms=rig.cluster.clock.now_ms + 10_000)
    rig.settler.settle(request, results.append)
    return results


def acknowledge_now(rig, worker):
    results = acknowledge(rig, *worker.answer.lease_ids)
    rig.cluster.settle()
    return results[0].ok_count


def last_command(rig):
    return [type(operation).__name__ for operation in commands_of(rig.cluster, "n2")[-1].operations]


def test_each_worker_gets_the_next_message_under_a_lease_that_only_it_knows():
    rig = rig_with(2)
    rig.publish('"urgent"', level=1)
    workers = pull_together(rig, 5)
    assert last_command(rig) == ["LeaseEach"]
    assert [worker.got for worker in workers] == [['"urgent"'], ["0"], ["1"], [], []]
    assert len({worker.answer.slices[0].nonce for worker in workers[:3]}) == 3
    assert workers[4].answer.reason == "empty"


def test_acknowledgements_share_an_operation_before_the_pulls_and_fail_alone():
    rig = rig_with(6)
    rig.cluster["n1"].submit(SetConsumer(0, "t", "c", given=ConsumerSettings(in_flight_max=3)))
    leases = [worker.answer.lease_ids[0] for worker in pull_together(rig, 3)]
    acks, workers = [], []
    for lease_ids in ([leases[0]], ["nonsense", leases[0]], [leases[1]]):
        acks.append(acknowledge(rig, *lease_ids))
        workers.append(Worker(rig.pulls["n2"], follows_ack=True))
    rig.cluster.settle()
    assert last_command(rig) == ["Settle", "LeaseEach"]
    outcomes = [(settled.ok_count, [each.code for each in settled.failed]) for (settled,) in acks]
    assert outcomes == [(1, []), (0, ["bad_request", "lease_lost"]), (1, [])]
    assert [worker.got for worker in workers] == [["3"], ["4"], []]
    assert workers[2].answer.reason == "in_flight_full"


def test_acknowledged_ranges_share_an_operation_and_fail_alone():
    rig = rig_with(5)
    [three], [two] = (rig.pull(count=count).answer.lease_ids for count in (3, 2))
    acks = [acknowledge(rig, lease_id) for lease_id in (three, three, two)]
    rig.cluster.settle()
    assert last_command(rig) == ["AckRanges"]
    outcomes = [(settled.ok_count, {each.code for each in settled.failed}) for (settled,) in acks]
    assert outcomes == [(3, set()), (0, {"lease_lost"}), (2, set())]


def test_pulls_beyond_a_quota_are_refused_and_those_within_it_are_served():
    rig = rig_with(5)
    quota = SetLimitedTopic(0, "t", 0, is_change=True, given=TopicSettings(), quotas=Quotas(in_flight=2))
    rig.cluster["n1"].submit(quota)
    rig.cluster.settle()
    workers = pull_together(rig, 4)
    assert [worker.got for worker in workers[:2]] == [["0"], ["1"]]
    assert [worker.code for worker in workers[2:]] == ["quota_exceeded"] * 2


def test_expired_leases_are_redelivered_to_pulls_that_share_an_operation():
    rig = rig_with(3)
    pull_together(rig, 3, lease_ms=100)
    rig.cluster.advance(2_000)
    again = [message for worker in pull_together(rig, 3) for message in worker.answer.messages]
    assert sorted((each.message, each.delivery_count) for each in again) == [(b"0", 2), (b"1", 2), (b"2", 2)]
    assert rig.cluster["n2"].engine.metrics.lease_expired_count == 3


def test_an_ordered_consumer_gives_a_partition_to_only_one_of_them():
    rig = rig_with(3)
    rig.cluster["n1"].submit(SetConsumer(0, "t", "c", given=ConsumerSettings(ordering=Ordering.PARTITION)))
    rig.cluster.settle()
    assert [worker.got for worker in pull_together(rig, 3)] == [["0"], [], []]


def test_pulls_with_other_options_stay_apart():
    rig = rig_with(9)
    for options in ({}, {"lease_ms": 500}, {"count": 2}, {"auto_commit": True}, {"level_min": 1}):
        Worker(rig.pulls["n2"], **options)
    rig.cluster.settle()
    assert last_command(rig) == ["LeasePull"] * 5


def test_each_worker_gets_what_a_pull_of_its_own_would_have_read():
    def read(*group_sizes):
        rig = rig_with(3)
        rig.publish('"a"', '"longer"')
        rig.publish('"urgent"', level=1)
        rig.pull(count=2, lease_ms=100)
        rig.cluster.advance(2_000)
        found = [
            message for size in group_sizes for worker in pull_together(rig, size) for message in worker.answer.messages
        ]
        return [
            (each.id.split(".")[1], each.message, each.priority, each.offset, each.delivery_count) for each in found
        ]

    assert read(6) == read(1, 1, 1, 1, 1, 1)
    assert len(read(6)) == 6


@pytest.mark.parametrize("gone", [{0}, {1}, {0, 2}, {0, 1, 2}])
def test_a_worker_that_disconnects_before_the_command_takes_no_message(gone):
    rig = rig_with(4)
    workers = [Worker(rig.pulls["n2"]) for _ in range(3)]
    for index in gone:
        workers[index].poll.cancel()
    rig.cluster.settle()
    stayed = [worker for index, worker in enumerate(workers) if index not in gone]
    assert [worker.got for worker in (*stayed, rig.pull())] == [[str(number)] for number in range(len(stayed) + 1)]
    assert [acknowledge_now(rig, worker) for worker in stayed] == [1] * len(stayed)
    rig.cluster.advance(1)
    assert (rig.pulls["n2"].responses.reserved_bytes, rig.cluster["n2"].engine.proposer.waiting_bytes) == (0, 0)


def test_a_worker_that_disconnects_after_the_command_costs_the_others_nothing():
    rig = rig_with(3)
    first, gone, last = (Worker(rig.pulls["n1"]) for _ in range(3))
    rig.cluster.lead.step()
    gone.poll.cancel()
    rig.cluster.settle()
    assert (first.got, gone.answers, last.got) == (["0"], [], ["2"])
    assert acknowledge_now(rig, last) == 1


def test_a_long_poll_that_has_shared_an_operation_in_vain_goes_on_waiting():
    rig = rig_with(1)
    workers = pull_together(rig, 2, wait_ms=5_000)
    assert (workers[0].got, workers[1].answers) == (["0"], [])
    rig.publish("1")
    assert workers[1].got == ["1"]


def test_a_pull_does_not_share_an_operation_that_outlives_its_deadline():
    rig = rig_with(2)
    Worker(rig.pulls["n2"], wait_ms=1)
    Worker(rig.pulls["n2"])
    rig.cluster.settle()
    assert last_command(rig) == ["LeasePull"] * 2


def test_a_crowd_of_workers_is_split_into_bounded_operations():
    rig = rig_with(POLLS_MAX + 2)
    workers = pull_together(rig, POLLS_MAX + 2)
    assert [len(each.nonces) for each in commands_of(rig.cluster, "n2")[-1].operations] == [POLLS_MAX, 2]
    assert [worker.got for worker in workers] == [[str(number)] for number in range(POLLS_MAX + 2)]


def test_the_next_entry_waits_for_the_workers_that_the_last_one_has_served():
    rig = rig_with(16)
    pull_together(rig, 8)
    early = pull_together(rig, 3)
    assert not any(worker.answers for worker in early)
    late = pull_together(rig, 5)
    assert [worker.got for worker in early + late] == [[str(number)] for number in range(8, 16)]
    assert last_command(rig) == ["LeaseEach"]


def test_the_wait_for_workers_ends_when_they_do_not_come_or_trickle_in():
    rig = rig_with(100)
    pull_together(rig, 50)
    first = Worker(rig.pulls["n2"])
    for _ in range(PAUSES_MAX * PAUSE_MS):
        Worker(rig.pulls["n2"])
        rig.cluster.advance(1, grain_ms=1)
    assert first.got == ["50"]
    (alone,) = pull_together(rig, 1)
    rig.cluster.advance(PAUSES_MAX * PAUSE_MS, grain_ms=1)
    assert len(alone.got) == 1


def test_a_few_workers_never_wait():
    rig = rig_with(10)
    pull_together(rig, SERVED_MIN - 1)
    assert len(pull_together(rig, 1)[0].got) == 1


def test_another_operation_ends_the_wait_for_workers():
    rig = rig_with(10)
    pull_together(rig, 8)
    (waiting,) = pull_together(rig, 1)
    outcomes = []
    rig.cluster["n2"].engine.submit(Purge(0, "other"), deadline_ms=1 << 50, done=outcomes.append)
    rig.cluster.settle()
    assert (len(outcomes), waiting.got) == (1, ["8"])


def test_sqs_deletions_share_an_operation_and_each_gets_its_own_failures():
    rig = Rig()
    rig.cluster["n1"].submit(SetQueue(0, "t", 0, QueueConfig(30_000, 0, 60_000, "", 0, {}, {})))
    rig.publish("0", "1", "2")
    rig.cluster["n1"].submit(LeasePull(0, "t", SQS_CONSUMER, 3, 1000, 0, 0, bytes(16), 0))
    rig.cluster.settle()
    engine, outcomes = rig.cluster["n2"].engine, []
    own = engine.views().state.topics["t"].number
    for numbers in ([(own, 0)], [(own, 1), (own + 1, 1)], [(own, 2)]):
        receipts = [Receipt(topic, 0, offset, bytes(16), DELETE) for topic, offset in numbers]
        rig.settler.settle_receipts("t", receipts, rig.cluster.clock.now_ms + 10_000, outcomes.append)
    rig.cluster.settle()
    assert last_command(rig) == ["SettleReceipts"]
    results = [(each.result.ok_count, [failed[:2] for failed in each.result.failed]) for each in outcomes]
    assert results == [(1, []), (1, [(1, FOREIGN_RECEIPT)]), (1, [])]
    assert engine.metrics.acked_count == 3


def test_pulls_from_a_consumer_with_a_batch_size_stay_apart_and_each_gets_a_message():
    rig = rig_with(3)
    rig.cluster["n1"].submit(
        ConfigureConsumer(0, "t", "c", given=ConsumerSettings(), later=LaterConsumerSettings(batch_size=8))
    )
    rig.cluster.settle()
    assert [worker.got for worker in pull_together(rig, 3)] == [["0"], ["1"], ["2"]]
    assert last_command(rig) == ["LeasePull"] * 3
