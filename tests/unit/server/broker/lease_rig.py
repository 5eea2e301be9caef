"""Three brokers with a topic, and workers that pull from it under leases."""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.delivery.lease_ids import read_lease_id
from falconq_cluster.server.broker.delivery.settling import Settler
from falconq_cluster.server.machine.commands.deliver import LeasePull, LeaseSettled, Settle, SettleItem, SettleKind
from tests.unit.server.broker.loopback import Loopback, append, commands_of


class Worker:
    """One pull and its answer."""

    def __init__(
        self,
        pulls: Dispatcher,
        *,
        count: int = 1,
        wait_ms: int = 0,
        lease_ms: int | None = None,
        level_min: str | int | None = None,
        auto_commit: bool = False,
        attempt: str = "",
        follows_ack: bool = False,
        waits_for_room: bool = False,
        topic: str = "t",
        pull_id: str = "",
    ) -> None:
        self.answers: list[Deliveries | FalconQError] = []
        now_ms = pulls._engine.clock.monotonic_ms()
        self.poll = pulls.pull(
            PullRequest(
                topic=topic,
                consumer="c",
                count=count,
                wait_ms=wait_ms,
                lease_ms=lease_ms,
                level_min=level_min,
                auto_commit=auto_commit,
                attempt=attempt,
                follows_ack=follows_ack,
                waits_for_room=waits_for_room,
                pull_id=pull_id,
                deadline_ms=now_ms + wait_ms + 10_000,
            ),
            self.answers.append,
        )

    @property
    def answer(self) -> Deliveries:
        (answer,) = self.answers
        assert isinstance(answer, Deliveries), answer
        return answer

    @property
    def got(self) -> list[str]:
        return [delivery.message.decode() for delivery in self.answer.messages]

    @property
    def code(self) -> str:
        (answer,) = self.answers
        assert isinstance(answer, FalconQError)
        return answer.code.code

    def items(self, kind: SettleKind, ms: int = 0) -> list[SettleItem]:
        found = [lease for delivery in self.answer.messages for lease in read_lease_id(delivery.lease_id or "")]
        return [SettleItem(kind, *lease, ms) for lease in found]


class Rig:
    """A cluster of n1, who leads, and n2, and the pulls of each node."""

    def __init__(self) -> None:
        self.cluster = Loopback("n1", "n2", leader="n1")
        self.pulls = {name: Dispatcher(node.engine) for name, node in self.cluster.nodes.items()}
        self.settler = Settler(self.cluster["n2"].engine)
        self.cluster.settle()

    def publish(self, *messages: str, level: int = 0) -> None:
        self.cluster["n1"].submit(append(*messages, level=level))
        self.cluster.settle()

    def pull(self, node: str = "n1", **kwargs: object) -> Worker:
        worker = Worker(self.pulls[node], **kwargs)  # type: ignore[arg-type]
        self.cluster.settle()
        return worker

    def settle(self, node: str, items: list[SettleItem]) -> LeaseSettled:
        ask = self.cluster[node].submit(Settle(0, "t", "c", items))
        self.cluster.settle()
        assert isinstance(ask.outcome.result, LeaseSettled)
        return ask.outcome.result

    def pull_count(self) -> int:
        """Lease pulls in the log."""
        commands = [c for name in self.cluster.nodes for c in commands_of(self.cluster, name)]
        return sum(isinstance(operation, LeasePull) for command in commands for operation in command.operations)
