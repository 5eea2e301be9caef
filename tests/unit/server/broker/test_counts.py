"""What a node counts of its messages has few labels, whatever users call their priorities."""

from falconq_cluster.server.broker.limits import BrokerMetrics
from falconq_cluster.server.broker.topic_counts import OTHER_PRIORITIES, PRIORITIES_MAX
from falconq_cluster.server.machine.commands.append import BatchPosition
from falconq_cluster.server.machine.stored_settings import TopicConfig


def test_messages_are_counted_by_the_names_of_their_priorities_and_those_of_too_many_names_together() -> None:
    metrics = BrokerMetrics()
    places = [BatchPosition(0, level, 0, 5) for level in (0, 1)]
    for number in range(PRIORITIES_MAX):
        metrics.count_published("t", places, TopicConfig(levels=("low", f"level {number}")))
    counts = metrics.published_counts
    assert (counts["low"], counts["level 0"]) == (5 * PRIORITIES_MAX, 5)
    assert len(counts) == PRIORITIES_MAX + 1
    assert sum(counts.values()) == 2 * 5 * PRIORITIES_MAX
    metrics.count_published("t", places, None)
    assert counts[OTHER_PRIORITIES] == 5 * 2 + 10
