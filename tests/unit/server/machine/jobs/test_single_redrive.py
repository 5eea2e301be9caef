"""One dead letter can be redriven by its id: it moves once, and the count of dead letters stays exact."""

import pytest

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.consumers import Redrive, Redriven
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.edit import RedriveMessage
from falconq_cluster.server.machine.commands.topics import Purge, SetLimitedTopic, SetTopic
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import MOVED_BATCH_BYTES_MAX
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Quotas, Retention, TopicSettings
from falconq_cluster.server.machine.versions import SMALL_MOVES_VERSION
from tests.unit.server.machine.dead_topics import dead_lettered, lease, marks, node_with, put, settle, stored
from tests.unit.server.machine.edits import cancel, split_id
from tests.unit.server.machine.helpers import Node
from tests.unit.server.machine.scans import remove_settled_now


@pytest.fixture
def node() -> Node:
    """The messages 0 to 8 are dead letters, in three record batches."""
    return dead_lettered(9)


def redriving(node: Node, body: bytes) -> RedriveMessage:
    [letter] = [each for each in stored(node) if each.message == body]
    return RedriveMessage(0, "t", *split_id(letter.id), letter.partition, letter.offset)


def count(node: Node) -> int:
    node.reload()
    topic = node.views.topic("t")
    assert topic is not None
    assert topic.dead_letter_count == len(stored(node))
    return topic.dead_letter_count


@pytest.mark.parametrize("body", [b"1", b"4", b"7"])
def test_a_dead_letter_moves_once_and_a_full_redrive_moves_only_the_others(node: Node, body: bytes) -> None:
    operation = redriving(node, body)
    moved, again = node.command(operation, operation).results
    assert moved == Redriven("t", "t.dead", 1)
    assert isinstance(again, Refused)
    assert again.code == "message_not_found"
    [back] = stored(node, "t")[9:]
    assert (back.message, back.level, back.key) == (body, 1, "k")
    job_marks = {"falconq-dead-consumer": "c", "falconq-job-id": stored(node, "t")[int(body)].id}
    assert marks(back) == ({} if body == b"4" else {"h": "v"}) | job_marks
    assert count(node) == 8
    assert node.result(Redrive(0, "t", 0)) == Redriven("t", "t.dead", 8)
    assert sorted(each.message for each in stored(node, "t")[9:]) == [b"%d" % number for number in range(9)]
    assert count(node) == 0


def test_both_kinds_of_redrive_in_one_entry_move_each_dead_letter_once(node: Node) -> None:
    node.command(redriving(node, b"5"), Redrive(0, "t", 4), redriving(node, b"2"), redriving(node, b"3"))
    assert count(node) == 3
    everything = [*stored(node, "t")[9:], *stored(node)]
    assert sorted(each.message for each in everything) == [b"%d" % number for number in range(9)]


def test_the_count_stays_exact_through_cancels_retention_and_a_purge(node: Node) -> None:
    first, *_, last = stored(node)
    node.command(redriving(node, first.message))
    cancel(node, last.id, topic="t.dead")
    assert count(node) == 7
    node.command(
        SetTopic(
            0, "t.dead", 0, is_change=True, given=TopicSettings(retention=Retention(messages=5), overflow=DROP_OLDEST)
        )
    )
    for _ in range(3):
        node.command(remove_settled_now(node.machine, "t.dead", node.now_ms))
    assert count(node) == 5, "the placeholders go before any dead letter"
    node.command(Purge(0, "t.dead"))
    assert count(node) == 0


def test_a_refused_redrive_leaves_the_dead_letter_where_it_is(node: Node) -> None:
    node.command(SetLimitedTopic(0, "t", 0, is_change=True, given=TopicSettings(), quotas=Quotas(stored_bytes=1)))
    over_quota = node.result(redriving(node, b"0"))
    node.command(SetLimitedTopic(0, "t", 0, is_change=True, given=TopicSettings(), quotas=Quotas()))
    results = [over_quota, node.result(RedriveMessage(0, "t", 2, 0, 0, 0))]
    codes = [result.code for result in results if isinstance(result, Refused)]
    assert codes == ["quota_exceeded", "message_not_found"]
    assert (count(node), len(stored(node, "t"))) == (9, 9)


def test_a_dead_letter_that_a_consumer_has_received_can_be_redriven(node: Node) -> None:
    lease(node, 1, topic="t.dead")
    assert node.result(redriving(node, b"2")) == Redriven("t", "t.dead", 1)
    assert (count(node), len(stored(node, "t"))) == (8, 10)


def bytes_written_by_a_redrive(version: int) -> int:
    """Rejects 50 messages of 20 kB together, and redrives one of them."""
    node, bodies = node_with(version=version), [b"%02d" % number * 10_000 for number in range(50)]
    for body in bodies:
        put(node, body)
    settle(node, SettleKind.REJECT, *(offset for _, offset in lease(node, len(bodies))))
    assert [each.message for each in stored(node)] == bodies
    applied = node.command(redriving(node, bodies[25]))
    assert applied.results == [Redriven("t", "t.dead", 1)]
    return sum(len(value) for _, value in applied.changes if value)


def test_redriving_a_dead_letter_rewrites_few_of_those_that_died_with_it() -> None:
    assert bytes_written_by_a_redrive(SMALL_MOVES_VERSION) < MOVED_BATCH_BYTES_MAX


def test_messages_that_die_together_share_one_record_batch_in_earlier_versions() -> None:
    assert bytes_written_by_a_redrive(SMALL_MOVES_VERSION - 1) > 50 * 20_000
