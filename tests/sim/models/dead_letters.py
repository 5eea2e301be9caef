"""The dead letters of topics that do not keep everything.

What lives here: which messages are in them, and whether these are the right ones.
Rules: what died of a consumer is there once, as it was published, or was trimmed before it could be moved.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.operations.dead_letters import dead_letters as burying
from falconq_cluster.machine.state.state import ConsumerState
from falconq_cluster.machine.views.reading import DeliveredMessage
from falconq_cluster.machine.views.topics import Views
from tests.sim.models.retention_consumers import Consumer, Place, Stock
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation

PEEKED_MAX = 1_000_000


def is_buried(views: Views, topic: str, consumer: str, place: Place) -> bool:
    """Whether the message died of the consumer and is in the dead letters."""
    return (consumer, place) in _dead_lettered(views, topic)


def check_graves(views: Views, topic: str, stock: Stock, consumers: dict[str, Consumer], now: Moment) -> None:
    """What is in the dead letters died, and is as it was. Raises: Violation."""
    for (name, place), dead in _dead_lettered(views, topic).items():
        message = stock.at(place)
        if not consumers.get(name, Consumer()).has_died(message, now):
            raise Violation(f"{dead} of {topic} did not die of {name}")
        marks = json.loads(dead.headers or b"{}")
        if (pack_record(dead.message), dead.level, marks[burying.ID]) != (message.record, message.level, message.id):
            raise Violation(f"{message} of {topic} is in the dead letters as {dead}")


def check_hand(views: Views, topic: str, state: ConsumerState, consumer: Consumer, now: Moment) -> None:
    """What is in the consumer's hand was given and not settled; all that died is there or buried. Raises: Violation."""
    in_hand = {(held.partition, held.offset) for held in state.in_flight}
    dead_lettered = {place for name, place in _dead_lettered(views, topic) if name == state.name}
    known = {place: held.message for place, held in consumer.held.items()} | consumer.dead
    wrong = [place for place in in_hand if place not in known or known[place].is_gone or place in dead_lettered]
    missing = [
        place
        for place, message in known.items()
        if place not in in_hand
        and place not in dead_lettered
        and not message.is_gone
        # A pull that met it dropped it: it is expired, and was not leased.
        and not (place in consumer.held and message.is_over(now.log))
    ]
    if wrong or missing:
        raise Violation(f"{state.name} of {topic} has {wrong} in hand and not {missing}, known is {known}")


def _dead_lettered(views: Views, topic: str) -> dict[tuple[str, Place], DeliveredMessage]:
    """(consumer, place) -> dead letter. Raises: Violation."""
    found: dict[tuple[str, Place], DeliveredMessage] = {}
    for dead in views.peek(f"{topic}.dead", partition=None, offset=0, count=PEEKED_MAX, bytes_max=1 << 40):
        marks = json.loads(dead.headers or b"{}")
        key = marks[burying.CONSUMER], (int(marks[burying.PARTITION]), int(marks[burying.OFFSET]))
        if key in found:
            raise Violation(f"{key} of {topic} is in the dead letters twice")
        found[key] = dead
    return found


def buried_of(views: Views, topic: str) -> dict[str, set[Place]]:
    """Consumer -> where its dead letters come from; each is as it was, and there once. Raises: Violation."""
    found: dict[str, set[Place]] = {}
    for dead in views.peek(f"{topic}.dead", partition=None, offset=0, count=1_000_000, bytes_max=1 << 40):
        marks = json.loads(dead.headers or b"{}")
        place = (int(marks[burying.PARTITION]), int(marks[burying.OFFSET]))
        places = found.setdefault(marks[burying.CONSUMER], set())
        if place in places:
            raise Violation(f"{place} of {topic} is in the dead letters twice")
        places.add(place)
        [first] = views.peek(topic, partition=place[0], offset=place[1], count=1)
        if (first.message, first.level, first.id) != (dead.message, dead.level, marks[burying.ID]):
            raise Violation(f"{first} of {topic} is in the dead letters as {dead}")
    return found


@dataclass(slots=True)
class RedrivePace:
    """How many messages a redrive may move."""

    rate: int = 0
    """Messages a second; 0 for no limit."""
    moved: list[tuple[int, int]] = field(default_factory=list)
    """(elapsed time, number of messages) of each entry by which it moved some."""

    def came_back(self, count: int, now_ms: int) -> None:
        """It moved messages at this time. Raises: Violation, if they are too many for its rate."""
        self.moved.append((now_ms, count))
        total = 0
        for since_ms, earlier_count in reversed(self.moved) if self.rate else ():
            total += earlier_count
            if total > self.rate * (now_ms - since_ms) / 1000 + self.rate / 10 + 1:
                raise Violation(f"{total} came back in {now_ms - since_ms} ms, at {self.rate} a second")
