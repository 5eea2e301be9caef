"""Linearizable reads, and the check of what each must show (P17).

A read is refused, or shows everything that was acknowledged or read through any node before it began.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.append import Appended
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Violation

OPEN, SHOWN, REFUSED, SILENT = "open", "shown", "refused", "silent"
GIVE_UP_US = 500 * US_PER_MS
"""A reader waits this much longer than its deadline before it gives up."""

Place = tuple[str, int]
"""A topic and a partition."""


@dataclass(slots=True)
class Floor:
    """The least that a read must show."""

    index: int = 0
    newest: dict[Place, tuple[int, bytes]] = field(default_factory=dict)
    """The offset and marker of the latest acknowledged message of each partition."""

    def copy(self) -> Floor:
        return Floor(self.index, dict(self.newest))

    def add(self, place: Place, offset: int, marker: bytes) -> None:
        if offset >= self.newest.get(place, (-1, b""))[0]:
            self.newest[place] = (offset, marker)


@dataclass(slots=True)
class Read:
    """One read as its client knows it."""

    node: str
    floor: Floor
    state: str = OPEN
    index: int = 0


class Reads:
    """Makes and checks the linearizable reads of a run."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._floor = Floor()
        self.made: list[Read] = []

    def acknowledged(self, index: int, result: object, marker: bytes) -> None:
        """Records an acknowledgement, which every later read must show."""
        floor = self._floor
        floor.index = max(floor.index, index)
        if isinstance(result, Appended) and marker:
            floor.add((result.topic, result.partition), result.base_offset, marker)

    def count(self, state: str) -> int:
        return sum(1 for read in self.made if read.state == state)

    def read(self, host: Host, deadline_ms: int, then: Callable[[Read], None]) -> Read:
        """Reads through the node. `then` is called once, after the response or the timeout."""
        read = Read(host.name, self._floor.copy())
        self.made.append(read)

        def end(state: str) -> None:
            if read.state == OPEN:
                read.state = state
                self._world.note("reader", state, f"at {read.node} {read.index or ''}")
                then(read)

        def done(refusal: FalconQError | None) -> None:
            if read.state == OPEN and refusal is None:
                self._look(host, read)
            end(SHOWN if refusal is None else REFUSED)

        def begin() -> None:
            node = host.node
            assert isinstance(node, RunningNode)
            broker = node.node.engine
            self._world.note("reader", "reads", f"at {host.name}, {read.floor.index} is known")
            try:
                broker.linearizable.confirm(broker.clock.monotonic_ms() + deadline_ms, done)
            except FalconQError:
                self._world.at(0, lambda: end(REFUSED))

        if not self._cluster.run_as(host, begin):
            self._world.at(US_PER_MS, lambda: end(REFUSED))
        self._world.at(deadline_ms * US_PER_MS + GIVE_UP_US, lambda: end(SILENT))
        return read

    def _look(self, host: Host, read: Read) -> None:
        """Checks the node's state in the loop iteration in which it confirms the read. Raises: Violation."""
        node = host.node
        assert isinstance(node, RunningNode)
        views = node.node.engine.views()
        read.index = node.applied_index
        if read.index < read.floor.index:
            raise Violation(
                f"a linearizable read at {host.name} shows entry {read.index}, {read.floor.index} was known before it"
            )
        for place, (offset, marker) in read.floor.newest.items():
            shown = _message_at(views, place, offset)
            if shown is None or marker not in shown.message:
                raise Violation(
                    f"a linearizable read at {host.name} shows {shown} at offset {offset} of {place}, "
                    f"{marker.decode()} was acknowledged there before it"
                )
        # No later read may miss what this one has shown.
        self._floor.index = max(self._floor.index, read.index)


def _message_at(views: Views, place: Place, offset: int) -> DeliveredMessage | None:
    topic, partition = place
    found = views.peek(topic, partition=partition, offset=offset, count=1)
    return found[0] if found and found[0].offset == offset else None
