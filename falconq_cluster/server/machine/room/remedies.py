"""Chooses the one remedy that a full topic's refusal names, by what takes most of the limit."""

from falconq_cluster.server.machine.delivery.consumers import USED_GRAIN_MS
from falconq_cluster.server.machine.operations.keeping import keeps_unfinished, makes_room
from falconq_cluster.server.machine.operations.retention import left_for
from falconq_cluster.server.machine.room.rule import Usage
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


def remedy(tx: Transaction, topic: TopicState, usage: Usage, outcome_bytes: int) -> str:
    """Returns advice for a refusal. `outcome_bytes` is the part of `usage.remains` that is not dead letters."""
    letters, due = usage.remains - outcome_bytes, usage.backlog - usage.delayed
    if outcome_bytes > max(letters, usage.delayed, due):
        command = f"falconq topic delete-outcomes {topic.name}"
        return f"outcomes and unique keys take {outcome_bytes} bytes, so let them expire, or run '{command}'"
    if letters > due:
        return f"most of that is dead jobs, so retry them with 'falconq job retry {topic.name} --status dead'"
    if usage.delayed > due:
        return "most of that is delayed messages, so wait until they are due"
    if not due:
        return "send less at once"
    is_log = not topic.config.retention.acked
    if is_log and keeps_unfinished(tx.state, topic) and not topic.consumers:
        return "it has no consumers, so start a worker, or let it drop old messages with the overflow drop-oldest"
    if is_log and not makes_room(tx.state, topic):
        return "it keeps acknowledged messages, so make it a work queue"
    slowest = max(topic.consumers.values(), key=lambda each: (left_for(topic, each), each.name), default=None)
    if slowest is None:
        return "it has no workers, so start one"
    who = "it" if len(topic.consumers) == 1 else f"its consumer {slowest.name!r}"
    if slowest.is_paused or slowest.pause_at(tx.elapsed_ms) is not None:
        return f"{who} is paused, so resume it"
    if _has_no_workers(tx, slowest):
        return f"{who} has no workers, so start one" + ("" if who == "it" else " or delete the consumer")
    remedy = "wait for its workers" if slowest.rates is None else "check that its workers run, or raise its rate"
    return f"{who} has a backlog, so {remedy}"


def _has_no_workers(tx: Transaction, consumer: ConsumerState) -> bool:
    """A worker with a backlog holds a lease, unless a rate or the delay of a retry keeps the jobs from it."""
    is_held_back = consumer.rates is not None or bool(consumer.retries)
    is_unused = tx.elapsed_ms - consumer.used_ms >= 2 * USED_GRAIN_MS
    return not consumer.in_flight.is_leased_at(tx.elapsed_ms) and (is_unused or not is_held_back)
