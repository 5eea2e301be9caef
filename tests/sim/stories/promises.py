"""Story commands for what is promised for a certain time: idempotency keys and leases."""

from abc import ABC, abstractmethod

from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, Appended, DedupeId, Duplicate
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.sim.clients.publishers import Request
from tests.sim.clients.timed import CONSUMER, TOPIC
from tests.sim.run import Run
from tests.sim.world.cluster import Host
from tests.sim.world.time import Violation


class PromiseCommands(ABC):
    """A mixin of the story player."""

    run: Run

    def __init__(self) -> None:
        self._markers: dict[str, bytes] = {}
        self._lease_count = 0

    @abstractmethod
    def _host(self, name: str) -> Host: ...

    def _window(self, seconds: str, via: str) -> None:
        """Creates the topic with this deduplication window."""
        given = TopicSettings(dedupe_window_ms=int(seconds) * 1000)
        self._submit(via, SetTopic(0, TOPIC, ANY_VERSION, is_change=False, given=given))

    def _key(self, key: str, via: str) -> None:
        """Publishes with an idempotency key. A key always has the same message."""
        record = pack_record(b'"' + self._markers.setdefault(key, self.run.clients.next_marker("m")) + b'"')
        self._submit(via, AppendDeduped.of(Append(0, TOPIC, 0, 0, 1, record, False), DedupeId(key, 0)))

    def _lease(self, seconds: str, via: str) -> None:
        """Leases one message, as a new worker each time."""
        self._lease_count += 1
        nonce = self._lease_count.to_bytes(16, "big")
        self._submit(via, LeasePull(0, TOPIC, CONSUMER, 1, 1 << 20, int(seconds) * 1000, 0, nonce, 100))

    def _submit(self, via: str, operation: ClientOperation) -> None:
        clients = self.run.clients
        clients.submit(self._host(via), operation, b"", 5000, _ignore)

    def _expect_stored(self, as_what: str) -> None:
        """Expects the last publish with a key to be `new`, or a `repeat`."""
        result = self.run.clients.ledger.requests[-1].result
        if not isinstance(result, Appended if as_what == "new" else Duplicate):
            raise Violation(f"a publish is answered with {result}, and should be {as_what}")

    def _expect_leased(self, count: str) -> None:
        """Expects the last pull to have leased this many messages."""
        result = self.run.clients.ledger.requests[-1].result
        if not isinstance(result, Leased) or sum(found.messages.count for found in result.ranges) != int(count):
            raise Violation(f"a pull is answered with {result}, and should be given {count}")


def _ignore(_request: Request) -> None:
    """Discards a response, which the ledger has recorded."""
