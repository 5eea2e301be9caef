"""The checks for a topic that clients of several protocols use at once.

Publishers enter each message in the topic's `Catalog` before they send it, and workers report each delivery and each
ack to their consumer's `Subscription`. Neither class knows a protocol, so the same rules hold whichever way a message
is published, edited and received.

The checks rely only on what is certain from outside. For example, a message whose ack may have taken effect counts as
settled for the order of its key, but only a confirmed ack forbids its redelivery.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.soak.leases import Leases
from tests.soak.publishing import CLOCK_SLACK, SLACK_SECONDS
from tests.soak.world import Outcome, World


@dataclass(slots=True, eq=False)
class Message:
    """A message that a client has sent, or is about to send. Its content is `value`."""

    value: int
    key: str
    priority: str
    delay_ms: int
    not_before: float
    """The earliest time at which it may be delivered."""
    stream: tuple[str, str, str] | None
    """The (publisher, key, priority) whose order it must keep. None once it is edited, or if it has no order."""
    state: str = "unknown"
    """`stored` must be delivered, `refused` and `cancelled` must not be, and `unknown` may be."""
    priorities: set[str] = field(default_factory=set)
    """The priorities with which it may be delivered."""
    copies: set[str] = field(default_factory=set)
    """The ids under which it was seen. Dead-lettering and moving it back gives it a new one."""
    edit: str = ""
    """What became of the attempt to edit it, for the report."""

    def as_json(self) -> dict[str, Any]:
        """Returns the body of a native publish."""
        delay = {"delayMs": self.delay_ms} if self.delay_ms else {}
        return {"message": self.value, "partitionKey": self.key, "priority": self.priority} | delay


class Delivery(NamedTuple):
    """A delivered message. A field is empty if the protocol does not show it."""

    value: int
    key: str
    priority: str = ""
    copy: str = ""


class Catalog:
    """All messages that were sent to one topic."""

    def __init__(self, world: World, topic: str) -> None:
        self.world = world
        self.topic = topic
        self.messages: dict[int, Message] = {}
        self.streams: dict[tuple[str, str, str], list[Message]] = defaultdict(list)
        self.stored: set[int] = set()
        """The values that every consumer must receive."""

    def add(self, key: str, *, priority: str = "low", delay_ms: int = 0, publisher: str = "") -> Message:
        """Enters a message. A named `publisher` sends its messages in order, and retries each until it is stored."""
        not_before = time.monotonic() + delay_ms / 1000 * (1 - CLOCK_SLACK) - SLACK_SECONDS
        stream = (publisher, key, priority) if publisher and not delay_ms else None
        message = Message(self.world.number(), key, priority, delay_ms, not_before, stream, priorities={priority})
        self.messages[message.value] = message
        if stream is not None:
            self.streams[stream].append(message)
        return message

    def set_state(self, messages: Iterable[Message], state: str) -> None:
        for message in messages:
            message.state = state
            (self.stored.add if state == "stored" else self.stored.discard)(message.value)

    def published(self, messages: Iterable[Message], outcome: Outcome) -> None:
        """Records the outcome of a publish. An error that the client expected counts as a refusal."""
        if outcome.is_ok and outcome.status < 300:
            self.set_state(messages, "stored")
        elif outcome.kind in ("ok", "refused") and not outcome.follows_unknown:
            self.set_state(messages, "refused")


class Subscription:
    """What the workers of one consumer have received and acknowledged."""

    def __init__(
        self,
        catalog: Catalog,
        consumer: str,
        *,
        is_ordered: bool = False,
        key_limit: int = 0,
        receives_max: int = 0,
    ) -> None:
        """`key_limit` bounds a key's running messages, or all its unsettled ones if it is ordered.

        After `receives_max` deliveries, a message is dead.
        """
        self.catalog = catalog
        self.consumer = consumer
        self.is_ordered = is_ordered
        self.receives_max = receives_max
        self.received: Counter[int] = Counter()
        self.leases = Leases(catalog.world, f"{consumer} of {catalog.topic}")
        self.shortened: set[int] = set()
        """The values whose lease an SQS receipt may shorten at any time, even a later receiver's lease."""
        self._key_limit = key_limit
        self._acking: Counter[int] = Counter()
        self._acked: set[int] = set()
        """The values whose ack has taken effect, or may have."""
        self._unsettled: dict[str, set[int]] = defaultdict(set)
        self._priorities: set[tuple[int, str]] = set()
        self._acked_prefix: Counter[tuple[str, str, str]] = Counter()
        """The number of messages at the start of each stream that can no longer be overtaken."""
        self._overtaken: set[int] = set()

    @property
    def backlog(self) -> int:
        return len(self.catalog.stored) - len(self._acked)

    def delivered(self, deliveries: Sequence[Delivery], pull: Outcome | None) -> None:
        """Checks the deliveries of one pull. `pull` is None if a library hides the request."""
        earlier: set[int] = set()
        for delivery in deliveries:
            value = delivery.value
            message = self.catalog.messages.get(value)
            if message is None or message.key != delivery.key:
                self._fail("only published messages are delivered", f"{delivery}")
                continue
            self.received[value] += 1
            if delivery.priority:
                self._priorities.add((value, delivery.priority))
            if delivery.copy:
                message.copies.add(delivery.copy)
            if time.monotonic() < message.not_before:
                self._fail("a delayed message is not delivered early", f"{message}")
            if pull is not None:
                self.leases.delivered(value, pull, is_exclusive=value not in self.shortened)
            if self.is_ordered:
                self._check_order(message, earlier)
            if self._key_limit and not self._may_be_acked(value):
                self._unsettled[message.key].add(value)
                self._check_limit(message.key)
            earlier.add(value)

    def _check_limit(self, key: str) -> None:
        counted, now = self._unsettled[key], time.monotonic()
        if not self.is_ordered:
            counted = {each for each in counted if each not in self.shortened and self.leases.is_running(each, now)}
        if len(counted) > self._key_limit:
            self._fail("a key stays within its limit", f"{key} has {sorted(counted)} in flight")

    def _check_order(self, message: Message, same_pull: set[int]) -> None:
        if (stream := message.stream) is None:
            return
        messages = self.catalog.streams[stream]
        for index in range(self._acked_prefix[stream], len(messages)):
            other = messages[index]
            if other.value >= message.value:
                return
            if other.stream is None or other.value in self._acked or other.value in self._overtaken:
                self._acked_prefix[stream] += index == self._acked_prefix[stream]
            elif other.value not in same_pull and not self._acking[other.value]:
                self._overtaken.add(other.value)
                if not self.receives_max:
                    self._fail("a key's messages are delivered in order", f"{message} overtakes {other}")

    def acking(self, values: Iterable[int]) -> None:
        """Records that an ack is about to be sent."""
        for value in values:
            self._acking[value] += 1
            self._unsettled[self.catalog.messages[value].key].discard(value)
            self.leases.changing(value)

    def ack_ended(self, value: int, *, has_failed: bool = False, confirmed: float | None = None) -> None:
        """Records that an ack certainly failed, was `confirmed` at some time, or else has an unknown outcome."""
        self._acking[value] -= 1
        if not has_failed:
            self._acked.add(value)
        if confirmed is not None:
            self.leases.settled(value, confirmed)

    def _may_be_acked(self, value: int) -> bool:
        return value in self._acked or self._acking[value] > 0

    def lost(self) -> list[int]:
        """Returns the stored messages that have not been acknowledged."""
        return sorted(self.catalog.stored - self._acked)

    def misordered(self) -> list[int]:
        """Returns the overtaken messages that were not dead letters, which alone may be overtaken."""
        overtaken = self._overtaken if self.receives_max else ()
        return sorted(value for value in overtaken if len(self.catalog.messages[value].copies) < 2)

    def check_end(self) -> None:
        """Runs the checks that need the outcomes of all publishes and edits."""
        messages = self.catalog.messages
        for value in self.lost():
            self._fail("nothing acknowledged is lost", f"{messages[value]}, received {self.received[value]} times")
        for value in self.misordered():
            self._fail("a key's messages are delivered in order", f"{messages[value]} was overtaken")
        for value in self.received:
            if messages[value].state in ("refused", "cancelled"):
                self._fail(f"a {messages[value].state} message is not delivered", f"{messages[value]}")
        for value, priority in self._priorities:
            if priority not in messages[value].priorities:
                self._fail("a message is delivered with its priority", f"{messages[value]} came as {priority}")

    def _fail(self, check: str, example: str) -> None:
        self.catalog.world.fail(check, f"{self.consumer} of {self.catalog.topic}: {example}")
