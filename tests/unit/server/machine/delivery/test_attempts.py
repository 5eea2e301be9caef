"""Attempts: a pull that comes again within its time gets what it got, whatever other workers do (P13)."""

from dataclasses import dataclass, field
from random import Random

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    Ordering,
    Seek,
    SetConsumer,
    Start,
)
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Pulled
from falconq_cluster.server.machine.commands.topics import DeleteTopic, EraseDeleted
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.cleanup import ATTEMPTS_LATE_MS, is_due
from falconq_cluster.server.machine.stored_settings import Retention, TopicConfig
from tests.unit.server.machine.helpers import Node, append, node_at_once, pull
from tests.unit.server.machine.scans import trim_now


def filled(count: int, limits: MachineLimits | None = None) -> Node:
    node = Node(limits or MachineLimits())
    node.publish(*(str(n) for n in range(count)))
    return node


def stored(node: Node) -> int:
    """Attempts in the store."""
    return sum(1 for _ in node.store.scan_keys(keys.ATTEMPT, keys.prefix_end(keys.ATTEMPT)))


def refusal(node: Node, operation: AnyOperation) -> str:
    result = node.result(operation)
    assert isinstance(result, Refused), result
    return result.code


def taking(count: int = 1, *, attempt: str = "", worker: str = "", auto_commit: bool = True) -> LeasePull:
    return LeasePull(
        0, "t", "c", count, 1 << 20, 0, 0, bytes(16), 0, auto_commit=auto_commit, attempt=attempt, worker=worker
    )


def taken(node: Node, operation: LeasePull) -> list[str]:
    result = node.result(operation)
    assert isinstance(result, Leased), result
    return [m.message.decode() for found in result.ranges for m in node.views.read_ranges("t", [found.messages])]


@pytest.mark.rule("P13")
def test_an_attempt_is_repeated_within_its_time_however_busy_other_workers_are():
    node = filled(500)
    first = node.consume(2, attempt="lost-answer")
    for number in range(200):
        node.now_ms += 1_000
        node.consume(1, attempt=f"other-{number}")
    node.reload()
    assert node.consume(2, attempt="lost-answer") == first
    node.now_ms += 99_999
    assert node.consume(2, attempt="lost-answer") == first


def test_one_attempt_is_remembered_of_each_worker():
    node = filled(50)
    first = node.consume(2, worker="a", attempt="1")
    for number in range(20):
        node.consume(1, worker="b", attempt=f"{number}")
    assert stored(node) == 2
    node.reload()
    assert node.consume(2, worker="a", attempt="1") == first
    assert node.consume(2, worker="a", attempt="2") != first
    assert stored(node) == 2


def test_a_worker_and_an_attempt_without_one_may_have_equal_names():
    node = filled(3)
    assert node.consume(1, attempt="7") == ["0"]
    assert node.consume(1, attempt="7", worker="7") == ["1"]
    assert node.consume(1, attempt="7") == ["0"]


def test_an_earlier_attempt_that_is_still_on_its_way_takes_nothing():
    # Its answer would go to nobody: the worker has had it, and has gone on.
    node = filled(5)
    assert node.consume(1, worker="w", attempt="9") == ["0"]
    assert node.consume(1, worker="w", attempt="10") == ["1"]
    assert refusal(node, pull(1, worker="w", attempt="9")) == "attempt_over"
    assert node.consume(1, worker="w", attempt="10") == ["1"]
    assert node.consume(1) == ["2"]


def test_an_attempt_that_got_nothing_leaves_the_one_before_in_its_place():
    node = filled(1)
    assert node.consume(1, worker="w", attempt="1") == ["0"]
    assert node.consume(1, worker="w", attempt="2") == []
    assert node.consume(1, worker="w", attempt="1") == ["0"]
    node.publish("1")
    assert node.consume(1, worker="w", attempt="2") == ["1"]


@pytest.mark.parametrize("attempt", ["", "a", "-1", "1.5", "1" * 19, "\u0661"])
def test_the_attempts_of_a_worker_are_whole_numbers(attempt: str):
    node = filled(1)
    for operation in (pull(1, worker="w", attempt=attempt), taking(worker="w", attempt=attempt)):
        assert refusal(node, operation) == "bad_request"
    assert node.consume() == ["0"]


@pytest.mark.rule("P13")
def test_a_new_attempt_is_refused_when_as_many_are_remembered_as_may_be_and_none_is_forgotten_early():
    node = filled(9, MachineLimits(attempts_per_consumer_max=2))
    assert node.consume(1, attempt="a") == ["0"]
    assert node.consume(1, worker="w", attempt="1") == ["1"]
    assert refusal(node, pull(1, attempt="b")) == "attempts_full"
    assert refusal(node, pull(1, worker="v", attempt="1")) == "attempts_full"
    assert node.consume(1, attempt="a") == ["0"]
    assert node.consume(1, worker="w", attempt="2") == ["2"], "the worker's own gives way to it"
    assert node.consume(1) == ["3"]
    node.now_ms += node.limits.attempt_ms
    assert node.consume(1, attempt="b") == ["4"]


def test_attempts_of_all_consumers_are_bounded_and_gone_consumers_have_none():
    node = filled(9, MachineLimits(attempts_max=2))
    for consumer in "xy":
        node.consume(1, consumer=consumer, attempt="a")
    assert refusal(node, pull(1, consumer="z", attempt="a")) == "attempts_full"
    assert not node.views.consumer_exists("t", "z")
    node.command(DeleteConsumer(0, "t", "x"), Seek(0, "t", "y", Start()))
    assert node.machine.state.attempt_count.value == 0
    node.reload()
    assert node.machine.state.attempt_count.value == 0
    node.consume(1, attempt="a")
    node.command(DeleteTopic(0, "t", 0), EraseDeleted())
    assert node.machine.state.attempt_count.value == 0
    node.command(EraseDeleted())
    assert stored(node) == 0


def test_an_attempt_of_many_ranges_counts_for_more_than_one():
    node = Node(MachineLimits(attempts_per_consumer_max=3))
    for number in range(20):
        node.publish(str(number))
    assert len(node.pull(17, attempt="wide").ranges) == 17
    assert refusal(node, pull(1, attempt="next")) == "attempts_full"


def test_attempts_that_are_over_are_forgotten_though_nobody_pulls_any_more():
    node = filled(300, MachineLimits(move_count_max=150))
    for number in range(250):
        node.consume(1, attempt=f"{number}")
    consumer = node.machine.state.topics["t"].consumers["c"]
    node.now_ms += node.limits.attempt_ms + ATTEMPTS_LATE_MS - 1
    assert not is_due(node.machine.state, node.machine.state.topics["t"], consumer, node.now_ms)
    node.now_ms += 1
    assert is_due(node.machine.state, node.machine.state.topics["t"], consumer, node.now_ms)
    node.command(Expire([("t", "c")], []))
    assert stored(node) == 100
    node.command(Expire([("t", "c")], []))
    assert stored(node) == 0
    assert not is_due(node.machine.state, node.machine.state.topics["t"], consumer, node.now_ms)
    assert node.machine.state.attempt_count.value == 0


def test_one_pull_forgets_a_few_attempts_at_a_time():
    node = filled(60)
    for number in range(40):
        node.consume(1, attempt=f"{number}")
    node.now_ms += node.limits.attempt_ms
    applied = node.command(pull(1))
    assert sum(key[:1] == keys.ATTEMPT for key, _ in applied.changes) == 16


def test_a_pull_that_settles_at_once_is_repeated_too():
    node = node_at_once()
    node.publish(*"012345")
    leased = LeasePull(0, "t", "c", 2, 1 << 20, 1_000, 0, bytes(16), 0)
    assert taken(node, leased) == ["0", "1"]
    node.now_ms += 1_000
    first = node.result(taking(3, attempt="a"))
    assert isinstance(first, Leased)
    assert [(f.messages.offset, f.delivery_count, f.acquired_count) for f in first.ranges] == [
        (0, 2, 2),
        (2, 1, 1),
        (1, 2, 2),
    ]
    assert taken(node, taking(worker="w", attempt="5")) == ["3"]
    node.reload()
    assert node.result(taking(3, attempt="a")) == replace(first, expired_count=0)
    assert taken(node, taking(worker="w", attempt="5")) == ["3"]
    assert node.consume(3, attempt="a") == ["0", "2", "1"], "whichever way it comes again"
    assert refusal(node, taking(worker="w", attempt="4")) == "attempt_over"
    assert taken(node, taking()) == ["4"]
    assert node.consume(1, attempt="b") == ["5"]
    again = node.result(taking(attempt="b"))
    assert isinstance(again, Leased)
    assert [(f.messages.offset, f.delivery_count, f.acquired_count) for f in again.ranges] == [(5, 1, 1)]


def test_a_lease_needs_no_attempt():
    node = filled(1)
    assert refusal(node, taking(attempt="a", auto_commit=False)) == "bad_request"
    node.command(SetConsumer(0, "t", "c", ConsumerSettings(ordering=Ordering.KEY)))
    assert refusal(node, taking(attempt="a")) == "bad_request"


@pytest.mark.rule("P13")
def test_what_a_worker_was_given_is_erased_once_its_next_attempt_is_applied():
    node = Node()
    node.add_topic("t", TopicConfig(retention=Retention(acked=True)))
    node.publish("a")
    node.publish("b")
    assert node.consume(1, worker="w", attempt="1") == ["a"]
    trim(node)
    assert node.consume(1, worker="w", attempt="1") == ["a"]
    assert node.consume(1, worker="w", attempt="2") == ["b"]
    trim(node)
    assert batches(node) == 1
    assert node.consume(1, worker="w", attempt="2") == ["b"]
    node.now_ms += node.limits.attempt_ms
    trim(node)
    assert batches(node) == 0


def trim(node: Node) -> None:
    for _ in range(3):
        node.command(trim_now(node.machine, ["t"], node.now_ms))


def batches(node: Node) -> int:
    return sum(1 for _ in node.store.scan_keys(keys.BATCH, keys.prefix_end(keys.BATCH)))


@dataclass
class Worker:
    """A client that repeats until it has its answer."""

    name: str
    """Empty for one that names ids alone."""
    attempt: int = 0
    got: list[str] = field(default_factory=list)
    since_ms: int = 0


@pytest.mark.parametrize("seed", range(12))
def test_in_any_history_of_workers_a_repeat_gets_the_same_batch_and_every_message_is_got_once(seed: int):
    random = Random(seed)
    node, restarting = Node(), Node()
    node.add_topic("t", TopicConfig(levels=("low", "high"), retention=Retention(acked=random.random() < 0.5)))
    workers = [Worker(name) for name in ("", "", "a", "b", "c")]
    published, got = 0, list[str]()
    for step in range(400):
        node.now_ms += random.choice([0, 1, 100, 20_000])
        place = random.randrange(len(workers))
        worker = workers[place]
        is_known = bool(worker.got) and node.now_ms - worker.since_ms < node.limits.attempt_ms
        if random.random() < 0.3:
            published += 2
            node.command(append(str(published - 2), str(published - 1), level=random.randrange(2)))
        elif random.random() < 0.2:
            others: list[AnyOperation] = [
                Tick(),
                trim_now(node.machine, ["t"], node.now_ms),
                Expire([("t", "c")], []),
            ]
            node.command(random.choice(others))
        elif worker.name and worker.attempt > 1 and is_known and random.random() < 0.2:
            assert refusal(node, pull(3, worker=worker.name, attempt=str(worker.attempt - 1))) == "attempt_over"
        else:
            is_repeat = is_known and random.random() < 0.6
            worker.attempt += not is_repeat
            attempt = str(worker.attempt) if worker.name else f"{place}-{worker.attempt}"
            operation: AnyOperation = pull(random.randrange(1, 5), worker=worker.name, attempt=attempt)
            if random.random() < 0.5:
                operation = replace(taking(random.randrange(1, 5)), worker=worker.name, attempt=attempt)
            found = _given(node, operation)
            if is_repeat:
                assert found == worker.got, (step, worker)
            else:
                worker.got, worker.since_ms = found, node.now_ms
                got += found
        restarting.reload()
        for entry in node.entries[restarting.machine.applied_index :]:
            restarting.apply(entry)
        assert restarting.machine.digest == node.machine.digest
    while rest := node.consume(100):
        got += rest
    assert sorted(got, key=int) == [str(n) for n in range(published)]


def _given(node: Node, operation: AnyOperation) -> list[str]:
    result = node.result(operation)
    assert isinstance(result, Pulled | Leased)
    ranges = result.ranges if isinstance(result, Pulled) else [found.messages for found in result.ranges]
    return [m.message.decode() for m in node.views.read_ranges("t", list(ranges))]
