"""Checks of dead-letter topics and of the rate of redrives.

A message that a consumer rejected, or that ran out of deliveries, must appear in the dead-letter topic once and
unchanged, unless retention removed it before it could be moved.
"""

import json
from dataclasses import dataclass, field

from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.dead_letters import dead_letters as dead_letter_headers
from falconq_cluster.server.machine.state.state import ConsumerState
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.models.retention_consumers import Consumer, Position, Stock
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation
from tests.unsettled import all_unsettled

PEEKED_MAX = 1_000_000


def is_buried(views: Views, topic: str, consumer: str, position: Position) -> bool:
    """Returns whether the dead-letter topic holds the message as a dead letter of this consumer."""
    return (consumer, position) in _dead_lettered(views, topic)


def check_graves(views: Views, topic: str, stock: Stock, consumers: dict[str, Consumer], now: Moment) -> None:
    """Checks that each dead letter really failed for its consumer, and is unchanged."""
    for (name, position), dead in _dead_lettered(views, topic).items():
        message = stock.at(position)
        if not consumers.get(name, Consumer()).has_died(message, now):
            raise Violation(f"{dead} is a dead letter of {topic}, but it has not failed for {name}")
        headers = json.loads(dead.headers or b"{}")
        if (pack_record(dead.message), dead.level, headers[dead_letter_headers.ID]) != (
            message.record,
            message.level,
            message.id,
        ):
            raise Violation(f"{message} of {topic} differs from its dead letter {dead}")


def check_hand(views: Views, topic: str, state: ConsumerState, consumer: Consumer, now: Moment) -> None:
    """Checks the consumer's in-flight messages.

    Each must have been delivered and not acknowledged. Each such message must be in flight or be a dead letter, unless
    it has expired or was trimmed.
    """
    in_flight = {(held.partition, held.offset) for held in all_unsettled(views, topic, state.name)}
    dead_lettered = {position for name, position in _dead_lettered(views, topic) if name == state.name}
    known = {position: held.message for position, held in consumer.held.items()} | consumer.dead
    wrong = [
        position
        for position in in_flight
        if position not in known or known[position].is_gone or position in dead_lettered
    ]
    missing = [
        position
        for position, message in known.items()
        if position not in in_flight
        and position not in dead_lettered
        and not message.is_gone
        # A pull drops an expired message that is not leased.
        and not (position in consumer.held and message.is_over(now.log))
    ]
    if wrong or missing:
        raise Violation(
            f"{state.name} of {topic} wrongly has {wrong} in flight and lacks {missing}; the model: {known}"
        )


def _dead_lettered(views: Views, topic: str) -> dict[tuple[str, Position], DeliveredMessage]:
    """Returns the topic's dead letters by consumer and original position, and checks that none is a duplicate."""
    found: dict[tuple[str, Position], DeliveredMessage] = {}
    for dead in views.peek(f"{topic}.dead", partition=None, offset=0, count=PEEKED_MAX, bytes_max=1 << 40):
        headers = json.loads(dead.headers or b"{}")
        key = (
            headers[dead_letter_headers.CONSUMER],
            (int(headers[dead_letter_headers.PARTITION]), int(headers[dead_letter_headers.OFFSET])),
        )
        if key in found:
            raise Violation(f"{key} of {topic} was dead-lettered twice")
        found[key] = dead
    return found


def buried_of(views: Views, topic: str) -> dict[str, set[Position]]:
    """Returns the original positions of each consumer's dead letters, and checks that each is unique and unchanged."""
    found: dict[str, set[Position]] = {}
    for dead in views.peek(f"{topic}.dead", partition=None, offset=0, count=1_000_000, bytes_max=1 << 40):
        headers = json.loads(dead.headers or b"{}")
        position = (int(headers[dead_letter_headers.PARTITION]), int(headers[dead_letter_headers.OFFSET]))
        positions = found.setdefault(headers[dead_letter_headers.CONSUMER], set())
        if position in positions:
            raise Violation(f"{position} of {topic} was dead-lettered twice")
        positions.add(position)
        [first] = views.peek(topic, partition=position[0], offset=position[1], count=1)
        if (first.message, first.level, first.id) != (dead.message, dead.level, headers[dead_letter_headers.ID]):
            raise Violation(f"{first} of {topic} differs from its dead letter {dead}")
    return found


@dataclass(slots=True)
class RedrivePace:
    """Checks that a redrive stays within its rate limit."""

    rate: int = 0
    """The limit in messages per second, or 0 for no limit."""
    moved: list[tuple[int, int]] = field(default_factory=list)
    """The elapsed time and the message count of each entry that moved messages."""

    def came_back(self, count: int, now_ms: int) -> None:
        """Records that `count` messages were moved. Raises Violation if that exceeds the rate."""
        self.moved.append((now_ms, count))
        total = 0
        for since_ms, earlier_count in reversed(self.moved) if self.rate else ():
            total += earlier_count
            if total > self.rate * (now_ms - since_ms) / 1000 + self.rate / 10 + 1:
                raise Violation(
                    f"a redrive moved {total} messages in {now_ms - since_ms} ms, at a limit of {self.rate}/s"
                )
