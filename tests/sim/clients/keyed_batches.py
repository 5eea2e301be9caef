"""Publishers of batches with an idempotency key. Each message must be stored once, and every response must name its
id."""

from functools import partial
from random import Random

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import Append, Appended, AppendedKeyed, AppendKeyed, Duplicate
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.keyed_messages import appends_of, keyed, results_of
from tests.sim.clients.publishers import Clients, Request
from tests.sim.clients.workload import Workload
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import Violation

TOPIC = "imports"
PUBLISHERS = 2
TRIES_MAX = 12
RETRIES_AFTER_SUCCESS = 0.3
"""The probability that a batch is retried after it has succeeded."""


class KeyedBatches(Workload):
    """Publishers that retry a batch through any node: whole, in part, or one message alone."""

    families = (TOPIC,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._made_count = 0
        self._ids: dict[tuple[str, int], str] = {}
        """The id in the first response for each message, by key and position in the batch."""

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
        """Usually sends the whole batch, and sometimes a prefix or only its last message."""
        operation, chance = whole, self._random.random()
        if chance < 0.2:
            operation = _first_of(whole, self._random.randrange(1, whole.count + 1))
        if chance > 0.9:
            self._submit(appends_of(whole)[-1], partial(self._take_alone, whole))

        def then(request: Request) -> None:
            is_known = isinstance(request.result, AppendedKeyed)
            if isinstance(request.result, AppendedKeyed):
                results = results_of(request.result, operation.count)
                for place, result in zip(operation.places, results, strict=True):
                    self._take(operation.key, place, result, request.id_index)
            if number < TRIES_MAX and (not is_known or self._random.random() < RETRIES_AFTER_SUCCESS):
                self._soon(partial(self._try, whole, number + 1), 50)
            else:
                self._soon(self._publish, self._pace_ms)

        self._submit(operation, then)

    def _take_alone(self, whole: AppendKeyed, request: Request) -> None:
        if request.result is not None:
            self._take(whole.key, whole.places[-1], request.result, request.id_index)

    def _take(self, key: str, place: int, result: object, index: int) -> None:
        """Checks that every response names the same id for the message."""
        appended = result
        if isinstance(result, Duplicate):
            appended, index = result.first, result.first_index
        if not isinstance(appended, Appended):
            raise Violation(f"message {place} of batch {key} is answered with {result}")
        message_id = f"{index}.{appended.first_id}"
        first = self._ids.setdefault((key, place), message_id)
        if first != message_id:
            raise Violation(f"message {place} of batch {key} is {message_id}, and was {first}")

    def check(self, machine: Machine, reader: Reader) -> None:
        stored: dict[bytes, str] = {}
        for message in Views(machine, reader).peek(TOPIC, partition=0, offset=0, count=1_000_000, bytes_max=1 << 40):
            if stored.setdefault(message.message, message.id) != message.id:
                raise Violation(f"{message} is stored twice, first as {stored[message.message]}")
        for (key, place), message_id in self._ids.items():
            found = stored.get(f'"{key} {place}"'.encode())
            if found != message_id:
                raise Violation(f"message {place} of batch {key} was acknowledged as {message_id}, and is {found}")


def _first_of(whole: AppendKeyed, count: int) -> AppendKeyed:
    size = sum(whole.sizes[:count])
    return replace(
        whole, count=count, records=whole.records[:size], places=whole.places[:count], sizes=whole.sizes[:count]
    )
