"""Later stages: a topic with jobs of open flows refuses new work in place of holding back its own jobs (P29).

Only the end of a flow frees the room of its results and of its waiting final job. If other jobs waited for that room,
they would keep the workers from the flow's remaining jobs behind them. So their writes pass (`Claim.is_awaited`). Their
topic then records the *later stage* that is full, and takes no new work until that stage has room again.
"""

from collections.abc import Iterable, Sequence

from falconq_cluster.server.machine.commands.append import Append, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.operations.delayed.waiting import due_ms_of, refusal_of_more
from falconq_cluster.server.machine.room.admission import refusal_of_full, refusal_of_remains
from falconq_cluster.server.machine.room.rule import LATER_STAGE, NEW_WORK
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction

_FULL_STAGES_MAX = 16
"""A topic names at most this many full stages. Any one holds new work back, and others are noted afterwards."""


def refusal_of_jobs(
    tx: Transaction, topic: TopicState, parts: Sequence[Append | Part], kept_count: int = 0
) -> Refused | None:
    """Returns a refusal if the topic has no room for new jobs, or is closed to them because a later stage has none.

    A topic is never closed to the writes of topics with open flows. If an awaited write passes, the topic of its job
    records the stages that are full.
    """
    source = tx.state.topics.get(tx.claim.source)
    is_of_flows = tx.claim.is_awaited or (source is not None and source.is_awaited(tx.elapsed_ms))
    refusal = None if is_of_flows else refusal_of_later_stage(tx, topic)
    refusal = refusal or refusal_of_full(tx, topic, parts, kept_count)
    if refusal is None and tx.claim.is_awaited and source is not None:
        is_delayed = any(isinstance(part, Part) and due_ms_of(tx, part) for part in parts)
        own = (topic.name,) if is_delayed or refusal_of_remains(tx, topic) else ()
        _record(tx, source, (*source.full_stages, *own, *topic.full_stages))
    return refusal


def refusal_of_later_stage(tx: Transaction, topic: TopicState) -> Refused | None:
    """Returns a refusal if a stage that the topic has recorded is still full. Otherwise the topic forgets them all."""
    for name in topic.full_stages if topic.is_awaited(tx.elapsed_ms) else ():
        if (refusal := _refusal_of_stage(tx, name)) is not None:
            text = f"until then, topic {topic.name!r} takes no new work, because its jobs lead to {name!r}"
            # A flow may end at any moment, so the time until the stage has room is unknown.
            details = {key: value for key, value in refusal.details.items() if key != "retryAfterMs"}
            return Refused(refusal.code, f"{refusal.detail}; {text}", details | {LATER_STAGE: name})
    _record(tx, topic, ())
    return None


def _refusal_of_stage(tx: Transaction, name: str) -> Refused | None:
    if (stage := tx.state.topics.get(name)) is None:
        return None
    return refusal_of_remains(tx, stage) or (refusal_of_more(tx, stage, 1, NEW_WORK) if stage.delayed_count else None)


def _record(tx: Transaction, topic: TopicState, names: Iterable[str]) -> None:
    """Replaces the topic's full stages by those of these that are full."""
    full = tuple(name for name in dict.fromkeys(names) if _refusal_of_stage(tx, name))[:_FULL_STAGES_MAX]
    if full != topic.full_stages:
        topic.full_stages = full
        tx.topic_changed(topic)
