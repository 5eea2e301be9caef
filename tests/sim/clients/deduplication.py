"""Publishers that retry with an idempotency key or a sequence number, and an operator who shortens the window."""

from functools import partial

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendDeduped, DedupeId
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.sim.clients.publishers import DONE, TOPICS, Request
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.time import Violation

GIVES_UP, RETRIES_AFTER_SUCCESS, SENDS_TWICE = 0.03, 0.15, 0.15
"""The probabilities that a publisher abandons a message, retries one that succeeded, and sends to two nodes at once."""
WINDOWS_MS = (1000, 2000, 8000)
"""These are shorter than a client's patience, so some retries arrive after the window."""
WINDOW_CHANGE_MS = 1500


class RetryingPublishers(Workload):
    """Publishers that retry each message on the basic topics until they know its outcome."""

    def start(self) -> None:
        for number in range(self._random.randint(2, 4)):
            self._soon(partial(self._publish, f"p{number}", 0 if number % 2 else 1), 10 * (number + 1))

    def _publish(self, name: str, sequence: int) -> None:
        """Sends a producer's next message, or one with its own key if `sequence` is 0."""
        marker = self._clients.next_marker("m")
        operation = self._clients.new_append(marker)
        if sequence:
            operation = replace(operation, topic=TOPICS[0])  # Sequence numbers count within one topic.
        self._try(name, marker, AppendDeduped.of(operation, DedupeId(name if sequence else marker.decode(), sequence)))

    def _try(self, name: str, marker: bytes, operation: AppendDeduped) -> None:
        random, sequence = self._random, operation.dedupe_id.sequence

        def then(request: Request) -> None:
            if request.code in ("key_reused", "dedupe_full"):
                raise Violation(f"the publish of {marker.decode()} with {operation.dedupe_id} gets {request.code}")
            if request.code == "sequence_gap" or random.random() < GIVES_UP:
                # A producer that skips a sequence number continues under another name.
                self._soon(partial(self._publish, f"{name}+", min(sequence, 1)), self._pace_ms)
            elif request.state != DONE or random.random() < RETRIES_AFTER_SUCCESS:
                self._soon(partial(self._try, name, marker, operation), self._pace_ms)
            else:
                self._soon(partial(self._publish, name, sequence + 1 if sequence else 0), self._pace_ms)

        if random.random() < SENDS_TWICE:
            self._submit(operation, ignore, marker)
        self._submit(operation, then, marker)


class WindowChanges(Workload):
    """An operator who keeps changing the deduplication windows of the basic topics."""

    def start(self) -> None:
        given = TopicSettings(dedupe_window_ms=self._random.choice(WINDOWS_MS))
        operation = SetTopic(0, self._random.choice(TOPICS), ANY_VERSION, is_change=False, given=given)
        self._submit(operation, lambda _request: self._soon(self.start, WINDOW_CHANGE_MS))
