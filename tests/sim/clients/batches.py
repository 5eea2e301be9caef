"""Publishers of atomic batches with delayed messages.

A batch is stored entirely or not at all. No message is stored twice or before it is due, and each acknowledged message
is at the position that every response has named.
"""

from dataclasses import dataclass
from random import Random

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.proposals.waiters import ProposalResult
from falconq_cluster.server.machine.commands.append import AppendedMany, AppendMany, DedupeId, Duplicate, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import Workload
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Violation

TOPIC = "batches"
INTERVAL_MS = 150
DEADLINE_MS = 1500
TRIES_MAX = 6
"""After this many tries a publisher gives up without knowing the outcome."""
DELAYS_MS = (0, 0, 50, 2000)


@dataclass(slots=True)
class Batch:
    """One batch as its publisher knows it."""

    operation: AppendMany
    messages: list[bytes]
    answer: tuple[AppendedMany, int] | None = None
    """The first successful result, with its log index."""


class DelayedBatches(Workload):
    """Publishers that retry each batch with its key until they know its outcome."""

    families = (TOPIC,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self.made: list[Batch] = []

    def start(self) -> None:
        for _ in range(self._random.randint(1, 3)):
            self._soon(self._begin, INTERVAL_MS)

    def _begin(self) -> None:
        if not self._is_over:
            self._try(self._batch(), 1)

    def _batch(self) -> Batch:
        number, random = len(self.made), self._random
        messages = [f'"-b{number}.{place}-"'.encode() for place in range(random.randrange(2, 6))]
        records = [pack_record(message) for message in messages]
        parts = [Part(0, random.randrange(2), 1, record, random.choice(DELAYS_MS)) for record in records]
        dedupe_id = DedupeId(f"b{number}", digest=digest_of(*((0, record) for record in records)))
        batch = Batch(AppendMany(0, TOPIC, parts, may_create=True, dedupe_id=dedupe_id), messages)
        self.made.append(batch)
        return batch

    def _try(self, batch: Batch, number: int) -> None:
        host = self._random.choice(list(self._cluster.hosts.values()))
        is_open = True

        def end(is_known: bool) -> None:
            nonlocal is_open
            if not is_open:
                return
            is_open = False
            if is_known or number >= TRIES_MAX or self._is_over:
                self._soon(self._begin, INTERVAL_MS)
            else:
                self._world.at(50 * US_PER_MS, lambda: self._try(batch, number + 1))

        def done(outcome: ProposalResult) -> None:
            end(self._take(host, batch, outcome))

        def submit() -> None:
            node = host.node
            assert isinstance(node, RunningNode)
            deadline_ms = node.node.engine.clock.monotonic_ms() + DEADLINE_MS
            try:
                self._clients.path_of(node).submit(batch.operation, deadline_ms, done)
            except FalconQError:
                self._world.at(0, lambda: end(is_known=False))

        if not self._cluster.run_as(host, submit):
            self._world.at(US_PER_MS, lambda: end(is_known=False))
        self._world.at(2 * DEADLINE_MS * US_PER_MS, lambda: end(is_known=False))

    def _take(self, host: Host, batch: Batch, outcome: ProposalResult) -> bool:
        """Returns whether the publisher now knows the outcome. Raises: Violation."""
        answer, index = outcome.result, outcome.index + host.node.node.engine.views().state.imports.id_shift
        if isinstance(answer, FalconQError) or (isinstance(answer, Refused) and answer.code == "expired"):
            return False
        result = answer.first if isinstance(answer, Duplicate) else answer
        index = answer.first_index if isinstance(answer, Duplicate) else index
        if not isinstance(result, AppendedMany):
            raise Violation(f"a batch of {len(batch.messages)} messages is answered by {host.name} with {result}")
        if batch.answer not in (None, (result, index)):
            raise Violation(f"a batch is answered with {result} of {index}, and was with {batch.answer}")
        batch.answer = result, index
        self.done_count += 1
        return True

    def check(self, machine: Machine, reader: Reader) -> None:
        views = Views(machine, reader)
        stored: dict[bytes, DeliveredMessage] = {}
        for message in views.peek(TOPIC, partition=0, offset=0, count=1_000_000, bytes_max=1 << 40):
            if stored.setdefault(message.message, message) is not message:
                raise Violation(f"{message} is stored twice, first as {stored[message.message]}")
        waiting = {
            decode_row(value, DelayedRow).records: keys.read_delayed_key(key)
            for key, value in reader.scan(keys.DELAYED, keys.prefix_end(keys.DELAYED))
        }
        for batch in self.made:
            self._check_batch(batch, stored, waiting)
        due = [at.due_ms for at in waiting.values() if at.due_ms + DEADLINE_MS < machine.log_time_ms]
        if due:
            raise Violation(f"{len(due)} messages wait since {min(due)}, it is {machine.log_time_ms}")

    def _check_batch(
        self, batch: Batch, stored: dict[bytes, DeliveredMessage], waiting: dict[bytes, keys.Waiting]
    ) -> None:
        there = [
            message in stored or part.records in waiting
            for message, part in zip(batch.messages, batch.operation.parts, strict=True)
        ]
        if any(there) and not all(there):
            raise Violation(f"of {batch.messages} there is {there}")
        if batch.answer is None:
            return
        result, index = batch.answer
        if not all(there):
            raise Violation(f"{batch.messages} is acknowledged as {result} of {index}, and not there")
        for number, (message, place) in enumerate(zip(batch.messages, result.places, strict=True)):
            found = stored.get(message)
            if found is None:
                continue
            is_right = found.id == f"{index}.{result.first_id + number}" and found.level == place.level
            is_in_time = found.timestamp_ms >= place.due_ms if place.due_ms else found.offset == place.base_offset
            if not is_right or not is_in_time:
                raise Violation(f"{found} is acknowledged as {place} of {result}, {index}")
