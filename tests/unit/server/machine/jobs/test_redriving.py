"""Redrives, and what else is due: what goes back, once; nothing is lost between a topic and its dead letters."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, encode_command, encode_entry
from falconq_cluster.server.machine.commands.consumers import (
    NOTHING,
    ConsumerSettings,
    Expire,
    Redrive,
    Redriven,
    SetConsumer,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, LeaseSettled, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import DeleteTopic
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.unit.server.machine.dead_topics import (
    LEVELS,
    NONCE,
    dead_lettered,
    in_hand,
    lease,
    marks,
    node_with,
    put,
    settle,
    stored,
)
from tests.unit.server.machine.edits import cancel
from tests.unit.server.machine.helpers import append
from tests.unit.server.machine.scans import is_due, remove_settled_now, trim_now


def test_a_redrive_gives_all_back_with_level_key_and_headers_and_once() -> None:
    node = dead_lettered(6)
    ids = {message.message: message.id for message in stored(node, "t")}
    before = len(ids)
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "t.dead", 6)
    node.reload()
    back = stored(node, "t")[before:]
    assert sorted((m.message, m.level, m.key) for m in back) == [(str(n).encode(), n % 3, "k") for n in range(6)]
    for message in back:
        own = {"h": "v"} if int(message.message) % 2 else {}
        assert marks(message) == own | {"falconq-dead-consumer": "c", "falconq-job-id": ids[message.message]}
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "t.dead", 0)
    assert len(stored(node, "t")) == before + 6
    # What dies again is buried again, with the marks of its last death alone.
    lease(node)
    settle(node, SettleKind.REJECT, 6, reason="again")
    assert marks(stored(node)[-1])["falconq-dead-offset"] == "6"
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "t.dead", 1)


def test_a_redrive_goes_on_in_bounded_parts_over_restarts() -> None:
    node = dead_lettered(20, MachineLimits(move_count_max=4))
    before = len(stored(node, "t"))
    assert node.result(Redrive(0, "t", 18)) == Redriven("t", "t.dead", 18)
    counts = [len(stored(node, "t")) - before]
    while node.machine.state.topics["t.dead"].redrive_left:
        node.reload()
        applied = node.command(Expire([], ["t.dead"]))
        counts.append(len(stored(node, "t")) - before)
        left = [event for event in applied.events if isinstance(event, LeftUndone)]
        assert left == ([LeftUndone((), ("t.dead",))] if counts[-1] < 18 else [])
        assert len(applied.changes) < 20
    assert counts == [4, 8, 12, 16, 18]
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "t.dead", 2)


def test_a_redrive_of_shared_dead_letters_gives_each_topic_its_own() -> None:
    node = node_with(dead_letter_topic="lost")
    node.add_topic("u", TopicConfig(2, LEVELS, dead_letter_topic="lost"))
    put(node, b"1")
    node.publish("2", topic="u", partition=1, level=2)
    for topic, partition in (("t", 0), ("u", 1)):
        lease(node, topic=topic)
        node.result(Settle(0, topic, "c", [SettleItem(SettleKind.REJECT, partition, 0, NONCE)]))
    node.publish("no mark", topic="lost")
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "lost", 3)
    assert stored(node, "lost") == []
    assert [(m.message, m.partition, m.level) for m in stored(node, "u")] == [(b"2", 1, 2), (b"2", 1, 2)]
    assert sorted(m.message for m in stored(node, "t")) == [b"1", b"1", b"no mark"]


def test_a_redrive_without_dead_letters_moves_nothing() -> None:
    node = node_with()
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "t.dead", 0)
    refusals = [
        (Redrive(1, "t", 0), "expired"),
        (Redrive(0, "missing", 0), "topic_not_found"),
        (Redrive(0, "t", 0, rate=10_001), "bad_request"),
    ]
    for operation, code in refusals:
        refused = node.result(operation)
        assert isinstance(refused, Refused)
        assert refused.code == code
    node = dead_lettered(3, MachineLimits(move_count_max=1))
    node.result(Redrive(0, "t", 0))
    node.result(DeleteTopic(0, "t", 0))
    node.command(Expire([("t", "c"), ("t.dead", "c")], ["t.dead", "missing"]))
    assert node.machine.state.topics["t.dead"].redrive_left == 0
    assert len(stored(node)) == 2


def test_a_redrive_moves_what_goes_back_leaves_the_dead_letters_and_the_store() -> None:
    node = dead_lettered(6)
    assert node.result(Redrive(0, "t", 4)) == Redriven("t", "t.dead", 4)
    assert [message.message for message in stored(node)] == [b"0", b"3"]
    node.reload()
    assert sorted(message.message for message in stored(node)) == [b"0", b"3"]
    node.now_ms += 1
    while is_due(node.machine, "t.dead", node.now_ms):
        node.command(trim_now(node.machine, ["t.dead"], node.now_ms))
    level = keys.level_prefix(node.machine.state.topics["t.dead"].number, 0, 2)
    assert not list(node.store.scan_keys(level, keys.prefix_end(level)))


def test_a_cancelled_dead_letter_does_not_go_back() -> None:
    node = dead_lettered(3)
    for name in [message.id for message in stored(node) if message.message != b"1"]:
        assert cancel(node, name, topic="t.dead") == "done"
    node.result(Redrive(0, "t", 0))
    assert [message.message for message in stored(node, "t")] == [b"0", b"1", b"2", b"1"]
    dead_topic = node.machine.state.topics["t.dead"]
    assert (stored(node), dead_topic.retained_count - dead_topic.tombstone_count) == ([], 0)
    node.command(remove_settled_now(node.machine, "t.dead", node.now_ms))
    assert dead_topic.retained_count == 0


def test_what_dies_again_during_a_redrive_stays_until_the_next() -> None:
    node = dead_lettered(6, MachineLimits(move_count_max=2))
    node.result(Redrive(0, "t", 0))
    node.now_ms += 1
    assert len(lease(node)) == 2
    settle(node, SettleKind.REJECT, 6, 7)
    for _ in range(5):
        node.command(Expire([], ["t.dead"]))
    assert sorted(message.message for message in stored(node)) == [b"2", b"5"]
    assert len(stored(node, "t")) == 12


@pytest.mark.parametrize("rate", [1, 7, 300, 4000])
def test_a_redrive_with_a_rate_moves_no_more_a_second_over_restarts_and_pauses(rate: int) -> None:
    node = dead_lettered(400, MachineLimits(move_count_max=1000))
    node.result(Redrive(0, "t", 0, rate=rate))
    since_ms, moves = node.now_ms, [(node.now_ms, 400 - len(stored(node)))]
    for pause_ms in [20] * 30 + [5000, 20, 1000] + [20] * 20:
        node.now_ms += pause_ms
        node.reload()
        before = node.machine.state.topics["t.dead"].retained_count
        node.command(Expire([], ["t.dead"]))
        moves.append((node.now_ms, before - node.machine.state.topics["t.dead"].retained_count))
    for first, (from_ms, _) in enumerate(moves):
        for last in range(first, len(moves)):
            most = rate * (moves[last][0] - from_ms) / 1000 + rate / 10 + 1
            assert sum(count for _, count in moves[first : last + 1]) <= most
    steady = sum(count for at_ms, count in moves if at_ms - since_ms <= 600)
    assert steady >= min(400, rate * 600 // 1000)


def test_a_redrive_is_ended_or_replaced_by_the_next() -> None:
    node = dead_lettered(30)
    node.result(Redrive(0, "t", 0, rate=1))
    assert node.result(Redrive(0, "t", NOTHING)) == Redriven("t", "t.dead", 0)
    node.now_ms += 10_000
    node.command(Expire([], ["t.dead"]))
    assert len(stored(node)) == 29
    assert node.result(Redrive(0, "t", 0, rate=1)) == Redriven("t", "t.dead", 29)
    assert node.result(Redrive(0, "t", 20)) == Redriven("t", "t.dead", 20)
    assert len(stored(node)) == 8


def test_a_consumer_that_nobody_uses_is_deleted() -> None:
    node = dead_lettered(3)
    node.result(SetConsumer(0, "t", "c", ConsumerSettings(expire_after_ms=600_000)))
    node.now_ms += 599_999
    node.command(Expire([("t", "c")], []))
    assert node.views.consumer_exists("t", "c")
    node.now_ms += 1
    node.command(Expire([("t", "c")], []))
    assert not node.views.consumer_exists("t", "c")


def test_a_consumer_with_a_lease_is_not_deleted() -> None:
    node = node_with(lease_ms=700_000)
    put(node, b"1")
    node.result(SetConsumer(0, "t", "c", ConsumerSettings(expire_after_ms=600_000)))
    node.result(LeasePull(0, "t", "c", 1, 1 << 20, 0, 0, NONCE, 0))
    node.now_ms += 699_999
    node.command(Expire([("t", "c")], []))
    assert node.views.consumer_exists("t", "c")
    node.now_ms += 1
    node.command(Expire([("t", "c")], []))
    assert not node.views.consumer_exists("t", "c")


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("publish"), st.integers(0, 2)),
        st.tuples(st.just("pull"), st.integers(1, 6)),
        st.tuples(st.sampled_from(["reject", "nack", "ack"]), st.integers(0, 5)),
        st.tuples(st.sampled_from(["reap", "redrive", "wait", "reload"]), st.integers(0, 3)),
    ),
    max_size=60,
)


@given(STEPS)
def test_no_message_is_lost_or_doubled_between_a_topic_and_its_dead_letters(steps: list[tuple[str, int]]) -> None:
    node, other = (
        node_with(limits=MachineLimits(move_count_max=2, lease_count_max=6), deliveries_max=2) for _ in range(2)
    )
    published = acked = 0
    for step, n in steps:
        in_flight = (
            node.machine.state.topics["t"].consumers["c"].in_flight if node.views.consumer_exists("t", "c") else ()
        )
        offsets = sorted(held.offset for held in in_flight)[: n + 1]
        operation: AnyOperation = Expire([("t", "c")], ["t.dead"])
        match step:
            case "publish":
                operation = append(str(published), level=n)
                published += 1
            case "pull":
                operation = LeasePull(0, "t", "c", n, 1 << 20, 1000, 0, NONCE, 0)
            case "reject" | "nack" | "ack":
                kind = {"reject": SettleKind.REJECT, "nack": SettleKind.NACK, "ack": SettleKind.ACK}[step]
                operation = Settle(0, "t", "c", [SettleItem(kind, 0, offset, NONCE) for offset in offsets])
            case "redrive":
                operation = Redrive(0, "t", n)
            case "wait":
                node.now_ms += 1000
            case _:
                other.reload()
        command = encode_entry(encode_command(Command("", 0, 0, [operation])), node.now_ms, node.elapsed_ms)
        applied = node.apply(command)
        assert other.apply(command).results == applied.results
        assert other.everything() == node.everything()
        if step == "ack" and isinstance(applied.results[0], LeaseSettled):
            acked += applied.results[0].ok_count
        # Each message is once in what waits for the consumer, in its hand, or waits for a redrive; or it was acked.
        waiting = sum(node.views.pending("t", "c"))
        dead = len(stored(node))
        assert waiting + in_hand(node) + dead + acked == published
