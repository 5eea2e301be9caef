"""The steps of applying a declaration. All its changes are rehearsed and authorised before the first is made."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import Any

import msgspec

from falconq_cluster.client.calls import consumers, schedules, sqs_queues, topics
from falconq_cluster.client.calls.building import Ask
from falconq_cluster.client.errors import Forbidden, ScheduleNotFound
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.text import decode
from falconq_cluster.declarations.changes import Change, changes_of, schedule_body
from falconq_cluster.declarations.drops import split_off_drops
from falconq_cluster.declarations.permissions import denial
from falconq_cluster.declarations.queue_declarations import TAGS, attributes_of
from falconq_cluster.declarations.rehearsal import Rehearsal
from falconq_cluster.declarations.topic_file import Declaration, Wanted, merged, read_mapping, read_topic_file
from falconq_cluster.declarations.yaml_documents import Warn

Source = str | PathLike[str] | Mapping[str, Any]

log = logging.getLogger(__name__)


def apply(ask: Ask, source: Source | Sequence[Source], *, dry_run: bool, allow_drop: bool) -> list[dict[str, Any]]:
    """Takes all steps without asking, as `Client.apply` describes it."""
    documents = []
    for each in [source] if isinstance(source, str | PathLike | Mapping) else source:
        if isinstance(each, Mapping):
            documents.append(read_mapping(each, log.warning))
        else:
            documents += read_topic_file(decode(Path(each).read_bytes(), str(each)), str(each), log.warning)
    changes = plan(ask, merged(documents, log.warning), log.warning, dry_run=dry_run, allow_drop=allow_drop)
    if not dry_run:
        make(ask, to_make(changes), log.warning)
    return [msgspec.json.decode(msgspec.json.encode(each.as_json())) for each in changes]


def plan(
    ask: Ask, declaration: Declaration, warn: Warn, *, dry_run: bool, allow_drop: bool, has_token: bool = True
) -> list[Change]:
    """Returns the changes, and makes none. A dry run only warns of a missing role, as its token may be read-only.

    Without `allow_drop`, those that could drop unfinished messages are marked as left out.

    Raises: ValueError, with a line for each change that the cluster would refuse; ProblemError.
    """
    changes = list(changes_of(ask, declaration, warn))
    if not allow_drop:
        changes = [part for each in changes for part in split_off_drops(ask, each)]
    for each in changes:
        if each.at_risk_count:
            text = f"{each.wanted.name} keeps its limits, because the declared ones could drop unfinished messages"
            advice = "apply again once they are finished, or allow it with --allow-drop (in Python, allow_drop)"
            warn(f"{text}, of which it has {each.at_risk_count}; {advice}")
    if made := to_make(changes):
        _check(ask, made, warn, dry_run=dry_run, has_token=has_token)
    return changes


def to_make(changes: list[Change]) -> list[Change]:
    """Returns the changes that are not left out."""
    return [each for each in changes if not each.at_risk_count]


def _check(ask: Ask, changes: list[Change], warn: Warn, *, dry_run: bool, has_token: bool) -> None:
    """Rehearses and authorises the changes."""
    rehearsal = Rehearsal(ask)
    refusals = [
        f"{each.wanted.name}: {reason}\n"
        for each in changes
        if not each.is_deletion and (reason := rehearsal.refusal(each.wanted, each.settings, each.before))
    ]
    if refusals:
        raise ValueError(f"{''.join(refusals)}nothing was changed, because the cluster would refuse {_some(refusals)}")
    for each in changes:
        # Deleting a schedule needs the role that any change of its topic needs.
        wanted = Wanted(each.wanted.topic, None, {}) if each.is_deletion else each.wanted
        if (error := denial(ask, wanted, each.settings, has_token=has_token)) is None:
            continue
        text = f"{each.wanted.name}: {error.message}"
        if not isinstance(error, Forbidden):
            raise ValueError(f"{text}; nothing was changed")  # noqa: TRY004 (a message is too large)
        if not dry_run:
            raise Forbidden(f"{text}; nothing was changed", details=error.details)
        warn(f"this token could not change {text}")


def make(ask: Ask, changes: list[Change], warn: Warn) -> None:
    """Makes the changes in order. If one fails all the same, it says how many were made. Raises: ProblemError."""
    for made_count, each in enumerate(changes):
        wanted, settings = each.wanted, each.settings
        try:
            if wanted.queue is not None:
                ask(sqs_queues.put_queue(wanted.topic, attributes_of(settings), settings.get(TAGS)))
            elif wanted.schedule is not None and each.is_deletion:
                with suppress(ScheduleNotFound):  # Several processes may apply the same declaration at once.
                    ask(schedules.delete_schedule(wanted.topic, wanted.schedule))
            elif wanted.schedule is not None:
                ask(schedules.declare(wanted.topic, wanted.schedule, schedule_body(ask, wanted)))
            elif wanted.consumer is None:
                ask(topics.put_topic(wanted.topic, settings))
            else:
                ask(consumers.put_consumer(wanted.topic, wanted.consumer, settings))
        except FalconQError:
            warn(f"applied {made_count} of {_some(changes)}, and stopped at {wanted.name}")
            raise


def _some(changes: list[Any]) -> str:
    return "1 change" if len(changes) == 1 else f"{len(changes)} changes"
