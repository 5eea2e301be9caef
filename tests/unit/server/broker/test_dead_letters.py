"""The list of a topic's dead letters: all of them, once, in pages of any size."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.dead_letters import DeadLetter, DeadLettersRequest, RedriveRequest
from falconq_cluster.server.broker.dead_letters import dead_letter_step, redrive_operation
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.consumers import NOTHING, Redrive
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.unit.server.machine.dead_topics import dead_lettered, lease, node_with, put, settle
from tests.unit.server.machine.helpers import Node


def pages(node: Node, limit: int, topic: str = "t") -> list[list[DeadLetter]]:
    found, after = [], (0, -1)
    while True:
        request = DeadLettersRequest(topic=topic, after=after, limit=limit)
        page = dead_letter_step(node.views, request, bytes_max=1 << 20, index=7)
        found.append(list(page.letters))
        if page.following is None:
            return found
        after = page.following


def test_a_dead_letter_says_why_it_died_and_has_its_own_headers_alone() -> None:
    node = node_with()
    put(node, b'"a"', level=2, key="k", headers=b'{"h":"v"}')
    lease(node)
    settle(node, SettleKind.REJECT, 0, reason="no such address")
    assert pages(node, 10) == [
        [
            DeadLetter(
                id="5.0",
                message=b'"a"',
                priority="high",
                partition_key="k",
                headers=b'{"h":"v"}',
                died_ms=node.now_ms,
                reason="no such address",
                consumer="c",
                delivery_count=1,
                topic="t",
                partition=0,
                offset=0,
                original_id="3.0",
                job_id="3.0",
            )
        ]
    ]


@pytest.mark.parametrize("limit", [1, 2, 3, 100])
def test_pages_have_each_dead_letter_once_over_partitions_and_levels(limit: int) -> None:
    node = node_with()
    node.result(SetTopic(0, "t.dead", 0, is_change=False, given=TopicSettings(partitions=3)))
    for n in range(12):
        record = pack_record(str(n).encode())
        node.result(Append(0, "t.dead", n % 3, n % 2, 1, record, may_create=False))
    found = pages(node, limit)
    assert [letter.message for page in found for letter in page] == [str(n).encode() for n in range(12)]
    assert [len(page) for page in found[:-1]] == [limit] * (len(found) - 1)


def test_what_was_published_there_has_no_reason_and_forged_marks_do_no_harm() -> None:
    node = dead_lettered(0)
    node.result(SetTopic(0, "t.dead", 0, is_change=False, given=TopicSettings()))
    for headers in (None, b'{"falconq-dead-offset": "-1", "falconq-dead-deliveries": "many"}'):
        node.result(Append(0, "t.dead", 0, 0, 1, pack_record(b"1", None, headers), may_create=False))
    for letter in pages(node, 10)[0]:
        assert (letter.reason, letter.offset, letter.delivery_count, letter.headers) == (None, None, None, None)


def test_a_topic_without_dead_letters_has_an_empty_list_and_a_missing_one_is_refused() -> None:
    assert pages(node_with(), 10) == [[]]
    with pytest.raises(FalconQError) as refused:
        pages(node_with(), 10, "missing")
    assert refused.value.code.code == "topic_not_found"


def test_a_redrive_of_all_of_some_and_of_none_are_told_apart() -> None:
    asked = [
        redrive_operation(RedriveRequest(topic="t", count_max=count, rate=5, deadline_ms=1)) for count in (None, 7, 0)
    ]
    assert asked == [Redrive(0, "t", 0, 5), Redrive(0, "t", 7, 5), Redrive(0, "t", NOTHING, 5)]
