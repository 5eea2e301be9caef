"""Checks that a topic has an overflow that drops only if somebody has chosen it. An SQS queue drops, as at Amazon."""

from collections.abc import Sequence

from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.topics import SetTopic, TopicSet
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import REJECT
from tests.sim.world.time import Violation


class OverflowModel:
    def __init__(self) -> None:
        self._may_drop: dict[int, bool] = {}
        """By the number of a topic, whether somebody has chosen an overflow that drops."""

    def applied(self, state: State, outcomes: Sequence[tuple[AnyOperation, Result]]) -> None:
        """Follows one entry. Raises: Violation."""
        for operation, result in outcomes:
            is_set = isinstance(operation, SetTopic) and isinstance(result, TopicSet)
            if is_set and operation.given.overflow is not None and operation.topic in state.topics:
                self._may_drop[state.topics[operation.topic].number] = operation.given.overflow != REJECT
        for topic in state.topics.values():
            if topic.number not in self._may_drop:
                has_arrived = topic.receipt_number != topic.number
                self._may_drop[topic.number] = topic.config.overflow != REJECT if has_arrived else _is_queue(topic)
            if (topic.config.overflow != REJECT) != self._may_drop[topic.number]:
                raise Violation(f"nobody gave {topic.name} the overflow {topic.config.overflow}")


def _is_queue(topic: TopicState) -> bool:
    return topic.sqs is not None and topic.sqs.owns_topic
