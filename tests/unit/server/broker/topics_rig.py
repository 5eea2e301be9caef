"""Brokers with several topics, and pulls over all of them."""

import secrets
from collections.abc import Sequence

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest, TopicsPullRequest
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.delivery.topic_pulls import TopicsPull
from falconq_cluster.server.broker.limits import BrokerLimits
from tests.unit.server.broker.lease_rig import Rig as LeaseRig
from tests.unit.server.broker.loopback import Loopback, append


class Worker:
    """One pull over several topics, and its answer."""

    def __init__(self, rig: Rig, node: str, topics: Sequence[str], count: int, wait_ms: int, *, is_fair: bool) -> None:
        self.answers: list[Sequence[Deliveries] | FalconQError] = []
        each = PullRequest(
            topic="",
            consumer="",
            pull_id=secrets.token_hex(),
            count=count,
            wait_ms=wait_ms,
            deadline_ms=rig.cluster.clock.now_ms + wait_ms + 9_000,
        )
        request = TopicsPullRequest(consumers=[(topic, "c") for topic in topics], is_fair=is_fair, options=each)
        self.pull = TopicsPull(rig.pulls[node], rig.cluster[node].engine, request, self.answers.append)

    @property
    def answer(self) -> Sequence[Deliveries]:
        (answer,) = self.answers
        assert not isinstance(answer, FalconQError), answer
        return answer

    @property
    def got(self) -> list[tuple[str, str]]:
        return [(part.topic, each.message.decode()) for part in self.answer for each in part.messages]

    @property
    def reasons(self) -> dict[str, str | None]:
        return {part.topic: part.reason for part in self.answer}


class Rig(LeaseRig):
    """Topics a, b and c."""

    def __init__(self, *topics: str, limits: BrokerLimits | None = None) -> None:
        super().__init__()
        if limits is not None:
            self.cluster = Loopback("n1", "n2", leader="n1", limits=limits)
            self.pulls = {name: Dispatcher(node.engine) for name, node in self.cluster.nodes.items()}
            self.cluster.settle()
        for topic in topics:
            self.put(topic, '"old"')
        while topics and self.ask(*topics, count=100).got:
            pass

    def put(self, topic: str, *messages: str) -> None:
        self.cluster["n1"].submit(append(*messages, topic=topic))
        self.cluster.settle()

    def ask(self, *topics: str, node: str = "n2", count: int = 1, wait_ms: int = 0, is_fair: bool = False) -> Worker:
        worker = Worker(self, node, topics, count, wait_ms, is_fair=is_fair)
        self.cluster.settle()
        return worker
