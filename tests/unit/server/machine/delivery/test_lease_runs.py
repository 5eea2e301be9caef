"""Lease runs are another way to hold the same leases: a machine without them gives the same answers."""

from random import Random

import pytest

from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, decode_command, encode_command
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer, Expire
from falconq_cluster.server.machine.commands.deliver import (
    AckRanges,
    Leased,
    LeasePull,
    LeaseRange,
    LeaseSettled,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.commands.topics import ApplyRetention, EraseDeleted, Purge
from falconq_cluster.server.machine.format import consumer_rows, keys, row_codec
from falconq_cluster.server.machine.stored_settings import Retention, Retry, TopicConfig
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.unit.server.machine.helpers import Node, append
from tests.unit.server.machine.leasing import lease_pull, places

NONCE = bytes(16)


def node_of(version: int, config: TopicConfig) -> Node:
    node = Node(version=version)
    node.add_topic("t", config)
    return node


def lease_keys(node: Node) -> list[bytes]:
    return [key[:1] for key, _ in node.everything() if key[:1] in (keys.LEASE, keys.LEASE_RUN)]


def held(node: Node) -> dict[tuple[int, int], consumer_rows.InFlightRow]:
    consumer = node.machine.state.topics["t"].consumers.get("c")
    return {} if consumer is None else {(each.partition, each.offset): each.row for each in consumer.in_flight}


@pytest.mark.parametrize(
    ("version", "stored"), [(3, [keys.LEASE] * 100), (4, [keys.LEASE_RUN]), (LATEST_VERSION, [keys.LEASE_RUN])]
)
def test_a_hundred_leases_are_one_key_once_all_members_can_read_it(version: int, stored: list[bytes]):
    node = node_of(version, TopicConfig())
    node.command(append(*map(str, range(100))), lease_pull(100))
    assert lease_keys(node) == stored
    node.command(RaiseVersion(4))
    assert node.result(AckRanges(0, "t", "c", [LeaseRange(0, 0, 100, NONCE)])) == LeaseSettled(100, [])
    assert lease_keys(node) == []


def test_messages_of_an_expired_run_return_together_once_and_then_each_at_its_own_time():
    node = node_of(LATEST_VERSION, TopicConfig())
    node.command(append(*map(str, range(20))), lease_pull(20))
    (backoff_ms,) = {row.backoff_ms for row in held(node).values()}
    node.now_ms += 1000 + backoff_ms - 1
    assert places(node.result(lease_pull(20))) == []
    node.now_ms += 1
    assert places(node.result(lease_pull(20))) == [(0, offset) for offset in range(20)]
    assert len({row.backoff_ms for row in held(node).values()}) == 20


def test_runs_of_a_deleted_consumer_are_erased():
    node = node_of(LATEST_VERSION, TopicConfig())
    node.command(append("1", "2"), lease_pull(), DeleteConsumer(0, "t", "c"))
    node.reload()
    assert node.machine.state.held_count.value == 0
    node.command(EraseDeleted())
    assert lease_keys(node) == []


def any_operation(random: Random, granted: list[LeaseRange]) -> AnyOperation:
    def near() -> LeaseRange:
        known = random.choice(granted[-6:])
        offset, nonce = max(known.offset + random.randint(-1, 4), 0), random.choice([known.nonce] * 5 + [NONCE])
        return random.choice((known, LeaseRange(known.partition, offset, random.randint(1, 8), nonce)))

    one = near()
    item = SettleItem(random.choice(list(SettleKind)), one.partition, one.offset, one.nonce, ms=300)
    weighted: list[tuple[AnyOperation, int]] = [
        (append(*["1"] * random.randint(1, 14), level=random.randrange(2), partition=random.randrange(2)), 30),
        (lease_pull(random.randint(1, 15), nonce=random.randbytes(16), auto_commit=random.random() < 0.1), 30),
        (AckRanges(0, "t", "c", [near() for _ in range(random.randint(1, 3))]), 25),
        (Settle(0, "t", "c", [item]), 20),
        (Expire([("t", "c")], []), 5),
        (ApplyRetention(["t"]), 5),
        (Purge(0, "t"), 1),
        (DeleteConsumer(0, "t", "c"), 1),
    ]
    return random.choices([each for each, _ in weighted], [weight for _, weight in weighted])[0]


@pytest.mark.parametrize("seed", range(12))
def test_any_history_has_the_same_results_without_runs_and_the_same_bytes_after_restarts(seed: int):
    random = Random(seed)
    config = TopicConfig(2, retry=Retry(200, 200), deliveries_max=2 + seed % 3, retention=Retention(messages=60))
    single, runs, restarted = node_of(3, config), node_of(4, config), node_of(4, config)
    granted, seen = [LeaseRange(0, 0, 1, NONCE)], set()
    for _ in range(200):
        operations = [any_operation(random, granted) for _ in range(random.randint(1, 3))]
        single.now_ms = runs.now_ms = restarted.now_ms = single.now_ms + random.choice((0, 0, 100, 200, 500))
        applied = runs.command(*operations)
        expected = single.command(*(each.one_by_one() if isinstance(each, AckRanges) else each for each in operations))
        assert applied.results == expected.results
        assert restarted.command(*operations).changes == applied.changes
        restarted.reload()
        assert held(runs) == held(single) == held(restarted)
        if len(operations) == 1 and isinstance(only := operations[0], AckRanges | Settle | LeasePull):
            assert len(applied.changes) - 1 <= sum(only.keys_written(2)[:2])
        for result in applied.results:
            if isinstance(result, Leased):
                ranges = (each.messages for each in result.ranges)
                granted += [LeaseRange(each.partition, each.offset, each.count, result.nonce) for each in ranges]
        seen |= {key[:1] for key, _ in applied.changes}
    assert seen >= {keys.LEASE, keys.LEASE_RUN}


def test_key_row_and_operation_have_their_golden_bytes():
    assert keys.lease_run_key(258, 772, 3, 7).hex() == "3200000000000001020000000000000304000000030000000000000007"
    row = consumer_rows.LeaseRunRow(consumer_rows.InFlightRow(1, 4, 30, 1, 0, 1, b"n", 1000, 5), b"\x19")
    assert row_codec.encode_row(row).hex() == "0192dc001001041e010001c4016ecd03e805c2a000c400c200c0c40119"
    command = Command("", 0, 0, [AckRanges(1000, "t", "c", [LeaseRange(1, 2, 3, b"n")])])
    golden = "01" + "00" * 18 + "919521cd03e8a174a1639194010203c4016e"
    assert (encode_command(command).hex(), decode_command(bytes.fromhex(golden))) == (golden, command)
