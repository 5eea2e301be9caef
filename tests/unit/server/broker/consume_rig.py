"""Brokers with a topic, and clients that consume from it."""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.delivery.polls import Poll
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.machine.commands.deliver import Pull
from tests.unit.server.broker.loopback import Loopback, append, commands_of


class Consumer:
    """One consume and its answer."""

    def __init__(
        self,
        pulls: Dispatcher,
        *,
        batch: int = 1,
        wait_ms: int = 0,
        attempt: str = "",
        partition: int | None = None,
        consumer: str = "c",
        topic: str = "t",
    ) -> None:
        self.answers: list[Deliveries | FalconQError] = []
        self.poll: Poll = pulls.pull(
            PullRequest(
                is_consume=True,
                topic=topic,
                consumer=consumer,
                count=batch,
                partition=partition,
                wait_ms=wait_ms,
                attempt=attempt,
                deadline_ms=pulls._engine.clock.monotonic_ms() + wait_ms + 10_000,
            ),
            self.answers.append,
        )

    @property
    def batch(self) -> Deliveries:
        (answer,) = self.answers
        assert isinstance(answer, Deliveries), answer
        return answer

    @property
    def got(self) -> list[str]:
        return [message.message.decode() for message in self.batch.messages]

    @property
    def code(self) -> str:
        (answer,) = self.answers
        assert isinstance(answer, FalconQError)
        return answer.code.code


class Rig:
    """A cluster, and the consumes of each node."""

    def __init__(self, *names: str, leader: str = "n1", limits: BrokerLimits | None = None) -> None:
        self.cluster = Loopback(*names, leader=leader, limits=limits)
        self.pulls = {name: Dispatcher(node.engine) for name, node in self.cluster.nodes.items()}
        self.cluster.settle()

    def publish(self, *messages: str, node: str = "n1", level: int = 0) -> None:
        self.cluster[node].submit(append(*messages, level=level))
        self.cluster.settle()

    def consume(self, node: str = "n1", **kwargs: object) -> Consumer:
        return Consumer(self.pulls[node], **kwargs)  # type: ignore[arg-type]

    def consumed(self, node: str = "n1", **kwargs: object) -> Consumer:
        consumer = self.consume(node, **kwargs)
        self.cluster.settle()
        return consumer

    def pull_count(self) -> int:
        """Pulls in the log."""
        commands = [c for name in self.cluster.nodes for c in commands_of(self.cluster, name)]
        return sum(isinstance(operation, Pull) for command in commands for operation in command.operations)
