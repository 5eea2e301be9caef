"""What a look at all consumers finds stays true until the command comes, whatever happens between."""

from random import Random

import pytest

from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, Pulled, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import ApplyRetention, Purge, SetTopic
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.state.levels import Cursor
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, TopicSettings
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner
from tests.unit.server.machine.helpers import Node, append, pull
from tests.unit.server.machine.scans import is_due, trim_now

PARTITIONS, LEVELS = 2, 2
LIMITS = MachineLimits(attempt_ms=1_000, trim_keys_max=12, trim_batches_max=3)
LevelId = tuple[int, int]


def acked_node(limits: MachineLimits = LIMITS) -> Node:
    """The topic is no work queue, so that pulls can create several consumers."""
    node = Node(limits)
    given = TopicSettings(PARTITIONS, ("low", "high"), retention=Retention(acked=True), overflow=DROP_OLDEST)
    node.result(SetTopic(0, "t", 0, is_change=False, given=given))
    return node


def first_offsets(node: Node) -> list[int]:
    return [status.first_offset for status in node.views.partition_status("t")]


def survey_of(node: Node) -> RetentionScanner:
    topic = node.machine.state.topics["t"]
    return RetentionScanner(node.machine, topic, log_time_ms=node.now_ms, elapsed_ms=node.elapsed_ms)


def seen(scan: RetentionScanner) -> ApplyRetention:
    scan.look(1 << 60)
    return ApplyRetention([], (scan.found,))


def seek(to: Start, consumer: str = "c") -> Seek:
    return Seek(0, "t", consumer, to)


EARLIEST = Start(StartKind.EARLIEST)


@pytest.mark.parametrize(
    "meanwhile",
    [
        seek(EARLIEST),
        SetConsumer(0, "t", "new", ConsumerSettings()),
        pull(1, consumer="new"),
        LeasePull(0, "t", "new", 1, 1 << 20, 30_000, 0, bytes(16), 0),
    ],
)
@pytest.mark.parametrize("is_same_entry", [False, True])
def test_who_comes_after_the_look_keeps_what_all_others_have_settled(
    meanwhile: AnyOperation, is_same_entry: bool
) -> None:
    node = acked_node()
    node.publish("a", "b", "c")
    node.pull(3)
    command = seen(survey_of(node))
    assert command.scans[0].acked == [(0, 0, 3)]
    node.command(meanwhile, *([command] if is_same_entry else []))
    node.command(command)
    kept = [m.message for m in node.views.peek("t", partition=0, offset=0, count=9)]
    assert kept == ([b"b", b"c"] if meanwhile == pull(1, consumer="new") else [b"a", b"b", b"c"])
    # Whoever looks again sees them all.
    node.pull(3)
    node.command(Settle(0, "t", "new", [SettleItem(SettleKind.ACK, 0, 0, bytes(16))]))
    node.pull(3, consumer="new")
    while is_due(node.machine, "t", node.now_ms):
        node.command(trim_now(node.machine, ["t"], node.now_ms))
    assert first_offsets(node) == [3, 0]


def test_without_a_consumer_at_that_time_or_without_acked_by_then_nothing_goes() -> None:
    node = acked_node()
    node.publish("a")
    node.pull(1)
    command = seen(survey_of(node))
    node.result(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(retention=Retention(messages=9))))
    node.command(command)
    assert first_offsets(node) == [0, 0]
    node.result(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(retention=Retention(acked=True))))
    node.result(DeleteConsumer(0, "t", "c"))
    node.command(command)
    assert first_offsets(node) == [0, 0]


def test_a_look_makes_no_cursors_where_a_consumer_never_was() -> None:
    node = acked_node()
    node.publish("a")
    node.publish("b", partition=1)
    node.pull(1, partition=0)
    seen(survey_of(node))
    assert list(node.machine.state.topics["t"].consumers["c"].cursors) == [0]


def test_a_look_may_take_any_number_of_turns() -> None:
    node = acked_node()
    for number in range(50):
        node.publish(str(number))
        node.pull(number + 1, consumer=f"c{number}")
    node.pull(50, consumer="c0")
    scan, turns = survey_of(node), 0
    while not scan.is_done:
        scan.look(5)
        turns += 1
    assert turns > 10
    assert scan.found.acked == [(0, 0, 2)]
    assert ApplyRetention([], (scan.found,)) == seen(survey_of(node))


class Randomly:
    """Random operations of five consumers, on a node, one that restarts at each step, and a plain oracle."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.node, self.restarting = acked_node(), acked_node()
        self.scan: RetentionScanner | None = None
        self.found: list[ApplyRetention] = []
        self.nonce = 0
        self.in_hand: list[tuple[str, int, int, bytes]] = []

    def needed(self) -> dict[LevelId, int]:
        """By place, the lowest offset that a consumer needs; the end of the partition where none does."""
        topic = self.node.machine.state.topics["t"]
        found = {}
        for partition in topic.partitions:
            for number in range(LEVELS):
                offsets = [partition.next_offset] if topic.consumers else [0]
                for consumer in topic.consumers.values():
                    cursors = consumer.cursors.get(partition.number, [])
                    cursor = cursors[number] if number < len(cursors) else Cursor()
                    offsets.append(cursor.next_offset)
                    offsets += [
                        h.offset for h in consumer.in_flight if (h.partition, h.row.level) == (partition.number, number)
                    ]
                found[partition.number, number] = min(offsets)
        return found

    def trimmed_to(self) -> dict[LevelId, int]:
        partitions = self.node.machine.state.topics["t"].partitions
        return {(p.number, n): level.trimmed_to for p in partitions for n, level in enumerate(p.levels)}

    def send(self, operation: AnyOperation) -> None:
        for result in self.node.command(operation).results:
            if isinstance(result, Pulled):
                self.node.read(result)  # Also what an attempt is given again is still there.
        self.restarting.reload()
        self.restarting.apply(self.node.entries[-1])

    def trim(self, command: ApplyRetention) -> None:
        before, needed = self.trimmed_to(), self.needed()
        self.send(command)
        for place, offset in self.trimmed_to().items():
            assert offset == before[place] or offset <= needed[place]

    def operation(self) -> AnyOperation:
        random, consumer = self.random, self.random.choice("abcde")
        start = random.choice([EARLIEST, Start(StartKind.LATEST), Start(StartKind.OFFSET, random.randrange(20))])
        kind = random.randrange(12)
        if kind < 3:
            texts = ["x"] * random.randrange(1, 5)
            return append(*texts, partition=random.randrange(PARTITIONS), level=random.randrange(LEVELS))
        if kind < 6:
            attempt = random.choice(["", "", "once", "twice"])
            return pull(random.randrange(1, 20), consumer=consumer, attempt=attempt)
        if kind < 8:
            self.nonce += 1
            nonce = self.nonce.to_bytes(16, "big")
            return LeasePull(0, "t", consumer, random.randrange(1, 9), 1 << 20, 0, 0, nonce, 0)
        if kind < 10:
            topic = self.node.machine.state.topics["t"]
            held = [] if consumer not in topic.consumers else list(topic.consumers[consumer].in_flight)
            how = random.choice([SettleKind.ACK, SettleKind.ACK, SettleKind.NACK, SettleKind.RELEASE])
            items = [SettleItem(how, h.partition, h.offset, h.row.nonce) for h in held if random.random() < 0.8]
            return Settle(0, "t", consumer, items)
        if kind == 10:
            return seek(start, consumer)
        rare: list[AnyOperation] = [
            DeleteConsumer(0, "t", consumer),
            SetConsumer(0, "t", consumer, ConsumerSettings(start)),
            Purge(0, "t"),
        ]
        return random.choice(rare)

    def step(self) -> None:
        self.node.now_ms += self.random.choice([0, 1, 400])
        what = self.random.randrange(10)
        if what < 6:
            self.send(self.operation())
        elif what < 8:
            self.scan = self.scan or survey_of(self.node)
            self.scan.look(self.random.randrange(1, 12))
            if self.scan.is_done:
                self.found.append(ApplyRetention([], (self.scan.found,)))
                self.scan = None
        elif self.found:
            self.trim(self.found.pop(self.random.randrange(len(self.found))))
        else:
            self.trim(trim_now(self.node.machine, ["t"], self.node.now_ms))


@pytest.mark.parametrize("seed", range(40))
def test_old_looks_trim_nothing_that_a_consumer_needs_by_now_and_restarted_nodes_agree(seed: int) -> None:
    run = Randomly(seed)
    for _ in range(150):
        run.step()
    count = 0
    while is_due(run.node.machine, "t", run.node.now_ms):
        run.trim(trim_now(run.node.machine, ["t"], run.node.now_ms))
        count += 1
        assert count < 1_000
    topic = run.node.machine.state.topics["t"]
    for (partition, number), offset in run.needed().items():
        level = topic.partitions[partition].levels[number]
        assert not topic.consumers or not level.retained_count or level.first_offset >= offset
    assert run.node.machine.digest == run.restarting.machine.digest
    assert run.node.everything() == run.restarting.everything()
