"""Clients that change and cancel the messages that they have published.

Like the broker, they name the position that some node's store shows. They retry when the outcome is unknown, and
sometimes when it is known.
"""

from collections.abc import Callable
from functools import partial
from random import Random

import msgspec

from falconq_cluster.server.machine.commands.append import Appended, AppendedMany, AppendMany
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage
from tests.sim.clients.publishers import Request
from tests.sim.world.cluster import SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS
from tests.unit.server.machine.edits import position_of

EDITS_DELAYED, EDITS_STORED, CANCELS, RETRIES_AFTER_SUCCESS = 0.6, 0.2, 0.4, 0.2
"""The probabilities that a delayed or a stored message is edited, that the edit cancels, and that it is retried."""
LEVEL_COUNT = 3
TRIES_MAX = 5
STORED_MS = 200
"""The time within which a message without a delay is edited."""


Submit = Callable[[ClientOperation, Callable[[Request], None]], None]


class Editors:
    """Edits the messages of one workload."""

    def __init__(self, cluster: SimCluster, submit: Submit, random: Random) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._submit = submit
        self._random = random

    def published(self, operation: AppendMany, request: Request) -> None:
        """Schedules edits for some of the acknowledged messages."""
        if not isinstance(request.result, Appended | AppendedMany):
            return
        number = request.result.first_id
        for part in operation.parts:
            for _ in range(part.count):
                if self._random.random() < (EDITS_DELAYED if part.delay_ms else EDITS_STORED):
                    after_ms = self._random.uniform(0, 1.1) * (part.delay_ms or STORED_MS)
                    edit = self._edit(operation.topic, request.id_index, number)
                    self._world.at(int(after_ms * US_PER_MS), partial(self._try, edit, 1))
                number += 1

    def _edit(self, topic: str, log_index: int, number: int) -> CancelMessage | ChangeMessage:
        random = self._random
        if random.random() < CANCELS:
            return CancelMessage(0, topic, log_index, number)
        level, delay_ms = random.choice(((2, -1), (0, -1), (1, 300), (-1, 0), (-1, 300), (-1, 1500)))
        return ChangeMessage(0, topic, log_index, number, level=level, delay_ms=delay_ms)

    def _place(self, topic: str, log_index: int, number: int) -> tuple[int, int]:
        """Returns the message's partition and offset on a random node, or (-1, -1) if that node does not have it."""
        found: list[tuple[int, int]] = []
        host = self._random.choice(list(self._cluster.hosts.values()))

        def look() -> None:
            node = host.node
            assert isinstance(node, RunningNode)
            if (place := position_of(node.node.engine.views(), topic, log_index, number)) is not None:
                found.append((place.partition, place.offset))

        self._cluster.read_as(host, look)
        return found[0] if found else (-1, -1)

    def _try(self, edit: CancelMessage | ChangeMessage, number: int) -> None:
        def then(request: Request) -> None:
            is_open = request.result is None and request.code in ("", "expired", "overloaded")
            if number < TRIES_MAX and (is_open or self._random.random() < RETRIES_AFTER_SUCCESS):
                self._world.at(50 * US_PER_MS, partial(self._try, edit, number + 1))

        partition, offset = self._place(edit.topic, edit.log_index, edit.number)
        self._submit(msgspec.structs.replace(edit, partition=partition, offset=offset), then)
