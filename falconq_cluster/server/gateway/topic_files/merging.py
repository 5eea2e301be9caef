"""Merges valid documents into one declaration, and refuses what only contradicts itself once they are together."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.only_consumer import UNNAMED
from falconq_cluster.server.gateway.parsing.topic_settings import WORK_QUEUE, read_settings
from falconq_cluster.server.gateway.topic_files.queues import in_order
from falconq_cluster.server.gateway.topic_files.reading import DEPTH_MAX
from falconq_cluster.server.gateway.topic_files.wanted import Declaration, Document, Wanted, Warn
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX
from falconq_cluster.server.sqs.queue_settings import RETENTION


async def merged(documents: Sequence[Document], warn: Warn) -> Declaration:
    """Returns the documents as one. Of two values for a setting or a schedule, the later counts. Raises: ValueError."""
    queues: dict[str, Wanted] = {}
    others: list[Wanted] = []
    for each in await _latest(documents, warn):
        if each.queue is None:
            others.append(_with_work_queue(each))
        else:
            queues[each.queue] = each
        await asyncio.sleep(0)
    # A topic for dead letters can only be created after the topic that sends them. Schedules come last, because one
    # would otherwise create its `onFailure` topic without the declared settings.
    others.sort(key=lambda each: (each.schedule is not None, each.topic.endswith(DEAD_SUFFIX)))
    _refuse_contradictions(list(queues.values()), others)
    order = await in_order({name: each.settings for name, each in queues.items()})
    sets = dict.fromkeys(each.schedule_set for each in documents if each.schedule_set is not None)
    return Declaration([queues[name] for name in order], others, tuple(sets))


async def _latest(documents: Sequence[Document], warn: Warn) -> list[Wanted]:
    """Returns each thing once, with the last value of each setting."""
    found: dict[str, Wanted] = {}
    sources: dict[str, str] = {}

    def note(what: str, source: str, *, differs: bool) -> None:
        if differs:
            warn(f"{what} in {source} replaces another one in {sources[what]}")
        sources[what] = source

    for document in documents:
        for each in document.wanted:
            await asyncio.sleep(0)
            before = found.get(each.name, each).settings
            if each.schedule is not None:
                note(f"the {each.name}", document.source, differs=before != each.settings)
                found[each.name] = each
                continue
            for name, value in each.settings.items():
                note(f"the value of {name} for {each.name}", document.source, differs=before.get(name, value) != value)
            found[each.name] = replace(each, settings=before | each.settings)
    return list(found.values())


def _refuse_contradictions(queues: Sequence[Wanted], others: Sequence[Wanted]) -> None:
    retained = {each.topic for each in queues if RETENTION in each.settings}
    with_one_consumer = {each.topic for each in others if each.consumer == UNNAMED}
    for each in others:
        if each.topic in with_one_consumer and each.consumer not in (None, UNNAMED):
            raise ValueError(f"topic {each.topic} has both 'consumer' and 'consumers'; keep one of them")
        if each.topic in retained and "retention" in each.settings:
            raise ValueError(f"topic {each.topic} has a retention, and its queue a {RETENTION}; keep one of them")


def _with_work_queue(wanted: Wanted) -> Wanted:
    """Validates a work queue's merged settings. Its retention gets `acked`, because it may be sent without the word."""
    if not wanted.settings.get(WORK_QUEUE):
        return wanted
    # A node takes a body with all settings for an edited copy, and would let the others overrule the word.
    related = {name: value for name, value in wanted.settings.items() if name in (WORK_QUEUE, "retention", "overflow")}
    try:
        read_settings(msgspec.json.encode(related), depth_max=DEPTH_MAX)
    except FalconQError as error:
        raise ValueError(f"{wanted.name}: {error.message}") from error
    if "retention" not in wanted.settings:
        return wanted
    return replace(wanted, settings=wanted.settings | {"retention": wanted.settings["retention"] | {"acked": True}})
