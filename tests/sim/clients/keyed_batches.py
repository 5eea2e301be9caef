"""Simulated publishers of batches with a key, and what must be true of each message.

What lives here: publishers that repeat a batch through any node until they know, whole, in part, or message by message.
Rules: each message is stored once, and every answer names its one place.
"""

from __future__ import annotations

from functools import partial
from random import Random

from msgspec.structs import replace

from falconq_cluster.machine.commands.append import (
    Append,
    Appended,
    AppendedKeyed,
    AppendKeyed,
    Duplicate,
)
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.machine import Machine
from falconq_cluster.machine.views.topics import Views
from falconq_cluster.storage.store import Reader
from tests.keyed_messages import appends_of, keyed, results_of
from tests.sim.clients.crowd import Answered, Asks, Crowd
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import Violation

TOPIC = "imports"
PUBLISHERS = 2
TRIES_MAX = 12
REPEATS_IN_VAIN = 0.3
"""How often a batch is sent again that was answered."""


class KeyedBatches(Crowd):
    """All of them, of one run."""

    def __init__(self, cluster: SimCluster, clients: Asks, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._made_count = 0
        self._ids: dict[tuple[str, int], str] = {}
        """(key, place) -> the message's id, as it was answered first."""

    def start(self) -> None:
        for _ in range(PUBLISHERS):
            self._soon(self._publish, 10)

    def _publish(self) -> None:
        self._made_count += 1
        key = f"import-{self._made_count}"
        places = list(range(self._random.randrange(1, 8)))
        records = [pack_record(f'"{key} {place}"'.encode()) for place in places]
        append = Append(0, TOPIC, 0, self._random.randrange(2), len(records), b"".join(records), may_create=True)
        self._try(keyed(append, key, places, records), 1)

    def _try(self, whole: AppendKeyed, number: int) -> None:
        """Mostly all of the batch; some clients send a part, or go another way."""
        operation, chance = whole, self._random.random()
        if chance < 0.2:
            operation = _first_of(whole, self._random.randrange(1, whole.count + 1))
        if chance > 0.9:
            self._ask(appends_of(whole)[-1], partial(self._take_alone, whole))

        def then(asked: Answered) -> None:
            is_known = isinstance(asked.result, AppendedKeyed)
            if isinstance(asked.result, AppendedKeyed):
                results = results_of(asked.result, operation.count)
                for place, result in zip(operation.places, results, strict=True):
                    self._take(operation.key, place, result, asked.index)
            if number < TRIES_MAX and (not is_known or self._random.random() < REPEATS_IN_VAIN):
                self._soon(partial(self._try, whole, number + 1), 50)
            else:
                self._soon(self._publish, self._pace_ms)

        self._ask(operation, then)

    def _take_alone(self, whole: AppendKeyed, asked: Answered) -> None:
        if asked.result is not None:
            self._take(whole.key, whole.places[-1], asked.result, asked.index)

    def _take(self, key: str, place: int, result: object, index: int) -> None:
        """Every answer names the message's one id."""
        appended = result
        if isinstance(result, Duplicate):
            appended, index = result.first, result.first_index
        if not isinstance(appended, Appended):
            raise Violation(f"message {place} of batch {key} is answered with {result}")
        message_id = f"{index}.{appended.first_id}"
        first = self._ids.setdefault((key, place), message_id)
        if first != message_id:
            raise Violation(f"message {place} of batch {key} is {message_id}, and was {first}")

    def check(self, machine: Machine, reader: Reader) -> int:
        """How many messages were acknowledged. Raises: Violation."""
        stored: dict[bytes, str] = {}
        for message in Views(machine, reader).peek(TOPIC, partition=0, offset=0, count=1_000_000, bytes_max=1 << 40):
            if stored.setdefault(message.message, message.id) != message.id:
                raise Violation(f"{message} is stored twice, first as {stored[message.message]}")
        for (key, place), message_id in self._ids.items():
            found = stored.get(f'"{key} {place}"'.encode())
            if found != message_id:
                raise Violation(f"message {place} of batch {key} was acknowledged as {message_id}, and is {found}")
        return len(self._ids)


def _first_of(whole: AppendKeyed, count: int) -> AppendKeyed:
    size = sum(whole.sizes[:count])
    return replace(
        whole, count=count, records=whole.records[:size], places=whole.places[:count], sizes=whole.sizes[:count]
    )
