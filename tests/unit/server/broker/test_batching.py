"""Group commit: what waits becomes commands, in order and within every bound (P10, P12)."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.proposals.batching import TIMED_COUNT_MAX
from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, Appended, AppendMany, DedupeId, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.capacity import Capacity, WithinCapacity
from falconq_cluster.server.machine.commands.codec import decode_command, decode_entry
from falconq_cluster.server.machine.commands.deliver import Pull
from falconq_cluster.server.machine.format.records import pack_record
from tests.unit.server.broker.loopback import Loopback, Member, append, commands_of, pull, settled, stored


def test_all_that_waits_at_one_moment_becomes_one_command_with_one_operation_for_each_level():
    cluster = settled("n1", leader="n1")
    asks = [cluster["n1"].submit(append(f'"{n}"', level=n % 2)) for n in range(40)]
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    assert [(o.level, o.count) for o in command.operations if isinstance(o, Append)] == [(0, 20), (1, 20)]
    offsets = [ask.outcome.result.base_offset for ask in asks if isinstance(ask.outcome.result, Appended)]
    assert offsets == [n // 2 + 20 * (n % 2) for n in range(40)]
    assert stored(cluster["n1"]) == [f'"{n}"' for n in (*range(0, 40, 2), *range(1, 40, 2))]


def test_each_waiter_of_a_merged_append_gets_the_place_the_id_and_the_index_of_its_own_message():
    cluster = settled("n1", "n2", leader="n1")
    asks = [cluster["n2"].submit(append(f'"{n}"')) for n in range(5)]
    cluster.settle()
    index = asks[0].outcome.index
    shown = cluster["n2"].engine.views().peek("t", partition=0, offset=0, count=10)
    for ask, message in zip(asks, shown, strict=True):
        result = ask.outcome.result
        assert isinstance(result, Appended)
        assert (result.base_offset, result.count) == (message.offset, 1)
        assert f"{ask.outcome.index}.{result.first_id}" == message.id
        assert ask.outcome.index == index


def test_requests_that_expire_at_different_times_are_judged_apart():
    cluster = settled("n1", leader="n1")
    cluster["n1"].submit(append('"short"'), timeout_ms=500)
    cluster["n1"].submit(append('"long"'), timeout_ms=5_000)
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    assert len(command.operations) == 2


def test_messages_of_one_level_keep_their_order_whatever_can_be_merged():
    cluster = settled("n1", leader="n1")
    cluster["n1"].submit(append('"0"'), timeout_ms=5_000)
    cluster["n1"].submit(append('"1"'), timeout_ms=500)
    cluster["n1"].submit(append('"2"'), timeout_ms=5_000)
    cluster["n1"].submit(append('"3"', '"4"'), timeout_ms=5_000)
    cluster["n1"].submit(append('"5"'), timeout_ms=5_000)
    cluster.settle()
    assert stored(cluster["n1"]) == [f'"{n}"' for n in range(6)]


def timed(message: str, *, expected: tuple[tuple[int, int], ...] = (), **timing: int) -> AppendMany:
    part = Part(0, 0, 1, pack_record(message.encode()), **timing)
    return AppendMany(0, "t", [part], may_create=True, expected=expected)


def test_messages_that_are_due_together_wait_as_one_and_each_has_its_own_answer():
    cluster = settled("n1", "n2", leader="n1")
    asks = [cluster["n2"].submit(timed(f'"{n}"', delay_ms=5_000)) for n in range(TIMED_COUNT_MAX + 8)]
    cluster.settle()
    (command,) = commands_of(cluster, "n2")
    parts = [part for operation in command.operations if isinstance(operation, AppendMany) for part in operation.parts]
    assert [part.count for part in parts] == [TIMED_COUNT_MAX, 8]
    due_ms = cluster["n2"].log_time_ms() + 5_000
    for number, ask in enumerate(asks):
        assert ask.outcome.result == Appended("t", 0, 0, -1, 1, number, due_ms - 5_000, due_ms)
    assert stored(cluster["n1"]) == []
    cluster.advance(5_000)
    shown = cluster["n1"].engine.views().peek("t", partition=0, offset=0, count=100)
    assert [message.message.decode() for message in shown] == [f'"{n}"' for n in range(len(asks))]
    assert [message.id for message in shown] == [f"{asks[0].outcome.index}.{n}" for n in range(len(asks))]


def test_only_messages_with_the_same_times_wait_as_one_and_their_order_is_kept():
    cluster = settled("n1", leader="n1")
    due_ms = cluster["n1"].log_time_ms() + 100
    submitted: list[Append | AppendMany] = [
        timed('"0"', delay_ms=100),
        timed('"1"', delay_ms=100),
        timed('"2"', due_ms=due_ms),
        timed('"3"', delay_ms=100),
        append('"now"'),
        timed('"4"', delay_ms=100, ttl_ms=60_000),
        timed('"5"', delay_ms=100, ttl_ms=60_000),
        timed('"6"', delay_ms=100, ttl_ms=60_000, expected=((0, 0),)),
    ]
    for operation in submitted:
        cluster["n1"].submit(operation)
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    assert len(command.operations) == 6
    cluster.advance(1_000)
    assert stored(cluster["n1"]) == ['"now"', *(f'"{n}"' for n in range(7))]


def test_near_the_limit_of_delayed_messages_each_is_judged_by_itself():
    cluster = settled("n1", leader="n1", limits=BrokerLimits(capacity=Capacity(delayed_per_topic_max=3)))
    asks = [cluster["n1"].submit(timed(f'"{n}"', delay_ms=100)) for n in range(5)]
    cluster.settle()
    assert [isinstance(ask.outcome.result, Appended) for ask in asks] == [True] * 3 + [False] * 2


def test_an_append_that_is_to_happen_once_is_never_merged_and_keeps_its_place():
    cluster = settled("n1", leader="n1")
    onces = [None, None, DedupeId("a"), None, DedupeId("b"), DedupeId("p", 1), None]
    asks = [cluster["n1"].submit(append(f'"{n}"', dedupe_id=dedupe_id)) for n, dedupe_id in enumerate(onces)]
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    operations = [operation for operation in command.operations if isinstance(operation, Append)]
    assert [(o.dedupe_id if isinstance(o, AppendDeduped) else None, o.count) for o in operations] == [
        (None, 2),
        *((dedupe_id, 1) for dedupe_id in onces[2:]),
    ]
    assert stored(cluster["n1"]) == [f'"{n}"' for n in range(7)]
    assert all(isinstance(ask.outcome.result, Appended) for ask in asks)


def test_a_command_of_appends_that_happen_once_stays_within_its_keys():
    cluster = settled("n1", leader="n1")
    for n in range(300):
        cluster["n1"].submit(append('"m"', dedupe_id=DedupeId(f"auto~{n}")))
    cluster.settle()
    first, second = commands_of(cluster, "n1")
    # The batch, the own row, and three that are over.
    assert len(first.operations) == (BrokerLimits().command_keys_max - 2) // 5
    assert len(first.operations) + len(second.operations) == 300


def test_an_operation_expires_after_its_deadline_and_not_long_after():
    cluster = settled("n1", leader="n1")
    cluster["n1"].submit(append('"a"'), timeout_ms=3_000)
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    (operation,) = command.operations
    assert isinstance(operation, Append)
    deadline = cluster["n1"].log_time_ms() + 3_000
    assert deadline <= operation.not_after_ms <= deadline + 500


@pytest.mark.parametrize("allowance_ms", [0, 100, 250])
def test_no_operation_expires_before_its_deadline_whatever_is_allowed_for_clocks(allowance_ms: int):
    limits = BrokerLimits(expiry_allowance_ms=allowance_ms)
    cluster = settled("n1", leader="n1", limits=limits)
    for timeout_ms in range(3_000, 3_300, 7):
        cluster["n1"].submit(pull(), timeout_ms=timeout_ms)
        cluster.settle()
        (operation,) = commands_of(cluster, "n1")[-1].operations
        assert isinstance(operation, Pull)
        assert operation.not_after_ms >= cluster["n1"].log_time_ms() + timeout_ms + allowance_ms


def test_one_batch_stays_small_however_much_waits():
    limits = BrokerLimits(merge_count_max=10)
    cluster = settled("n1", leader="n1", limits=limits)
    for n in range(25):
        cluster["n1"].submit(append(f'"{n}"'))
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    assert [o.count for o in command.operations if isinstance(o, Append)] == [10, 10, 5]
    assert stored(cluster["n1"]) == [f'"{n}"' for n in range(25)]


def test_a_command_is_bounded_in_bytes_operations_and_keys():
    big = '"' + "x" * 600_000 + '"'
    cluster = settled("n1", leader="n1")
    for _ in range(4):
        cluster["n1"].submit(append(big))
    cluster.settle()
    assert [len(c.operations) for c in commands_of(cluster, "n1")] == [1, 1, 1, 1]

    for n in range(900):
        cluster["n1"].submit(append('"m"', topic=f"topic-{n}"))
    before = len(cluster.committed)
    cluster.settle()
    for term, entry in cluster.committed[before:]:
        assert len(decode_command(decode_entry(entry)[2]).operations) <= 500, term
    check = Member(cluster, "check", BrokerLimits())
    while check.applied_index < len(cluster.committed):
        assert len(check.apply_silently().changes) <= 1_000


def test_pulls_with_attempts_of_many_consumers_stay_within_the_keys_of_one_command():
    cluster = settled("n1", leader="n1")
    cluster["n1"].submit(append(*[f'"{n}"' for n in range(50)]))
    cluster.settle()
    for n in range(300):
        cluster["n1"].submit(pull(1, consumer=f"c{n}", attempt=f"a{n}"))
    cluster.settle()
    check = Member(cluster, "check", BrokerLimits())
    while check.applied_index < len(cluster.committed):
        assert len(check.apply_silently().changes) <= 1_000


def test_an_operation_that_fits_no_log_entry_is_refused_at_once():
    cluster = settled("n1", leader="n1")
    with pytest.raises(FalconQError) as caught:
        cluster["n1"].submit(append('"' + "x" * (4 << 20) + '"'))
    assert caught.value.code.code == "body_too_large"


@pytest.mark.parametrize("limits", [BrokerLimits(waiting_operations_max=3), BrokerLimits(waiting_bytes_max=300)])
def test_waiting_work_is_bounded_in_count_and_bytes(limits: BrokerLimits):
    cluster = Loopback("n1", limits=limits)
    with pytest.raises(FalconQError) as caught:  # noqa: PT012  # which of them is refused depends on the limit
        for _ in range(10):
            cluster["n1"].submit(append('"' + "x" * 40 + '"'))
    assert caught.value.code.code == "overloaded"
    assert 1 <= cluster["n1"].engine.proposer.waiting_count <= 3
    cluster.elect("n1")
    cluster.settle()
    assert cluster["n1"].engine.proposer.waiting_bytes == 0
    assert len(stored(cluster["n1"])) >= 1


def test_no_more_commands_are_outstanding_than_the_window_and_what_waits_gathers_for_the_next():
    cluster = settled("n1", "n2", leader="n1", limits=BrokerLimits(outstanding_commands_max=2))
    origin = cluster["n2"]
    for n in range(6):
        origin.submit(append(f'"{n}"'))
        cluster.clock.run_due()
    assert origin.engine.proposer.outstanding_count == 2
    assert origin.engine.proposer.waiting_count == 4
    cluster.settle()
    assert [c.sequence for c in commands_of(cluster, "n2")] == [1, 2, 3]
    assert stored(origin) == [f'"{n}"' for n in range(6)]


def test_outstanding_bytes_are_bounded():
    cluster = settled("n1", "n2", leader="n1", limits=BrokerLimits(outstanding_bytes_max=1_000))
    for _ in range(5):
        cluster["n2"].submit(append('"' + "x" * 600 + '"'))
        cluster.clock.run_due()
    assert cluster["n2"].engine.proposer.outstanding_count == 2
    cluster.settle()
    assert len(stored(cluster["n2"])) == 5


def test_a_node_with_limits_of_its_own_says_them_before_what_its_clients_ask_for():
    said = Capacity(dedupe_max=6)  # A topic gets what is left for all others: a half.
    cluster = settled("n1", "n2", leader="n1", limits=BrokerLimits(capacity=said))
    asks = [cluster["n2"].submit(append(f'"{n}"', dedupe_id=DedupeId(f"{n}"))) for n in range(4)]
    cluster.settle()
    (command,) = commands_of(cluster, "n2")
    assert [type(operation) for operation in command.operations] == [WithinCapacity, *[AppendDeduped] * 4]
    assert command.operations[0] == WithinCapacity(said)
    assert [type(ask.outcome.result) for ask in asks] == [Appended, Appended, Appended, Refused]
    assert cluster["n2"].engine.metrics.operation_count == 4


def test_a_node_with_the_machines_limits_says_nothing():
    cluster = settled("n1", leader="n1")
    cluster["n1"].submit(append('"a"'))
    cluster.settle()
    (command,) = commands_of(cluster, "n1")
    assert [type(operation) for operation in command.operations] == [Append]
