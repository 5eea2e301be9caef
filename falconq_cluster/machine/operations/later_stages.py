"""Later stages: a topic with jobs of open flows refuses new work in place of holding back its own jobs (P29).

Only the end of a flow frees the room of its results and of its waiting final job. If other jobs waited for that room,
they would keep the workers from the flow's remaining jobs behind them. So their writes pass (`Claim.is_awaited`). Their
topic then records the *later stage* that is full, and takes no new work until that stage has room again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from falconq_cluster.machine.commands.append import Append, Part
from falconq_cluster.machine.commands.base import Refused
from falconq_cluster.machine.operations.admission import refusal_of_full, refusal_of_remains
from falconq_cluster.machine.operations.delayed.waiting import refusal_of_more
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.transaction import Transaction

LATER_STAGE = "laterStage"
"""The detail of a refusal that names the topic without room, if that is not the one which is written."""
_FULL_STAGES_MAX = 16
"""A topic names at most this many full stages. Any one holds new work back, and others are noted afterwards."""


def refusal_of_jobs(
    tx: Transaction, topic: TopicState, parts: Sequence[Append | Part], kept_count: int = 0
) -> Refused | None:
    """Returns a refusal if the topic or one of its later stages has no room for new jobs.

    If the write passes as awaited work, the topic of the writing job records the stages that are full.
    """
    if not tx.claim.is_awaited:
        return _refusal_of_later_stage(tx, topic) or refusal_of_full(tx, topic, parts, kept_count)
    if (refusal := refusal_of_full(tx, topic, parts, kept_count)) is None:
        own = (topic.name,) if refusal_of_remains(tx, topic) else ()
        _note(tx, (*own, *topic.full_stages))
    return refusal


def admit_final_beyond_limit(tx: Transaction, topic: TopicState | None) -> bool:
    """Whether a final job passes although open flows may have filled its topic. That is recorded as for other jobs."""
    if topic is None or not tx.claim.is_awaited or _refusal_of_stage(tx, topic.name) is None:
        return False
    _note(tx, (topic.name,))
    return True


def _refusal_of_later_stage(tx: Transaction, topic: TopicState) -> Refused | None:
    for name in topic.full_stages if topic.is_awaited(tx.elapsed_ms) else ():
        if (refusal := _refusal_of_stage(tx, name)) is None:
            continue
        if name == topic.name:
            return refusal
        text = f"until then, topic {topic.name!r} takes no new jobs, because its jobs lead to {name!r}"
        return Refused(refusal.code, f"{refusal.detail}; {text}", {**refusal.details, LATER_STAGE: name})
    return None


def _refusal_of_stage(tx: Transaction, name: str) -> Refused | None:
    stage = tx.state.topics.get(name)
    return None if stage is None else refusal_of_remains(tx, stage) or refusal_of_more(tx, stage, 1)


def _note(tx: Transaction, names: Iterable[str]) -> None:
    """Adds these stages to those of the writing job's topic, and drops all that have room again."""
    if (source := tx.state.topics.get(tx.claim.source)) is None:
        return
    known = dict.fromkeys((*source.full_stages, *names))
    full = tuple(name for name in known if _refusal_of_stage(tx, name))[:_FULL_STAGES_MAX]
    if full != source.full_stages:
        source.full_stages = full
        tx.topic_changed(source)
