"""The steps of applying a declaration. All its changes are tried and authorised before the first is made."""

from collections.abc import Sized

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.rendering.shapes import MissingAnswer
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.drops import split_off_drops
from falconq_cluster.server.gateway.topic_files.permissions import check_allowed
from falconq_cluster.server.gateway.topic_files.queues import TAGS, attributes_of
from falconq_cluster.server.gateway.topic_files.schedules import schedule_body
from falconq_cluster.server.gateway.topic_files.trial import Trial
from falconq_cluster.server.gateway.topic_files.wanted import Change, Warn


class _Warnings(msgspec.Struct):
    """The warnings in the response to a change."""

    warnings: list[str] = []
    missing: list[MissingAnswer] = []


async def with_drops_left_out(cluster: Cluster, changes: list[Change], warn: Warn) -> list[Change]:
    """Returns the changes, and marks those that could drop unfinished messages. Raises: FalconQError."""
    parts = []
    for change in changes:
        parts += await split_off_drops(cluster, change)
        await cluster.rest()
    for each in parts:
        if each.at_risk_count:
            text = f"{each.wanted.name} keeps its limits, because the declared ones could drop unfinished messages"
            advice = "apply again once they are finished, or allow it with --allow-drop (in Python, allow_drop)"
            warn(f"{text}, of which it has {each.at_risk_count}; {advice}")
    return parts


async def check_accepted(cluster: Cluster, changes: list[Change]) -> None:
    """Raises: ValueError, with a line for each change that the cluster would refuse; FalconQError."""
    trial = Trial(cluster)
    refusals = []
    for each in changes:
        reason = None if each.is_deletion else await trial.refusal(each)
        if reason:
            refusals.append(f"{each.wanted.name}: {reason}\n")
        await cluster.rest()
    if refusals:
        raise ValueError(f"{''.join(refusals)}nothing was changed, because the cluster would refuse {_some(refusals)}")


async def check_permitted(cluster: Cluster, changes: list[Change], warn: Warn, *, is_dry: bool) -> None:
    """A dry run only warns of a missing role, as its token may be read-only. Raises: ValueError, forbidden."""
    for each in changes:
        await cluster.rest()
        try:
            check_allowed(cluster, each)
        except FalconQError as error:
            text = f"{each.wanted.name}: {error.message}"
            if error.code.code != "forbidden":
                raise ValueError(f"{text}; nothing was changed") from error
            if not is_dry:
                raise FalconQError("forbidden", f"{text}; nothing was changed", details=error.details) from error
            warn(f"this token could not change {text}")


async def make(cluster: Cluster, changes: list[Change], warn: Warn) -> None:
    """Makes the changes in order. If one fails all the same, it says how many were made. Raises: FalconQError."""
    for made_count, each in enumerate(changes):
        try:
            if each.is_deletion:
                await _delete(cluster, each)
            else:
                await _put(cluster, each, warn)
        except FalconQError:
            warn(f"applied {made_count} of {_some(changes)}, and stopped at {each.wanted.name}")
            raise


async def _delete(cluster: Cluster, change: Change) -> None:
    try:
        await cluster.api.send("DELETE", change.wanted.path)
    except FalconQError as error:
        if error.code.code != "schedule_not_found":  # Several processes may apply the same declaration at once.
            raise


async def _put(cluster: Cluster, change: Change, warn: Warn) -> None:
    wanted = change.wanted
    body = change.settings
    subject = f"topic {wanted.topic}"
    if wanted.queue is not None:
        body = {"attributes": attributes_of(body), TAGS: body.get(TAGS, {})}
    elif wanted.schedule is not None:
        body = await schedule_body(cluster, wanted)
        subject = wanted.name
    response = msgspec.json.decode(await cluster.api.send("PUT", wanted.path, body), type=_Warnings)
    for warning in response.warnings:
        warn(f"{subject}: {warning}")
    for each in response.missing:
        warn(f"{subject}: partition {each.partition} no longer has all messages below offset {each.whole_from}")


def _some(changes: Sized) -> str:
    return "1 change" if len(changes) == 1 else f"{len(changes)} changes"
