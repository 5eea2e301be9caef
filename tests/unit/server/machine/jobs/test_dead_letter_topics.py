"""Dead-letter topics: nobody takes their names, they keep their messages for two weeks, and their topics show them."""

import pytest

from falconq_cluster.server.machine.commands.append import Appended
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.topics import DeleteTopic, SetTopic, TopicSet
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import Retention, TopicSettings
from tests.unit.server.machine.dead_topics import LEVELS, dead_lettered, lease, node_with, put, settle, stored
from tests.unit.server.machine.helpers import Node, append
from tests.unit.server.machine.scans import trim_now

TWO_WEEKS_MS = 1_209_600_000


def set_topic(node: Node, name: str, *, is_change: bool = False, **given: object) -> Result:
    return node.result(SetTopic(0, name, 0, is_change=is_change, given=TopicSettings(**given)))  # type: ignore[arg-type]


def refused(result: Result) -> str:
    assert isinstance(result, Refused)
    assert result.code == "bad_request"
    return result.detail


def test_nobody_takes_the_name_of_dead_letters_beforehand() -> None:
    node = node_with("orders")
    assert "is created with the first dead letter" in refused(node.result(append("x", topic="orders.dead")))
    assert "reserved" in refused(node.result(append("x", topic="other.dead")))
    assert "reserved" in refused(set_topic(node, "other.dead"))
    set_topic(node, "orders", dead_letter_topic="lost", levels=LEVELS)
    for name in ("orders.dead", "lost.dead"):
        assert "reserved" in refused(set_topic(node, name)), "no dead letters go there"


def test_a_dead_letter_topic_may_be_made_with_settings_of_its_own_before_the_first_death() -> None:
    node = node_with()
    made = set_topic(node, "t.dead", partitions=2, retention=Retention(ms=60_000))
    assert isinstance(made, TopicSet)
    assert (made.is_new, made.is_dead_letters, made.config.levels) == (True, True, LEVELS)
    put(node, b"1", level=2)
    lease(node)
    settle(node, SettleKind.REJECT, 0)
    node.reload()
    assert [message.level for message in stored(node)] == [2]
    again = set_topic(node, "t.dead", partitions=2)
    assert isinstance(again, TopicSet)
    assert (again.config.levels, again.config.retention) == (LEVELS, Retention(ms=60_000))
    assert isinstance(node.result(append("mine", topic="t.dead")), Appended)


def test_dead_letters_outlast_the_age_limit_of_their_topic() -> None:
    node = dead_lettered(3)
    node.now_ms += 26 * TWO_WEEKS_MS
    node.command(trim_now(node.machine, ["t", "t.dead"], node.now_ms))
    assert len(stored(node)) == 3


def test_a_topic_shows_how_many_dead_letters_it_has_and_a_dead_letter_topic_that_it_is_one() -> None:
    node = dead_lettered(3)
    view, dead = node.views.topic("t"), node.views.topic("t.dead")
    assert view is not None
    assert dead is not None
    assert (view.is_dead_letters, view.dead_letter_count) == (False, 3)
    assert (dead.is_dead_letters, dead.dead_letter_count) == (True, 0)
    changed = set_topic(node, "t", is_change=True, lease_ms=500)
    assert isinstance(changed, TopicSet)
    assert (changed.is_dead_letters, changed.dead_letter_count) == (False, 3)


def test_a_topic_named_for_dead_letters_is_one_from_then_on() -> None:
    node = node_with(dead_letter_topic="lost")
    node.reload()
    assert node.machine.state.topics["lost"].is_dead_letters
    assert node.machine.state.topics["lost"].config.retention.ms == TWO_WEEKS_MS
    set_topic(node, "graveyard", partitions=3)
    assert isinstance(set_topic(node, "t", is_change=True, dead_letter_topic="graveyard"), TopicSet)
    assert node.machine.state.topics["graveyard"].is_dead_letters
    assert isinstance(set_topic(node, "u", dead_letter_topic="graveyard"), TopicSet), "several may share one"


@pytest.mark.parametrize("is_change", [True, False])
def test_a_topic_with_messages_of_its_own_does_not_become_a_dead_letter_topic(*, is_change: bool) -> None:
    node = node_with()
    node.publish("1", topic="busy")
    text = refused(set_topic(node, "t", is_change=is_change, dead_letter_topic="busy", levels=LEVELS))
    assert text.startswith("'deadLetterTopic' is 'busy', a topic that has held ordinary messages")
    assert not node.machine.state.topics["busy"].is_dead_letters
    assert node.machine.state.topics["t"].config.dead_letter_topic == ""


def test_naming_a_new_dead_letter_topic_needs_room_for_a_topic() -> None:
    node = node_with(limits=MachineLimits(topics_max=1))
    result = set_topic(node, "t", is_change=True, dead_letter_topic="lost")
    assert isinstance(result, Refused)
    assert result.code == "overloaded"
    assert node.views.topic("lost") is None


def test_a_deleted_dead_letter_topic_is_made_anew_by_the_next_death() -> None:
    node = dead_lettered(1)
    node.result(DeleteTopic(0, "t.dead", 0))
    assert isinstance(node.result(append("x", topic="t.dead")), Refused)
    put(node, b"again")
    lease(node)
    settle(node, SettleKind.REJECT, 1)
    assert [message.message for message in stored(node)] == [b"again"]
