"""The two ways in which a delivery ends without a success: its message waits again, or leaves as a dead letter."""

from falconq_cluster.server.machine.delivery.consumers import add_in_flight, leave_run
from falconq_cluster.server.machine.delivery.facts import note_reported
from falconq_cluster.server.machine.delivery.progress import progress_of
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import DeadLettering
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


def wait_again(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, position: tuple[int, int], row: InFlightRow
) -> None:
    add_in_flight(tx, topic, consumer, position, row)
    if topic.outcomes.message_count and (row.error or row.traceback or row.has_progress):
        progress = progress_of(tx.key_store.rows, topic, consumer, position, row)
        note_reported(tx, topic, consumer.name, position, row, progress)


def dead_letter(
    tx: Transaction,
    topic: TopicState,
    consumer: ConsumerState,
    position: tuple[int, int],
    dead: InFlightRow,
    dead_lettering: DeadLettering,
    *,
    is_first_free: bool = False,
) -> None:
    """Moves the message to the dead letters; if the entry has no room, marks it for a later one.

    An ordered consumer's message also waits if another dead one is still waiting for room. Its dead letters must stay
    in order, because a redrive returns them in that order.
    """
    first = consumer.in_flight.first_dead() if tx.keeps_facts and consumer.config.ordering else None
    is_behind = first is not None and bool(first.row.reason) and (first.partition, first.offset) != position
    leave_run(tx, topic, consumer, position)
    consumer.in_flight.put(*position, dead)
    held = consumer.in_flight.get(*position)
    if held is not None and (is_behind or not dead_lettering.take(held, is_first_free=is_first_free)):
        wait_again(tx, topic, consumer, position, dead)
