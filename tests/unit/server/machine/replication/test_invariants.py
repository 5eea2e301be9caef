"""Each invariant of the state can fail, and says what is wrong."""

from collections.abc import Callable

import pytest

from falconq_cluster.server.machine.commands.deliver import LeasePull
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.state.leases_in_flight import Phase
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.transaction import assert_touched
from tests.unit.server.machine.helpers import Node


def busy() -> tuple[State, TopicState, ConsumerState]:
    """Five messages, two of them leased."""
    node = Node()
    node.publish("a", "b", "c", "d", "e")
    node.command(LeasePull(0, "t", "c", 2, 1 << 20, 30_000, 0, b"n" * 16, 0))
    state = node.machine.state
    assert broken(state) == []
    return state, state.topics["t"], state.topics["t"].consumers["c"]


def shift(target: object, name: str, by: int = 1) -> None:
    setattr(target, name, getattr(target, name) + by)


def unlease(consumer: ConsumerState) -> None:
    """A message in the place of a leased one, without a token."""
    held = next(iter(consumer.in_flight))
    held.row = type(held.row)(**{name: getattr(held.row, name) for name in held.row.__struct_fields__} | {"nonce": b""})


Damage = Callable[[State, TopicState, ConsumerState], None]
DAMAGES: dict[str, Damage] = {
    "messages are counted in flight, and the topics": lambda s, t, c: shift(s.held_count, "value"),
    "messages are counted in flight, and its consumers": lambda s, t, c: t.held_count.add(1),
    "messages are counted as delayed": lambda s, t, c: shift(t, "delayed_count"),
    "it has -1 delayed messages": lambda s, t, c: shift(t, "delayed_count", -1),
    "its levels have": lambda s, t, c: shift(t, "retained_count"),
    "messages have offsets up to": lambda s, t, c: shift(t.partitions[0], "next_offset"),
    "messages are trimmed": lambda s, t, c: shift(t.partitions[0].levels[0], "trimmed_count", 6),
    "it is erased to": lambda s, t, c: shift(t.partitions[0].levels[0], "erased_to"),
    "batches in memory overlap": lambda s, t, c: (
        t.partitions[0].levels[0].tail.append(t.partitions[0].levels[0].tail[0])
    ),
    "messages are delivered": lambda s, t, c: shift(c.cursors[0][0], "delivered_count", 9),
    "the cursor is at": lambda s, t, c: shift(c.cursors[0][0], "next_offset", 9),
    "leases are counted": lambda s, t, c: c.in_flight._leases.add(1 << 60),
    "2 leases are counted, and there are 1": lambda s, t, c: unlease(c),
    "are counted as ready": lambda s, t, c: c.in_flight._returns[0].add(0),
    "is indexed elsewhere": lambda s, t, c: shift(next(iter(c.in_flight)), "offset", 100),
}


@pytest.mark.parametrize("says", DAMAGES)
def test_each_invariant_can_fail(says: str):
    state, topic, consumer = busy()
    DAMAGES[says](state, topic, consumer)
    assert says in "\n".join(broken(state))


def test_a_ready_message_counts_as_ready_only_after_its_lease():
    _, _, consumer = busy()
    assert {held.phase for held in consumer.in_flight} == {Phase.LEASED}


@pytest.mark.parametrize(
    "damage",
    [
        lambda s, t, c: shift(s.held_count, "value", -3),
        lambda s, t, c: shift(s.delays, "count", -1),
        lambda s, t, c: shift(t.partitions[0].levels[0], "trimmed_count", 6),
        lambda s, t, c: shift(t.partitions[0].levels[0], "trimmed_to", 6),
        lambda s, t, c: shift(c.cursors[0][0], "batch_offset", 6),
        lambda s, t, c: shift(c.cursors[0][0], "lost_count", 6),
    ],
)
def test_what_an_entry_changed_is_judged_on_every_node(damage: Damage):
    state, topic, consumer = busy()
    assert_touched(state, topic.partitions, consumer.cursors.values())
    damage(state, topic, consumer)
    with pytest.raises(AssertionError, match=r"\w"):
        assert_touched(state, topic.partitions, consumer.cursors.values())
