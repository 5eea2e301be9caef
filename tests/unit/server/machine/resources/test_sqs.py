"""SQS queues in the machine: random operations against the naive model, and the bounds that it can't reach."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendDeduped,
    AppendEach,
    AppendMany,
    DedupeId,
    Part,
    ReleaseDelayed,
)
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer, Expire, PauseConsumer
from falconq_cluster.server.machine.commands.deliver import DEAD_PER_ENTRY_MAX, ZERO_LEASE, LeasePull
from falconq_cluster.server.machine.commands.edit import RedriveFromQueue
from falconq_cluster.server.machine.commands.sqs import (
    QueueConfig,
    Receipt,
    SetQueue,
    SettleReceipts,
    StartLimitedMove,
    StartMove,
)
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.topic_rows import MoveStatus
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.operations.leases import pull_and_settle as lease
from falconq_cluster.server.machine.operations.sqs import receipts
from falconq_cluster.server.machine.operations.sqs.fifo_delays import FIFO_KEY_PREFIX
from falconq_cluster.server.machine.stored_settings import LEASE_MS_MAX, TopicSettings
from tests.sim.clients.sqs import TARGETS, Workload
from tests.sim.models.sqs import SqsModel
from tests.sim.world.time import Violation
from tests.unit.server.machine.helpers import Node, append, node_of_version, problems_of
from tests.unit.server.machine.scans import trim_now

KEYS_MAX = 1000


def play(seed, steps=300):
    """Returns what the model has counted. One replica restarts again and again, and must end like one that did not."""
    random, node, model = Random(seed), node_of_version(), SqsModel()
    workload = Workload(random)
    with model.watching():
        for _ in range(steps):
            node.now_ms += random.choice((0, 10, 150))
            state = node.machine.state
            applied = node.command(*(workload.operation(node.views) for _ in range(random.randint(1, 3))))
            for result in applied.results:
                workload.learn(result, applied.index)
            if random.random() < 0.2:
                node.command(Expire([(name, "sqs") for name in TARGETS], list(TARGETS)))
                node.command(trim_now(node.machine, [name for name in TARGETS if name in state.topics], node.now_ms))
            if random.random() < 0.05:
                node.reload()
    other = Node(version=None)
    for entry in node.entries:
        other.apply(entry)
    assert other.everything() == node.everything()
    assert other.machine.state.sqs_queues == node.machine.state.sqs_queues
    assert problems_of(node) == []
    return model.counts


@pytest.mark.slow
def test_random_operations_match_the_model():
    counts = sum((play(seed) for seed in range(4)), Counter())
    kinds = ("received", "repeated", "settled", "dead", "moved", "foreign", "expired", "gone", "too_long", "stale")
    assert min(counts[kind] for kind in (*kinds, "changed")) >= 5, counts
    assert counts["redriven"], counts


@pytest.mark.parametrize(
    ("module", "name"), [(receipts, "is_fifo"), (lease, "dead_letter_exhausted"), (receipts, "add_in_flight")]
)
def test_the_model_notices_a_missing_rule(monkeypatch, module, name):
    monkeypatch.setattr(module, name, lambda *_: False)
    with pytest.raises(Violation):
        play(0)


def create(node, name, target=""):
    assert node.result(SetQueue(0, name, 0, QueueConfig(30_000, 0, 60_000, target, 1, {}, {}))) == Done()


def send(node, name, count, headers=None, size=1):
    for _ in range(count):
        node.result(Append(0, name, 0, 0, 1, pack_record(b"1" * size, "g", headers), may_create=False))


def receive(name, count, lease_ms=ZERO_LEASE, attempt="", nonce=b"n" * 16):
    return LeasePull(0, name, "sqs", count, 1 << 30, lease_ms, 0, nonce, 0, attempt=attempt)


def visible(node, *names):
    return [node.views.sqs.counts(name, node.elapsed_ms).visible for name in names]


def with_dead_letter_queue(limits=DEFAULT_LIMITS):
    node = node_of_version(limits=limits)
    create(node, "dead")
    create(node, "q", "dead")
    return node


@pytest.mark.parametrize(("count", "size"), [(400, 1), (6, 900_000)])
def test_many_or_large_messages_move_in_bounded_entries(count, size):
    node = with_dead_letter_queue()
    send(node, "q", count, size=size)
    node.result(receive("q", 400))
    entries = [node.command(receive("q", 400))]
    assert 0 < visible(node, "dead")[0] <= min(DEAD_PER_ENTRY_MAX, count - 1)
    assert len(entries[0].changes) <= sum(receive("q", 400).keys_written(1)[:2]) + 1
    while visible(node, "q") != [0]:
        entries.append(node.command(Expire([("q", "sqs")], [])))
    node.result(StartMove(0, "dead", "task", "", 0))
    while node.machine.state.topics["dead"].redrive_left:
        entries.append(node.command(Expire([], ["dead"])))
    assert visible(node, "q", "dead") == [count, 0]
    assert max(len(entry.changes) for entry in entries) <= KEYS_MAX
    assert max(sum(len(value or b"") for _, value in entry.changes) for entry in entries) <= 4 << 20


def test_a_task_keeps_to_its_rate():
    node = with_dead_letter_queue()
    send(node, "dead", 30)
    node.result(StartMove(0, "dead", "task", "q", 10))
    for _ in range(40):
        node.now_ms += 50
        node.command(Expire([], ["dead"]))
    assert visible(node, "q", "dead") == [20, 10]


def with_dead_letters(suffix, count):
    """Returns a node whose queue "dead" has the messages 0 to `count` - 1, in one group, and a redrive of each."""
    node, source, target = node_of_version(), "q" + suffix, "dead" + suffix
    create(node, target)
    create(node, source, target)
    node.result(Append(0, source, 0, 0, count, b"".join(pack_record(b"%d" % n, "g") for n in range(count)), False))
    for _ in range(2):
        node.result(receive(source, count))
    node.command(Expire([(source, "sqs"), (target, "sqs")], []))
    letters = node.views.peek(target, partition=0, offset=0, count=count)
    return node, [RedriveFromQueue(0, target, *map(int, each.id.split(".")), 0, each.offset) for each in letters]


def bodies(node, name):
    leased = node.result(receive(name, 10, 30_000))
    return [int(each.message) for each in node.views.read_ranges(name, [each.messages for each in leased.ranges])]


@pytest.mark.parametrize("suffix", ["", ".fifo"])
@pytest.mark.parametrize("was_received", [False, True])
def test_one_message_returns_out_of_turn_and_the_others_keep_their_order(suffix, was_received):
    node, redrives = with_dead_letters(suffix, 5)
    if was_received:
        node.result(receive("dead" + suffix, 5, 100))
        assert node.result(redrives[2]).code == "already_delivered"
        node.now_ms += 100
        node.command(Expire([("dead" + suffix, "sqs")], []))
    assert [node.result(redrives[number]).topic for number in (2, 0)] == ["q" + suffix] * 2
    node.reload()
    assert [node.result(redrives[number]).code for number in (2, 0)] == ["message_not_found"] * 2
    assert visible(node, "q" + suffix, "dead" + suffix) == [2, 3]
    assert (bodies(node, "q" + suffix), bodies(node, "dead" + suffix)) == ([2, 0], [1, 3, 4])
    assert problems_of(node) == []


def test_the_receive_after_which_a_message_moves_counts_as_a_failure():
    node, _ = with_dead_letters("", 5)
    assert node.views.consumers.consumer("q", "sqs").failed_count == 5


def test_a_limited_task_moves_the_oldest_messages():
    node, _ = with_dead_letters("", 5)
    node.command(StartLimitedMove(0, "dead", "task", "", 0, 2), Expire([], ["dead"]))
    assert node.views.sqs.queue("dead").row.tasks[0].status is MoveStatus.COMPLETED
    assert (bodies(node, "q"), bodies(node, "dead")) == ([0, 1], [2, 3, 4])


def test_a_forged_header_moves_no_message_into_an_unrelated_queue():
    node = with_dead_letter_queue()
    create(node, "victim")
    send(node, "dead", 1, b'{"falconq-dead-topic":"victim"}')
    node.command(StartMove(0, "dead", "task", "", 0), Expire([], ["dead"]))
    assert node.views.sqs.queue("dead").row.tasks[0].status is MoveStatus.NO_SOURCE
    assert visible(node, "victim", "dead") == [0, 1]


def test_a_message_stays_hidden_for_twelve_hours_after_its_receive_at_most():
    node = with_dead_letter_queue()
    send(node, "q", 1)
    node.result(receive("q", 1, 30_000))
    node.now_ms += 10_000
    number = node.views.sqs.queue("q").number
    asked = [Receipt(number, 0, 0, b"n" * 16, LEASE_MS_MAX - ms) for ms in (9_000, 10_000)]
    assert [failed[:2] for failed in node.result(SettleReceipts(0, "q", asked)).failed] == [(0, "too_long")]


def test_an_attempt_restarts_the_timeout_and_ends_after_five_minutes_or_without_room():
    node = node_of_version(limits=MachineLimits(attempts_per_consumer_max=1))
    create(node, "q")
    send(node, "q", 2)
    first = node.result(receive("q", 1, LEASE_MS_MAX, "a"))
    node.now_ms += 299_000
    again = node.result(receive("q", 1, LEASE_MS_MAX, "a", b"m" * 16))
    assert (again.ranges, again.nonce, again.expires_ms) == (first.ranges, first.nonce, first.expires_ms + 299_000)
    assert [len(node.result(receive("q", 1, LEASE_MS_MAX, "b")).ranges) for _ in range(2)] == [1, 0]
    node.now_ms += 300_000
    assert node.result(receive("q", 1, LEASE_MS_MAX, "a")).ranges == []


def test_other_consumers_keep_the_native_rules():
    node = with_dead_letter_queue()
    node.publish("1", topic="plain")
    for pull in (
        receive("plain", 1),
        receive("plain", 1, 1000, "a"),
        LeasePull(0, "q", "c", 1, 9, -1, 0, bytes(16), 0),
    ):
        assert node.result(pull).code == "bad_request"
    claim = SetTopic(0, "plain", 0, is_change=True, given=TopicSettings(dead_letter_topic="dead"))
    assert isinstance(node.result(claim), Refused)


def test_a_queue_ends_with_its_consumer():
    node = with_dead_letter_queue()
    node.result(DeleteConsumer(0, "q", "sqs"))
    node.reload()
    assert (list(node.views.sqs.names("")), list(node.views.sqs.sources("dead", ""))) == (["dead"], [])
    assert node.views.topic("q") is not None


@pytest.mark.parametrize("form", ["alone", "merged", "timed"])
def test_a_fifo_send_waits_behind_overdue_messages_whatever_its_proposer_knew(form):
    def fifo_send(body):
        plain, key = append(f'"{body}"', topic="q.fifo"), DedupeId(FIFO_KEY_PREFIX + body, 0, bytes(16))
        if form == "alone":
            return AppendDeduped.of(plain, key)
        if form == "timed":
            return AppendMany(0, "q.fifo", [Part(0, 0, 1, plain.records, delay_ms=5)], may_create=False, dedupe_id=key)
        each = {"keys": [key.name], "digests": [key.digest], "sizes": [len(plain.records)], "timing": (0, 0, 0, 0)}
        return AppendEach(0, "q.fifo", 0, 0, 1, plain.records, may_create=False, **each)

    node = node_of_version(limits=MachineLimits(release_keys_max=5))
    config = QueueConfig(1000, 20_000, 60_000, "", 0, {}, {})
    node.command(SetQueue(0, "q.fifo", 0, config), fifo_send("a"), fifo_send("b"))
    node.command(SetQueue(0, "q.fifo", node.views.sqs.queue("q.fifo").row.version, replace(config, delay_ms=0)))
    node.command(fifo_send("c"))
    node.now_ms += 30_000
    node.command(ReleaseDelayed())
    node.command(fifo_send("d"))
    node.now_ms += 1
    for _ in range(3):
        node.command(ReleaseDelayed())
    node.command(fifo_send("e"))
    assert "".join(node.consume(topic="q.fifo")) == '"a""b""c""d""e"'


def test_a_restart_does_not_change_when_a_move_task_ends():
    running, restarted = nodes = with_dead_letter_queue(), with_dead_letter_queue()
    for node in nodes:
        send(node, "dead", 1)
        node.result(receive("dead", 1, 100))
        node.now_ms += 200
        node.command(StartMove(0, "dead", "task", "q", 0), PauseConsumer(0, "dead", "sqs", True))
        node.command(Expire([("dead", "sqs")], []))
    restarted.reload()
    for node in nodes:
        node.command(Expire([], ["dead"]))
    assert restarted.everything() == running.everything()
