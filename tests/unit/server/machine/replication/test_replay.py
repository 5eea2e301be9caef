from random import Random

import pytest

from falconq_cluster.server.machine.commands.append import AppendMany, DedupeId, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion, SetDisk, Tick
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    Ordering,
    PauseConsumer,
    Redrive,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    LeasePull,
    OpenStream,
    Settle,
    SettleItem,
    SettleKind,
    StreamKind,
)
from falconq_cluster.server.machine.commands.topics import DeleteTopic, EraseDeleted, Purge, SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import NO_OP, Machine
from falconq_cluster.server.machine.operations.dedupe import DIGEST_BYTES
from falconq_cluster.server.machine.stored_settings import OVERFLOWS, Retention, TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.unit.server.machine.edits import cancelling, changing
from tests.unit.server.machine.helpers import Node, append, pull
from tests.unit.server.machine.scans import trim_now

LIMITS = MachineLimits(release_keys_max=8, trim_keys_max=10, trim_batches_max=5, move_count_max=3)


def history(seed: int, length: int) -> Node:
    """A node that applied a random history of everything there is."""
    random = Random(seed)
    node = Node(LIMITS, version=None)
    node.apply(NO_OP)
    node.command(Form("cid", {"n1": "d1", "n2": "d2"}), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))
    epoch = node.open_origin("n1")
    for sequence in range(1, length):
        node.now_ms += random.choice([0, 1, 20_000])
        operations: list[AnyOperation] = []
        for _ in range(random.randrange(1, 5)):
            topic, consumer = random.choice("tuv"), random.choice("xy")
            messages = [str(sequence)] * random.randrange(1, 4)
            attempt = random.choice(["", "a", "b"])
            operations += random.choice(
                [
                    [append(*messages, topic=topic, level=random.randrange(3))],
                    [pull(random.randrange(1, 9), topic=topic, consumer=consumer, attempt=attempt)],
                    [Tick(), SetDisk("n1", random.choice("ab"))],
                    [_set_topic(random, topic)],
                    [_many(random, topic, str(sequence))],
                    [_managed(random, topic, consumer)],
                    [_leased(random, topic, consumer)],
                    [trim_now(node.machine, [topic], node.now_ms)],
                    [Purge(0, topic)] if random.random() < 0.3 else [trim_now(node.machine, "tuv", node.now_ms)],
                    [_amended(random, node, topic) for _ in range(random.randrange(1, 4))],
                    [DeleteTopic(0, topic, 0), EraseDeleted()] if random.random() < 0.3 else [EraseDeleted()],
                ]
            )
        node.command(*operations, origin="n1", epoch=epoch, sequence=sequence)
        if random.random() < 0.3:
            node.command(ReleaseDelayed())
    return node


def _many(random: Random, topic: str, message: str) -> AppendMany:
    records = pack_record(message.encode())
    delays, lives = random.choice([0, 0, 5, 30_000]), random.choice([0, 0, 1, 50_000])
    parts = [
        Part(random.randrange(2), random.randrange(3), 1, records, delays, lives) for _ in range(random.randrange(1, 4))
    ]
    expected = random.choice([(), (), ((0, random.randrange(-1, 9)),)])
    dedupe_id = random.choice([None, DedupeId(random.choice("kl"), digest=bytes(DIGEST_BYTES))])
    return AppendMany(0, topic, parts, True, expected, dedupe_id)


def _managed(random: Random, topic: str, consumer: str) -> AnyOperation:
    start = random.choice([Start(), Start(StartKind.LATEST), Start(StartKind.OFFSET, random.randrange(30))])
    ordering = random.choice([Ordering.NONE, Ordering.KEY, Ordering.PARTITION])
    config = ConsumerSettings(start, expire_after_ms=600_000, ordering=ordering)
    operations: list[AnyOperation] = [
        SetConsumer(0, topic, consumer, config),
        Seek(0, topic, consumer, start),
        PauseConsumer(0, topic, consumer, random.random() < 0.3),
        DeleteConsumer(0, topic, consumer),
    ]
    return random.choice(operations)


def _leased(random: Random, topic: str, consumer: str) -> AnyOperation:
    if random.random() < 0.2:
        return OpenStream(
            0, topic, consumer, bytes(16), random.choice([StreamKind.ALONE, StreamKind.SHARED]), random.randrange(9)
        )
    if random.random() < 0.5:
        kind = random.choice(list(StreamKind))
        return LeasePull(0, topic, consumer, random.randrange(1, 9), 4096, 20_000, 0, bytes(16), 0, stream=kind)
    if random.random() < 0.3:
        due = Expire([(topic, consumer)], [f"{topic}.dead"])
        return Redrive(0, topic, random.randrange(3)) if random.random() < 0.3 else due
    if random.random() < 0.2:
        results = AppendMany(
            0, topic, [Part(0, 0, 1, pack_record(b"r"))], True, (), DedupeId("f", digest=bytes(DIGEST_BYTES))
        )
        return AckAndAppend(0, topic, consumer, [(0, random.randrange(30), bytes(16))], results)
    kinds = [random.choice(list(SettleKind)) for _ in range(5)]
    return Settle(0, topic, consumer, [SettleItem(kind, 0, random.randrange(30), bytes(16), 100) for kind in kinds])


def _amended(random: Random, node: Node, topic: str) -> AnyOperation:
    index = node.machine.applied_index - random.randrange(-1, 12)
    kept = node.views.peek(topic, partition=None, offset=0, count=50)
    message_id = random.choice([message.id for message in kept] or [f"{index}.{random.randrange(4)}"])
    if random.random() < 0.4:
        return cancelling(node, message_id, topic=topic)
    level, delay_ms = random.randrange(-1, 2), random.choice([-1, 0, 9_000])
    return changing(node, message_id, topic=topic, level=level, delay_ms=delay_ms)


def _set_topic(random: Random, topic: str) -> SetTopic:
    levels = ("low", "high", "urgent", "now")[: random.randrange(1, 5)]
    retention = Retention(random.choice([0, 30_000]), 0, random.choice([0, 5, 20]), random.choice([False, False, True]))
    given = TopicSettings(
        random.randrange(1, 4),
        levels,
        deliveries_max=random.randrange(3),
        retention=retention,
        overflow=random.choice(list(OVERFLOWS)),
    )
    return SetTopic(0, topic, 0, random.random() < 0.5, given)


@pytest.mark.parametrize("seed", range(5))
def test_same_history_gives_the_same_bytes(seed: int):
    one, other = history(seed, 120), Node(LIMITS, version=None)
    for entry in one.entries:
        other.apply(entry)
    assert other.machine.digest == one.machine.digest
    assert other.everything() == one.everything()


@pytest.mark.parametrize("seed", range(5))
def test_restart_after_any_entry_changes_nothing_that_follows(seed: int):
    one, other = history(seed, 120), Node(LIMITS, version=None)
    for entry in one.entries:
        other.apply(entry)
        other.reload()
    assert other.machine.digest == one.machine.digest
    assert other.everything() == one.everything()


def test_restart_from_a_copy_of_the_store_continues_the_history():
    node = history(9, 60)
    cut = 30
    other = Node(LIMITS, version=None)
    for entry in node.entries[:cut]:
        other.apply(entry)
    copy = Node(LIMITS, version=None)
    copy.store.write(other.everything())
    copy.machine = Machine.load(copy.store, LIMITS)
    assert copy.machine.applied_index == cut
    for entry in node.entries[cut:]:
        copy.apply(entry)
    assert copy.machine.digest == node.machine.digest
    assert copy.everything() == node.everything()


def test_loaded_machine_knows_what_the_running_one_knows():
    node = history(3, 60)
    loaded = Machine.load(node.store)
    running = node.machine
    assert (loaded.applied_index, loaded.applied_term) == (running.applied_index, running.applied_term)
    assert (loaded.log_time_ms, loaded.digest) == (running.log_time_ms, running.digest)
    assert (loaded.cluster_id, loaded.members) == (running.cluster_id, running.members)
    assert loaded.origin("n1") == running.origin("n1")
    assert loaded.record_index == running.record_index
