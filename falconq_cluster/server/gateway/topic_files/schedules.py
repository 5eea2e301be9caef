"""Compares a declaration's schedules with the cluster's. A schedule is replaced whole, and its set may drop it."""

from collections import defaultdict
from typing import Any

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.schedule_sets import SET_HEADER, dropped_from, set_of
from falconq_cluster.common.units import DAY_MS
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.gateway.parsing.schedule_settings import ScheduleBody
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.wanted import Change, Declaration, Wanted

_PAGE_SIZE = 100
_encode = msgspec.json.Encoder(order="sorted").encode
"""Values are compared as JSON, because 1 equals True in Python."""
_decode = msgspec.json.Decoder(float_hook=float).decode


class _Listed(msgspec.Struct, frozen=True):
    topic: str
    schedule: str
    headers: dict[str, str] | None = None


class _SchedulePage(msgspec.Struct):
    schedules: list[_Listed]
    next: str | None


async def schedule_body(cluster: Cluster, wanted: Wanted) -> dict[str, Any]:
    """Returns the request that sets the schedule. Only a priority of digits needs the topic's levels."""
    topic = None
    if str(wanted.settings.get("priority")).isdigit():
        topic = await cluster.api.find(f"/v1/topics/{wanted.topic}")
    return wanted.schedule_settings(() if topic is None else topic["levels"])


async def schedule_change(cluster: Cluster, wanted: Wanted) -> Change | None:
    """Returns how the schedule differs, if it does. Raises: FalconQError."""
    before = await cluster.api.find(wanted.path)
    if before is None:
        return Change(wanted, None, wanted.settings)
    body = msgspec.json.encode(await schedule_body(cluster, wanted))
    after = _decode(msgspec.json.encode(msgspec.json.decode(body, type=ScheduleBody)))
    del after["workQueue"], after["keepOutcome"]  # A file can't have them, and a schedule does not store them.
    after["timeZone"] = after["cron"] and (after["timeZone"] or "UTC")
    after["headers"] = after["headers"] or None
    if after["onFailure"] and after["keepOutcomeMs"] is None and before.get("keepOutcomeMs") == DAY_MS:
        del after["keepOutcomeMs"]  # The node has chosen it.
    other = {field: value for field, value in after.items() if _encode(value) != _encode(before.get(field))}
    return Change(wanted, before, other) if other else None


async def deletions(cluster: Cluster, declaration: Declaration) -> list[Change]:
    """Returns the schedules that their sets have dropped. One that another document still declares is kept.

    Raises: ValueError if a declared schedule belongs to another set; FalconQError.
    """
    if not declaration.schedule_sets:
        return []
    declared: set[tuple[str, str]] = set()
    by_set: defaultdict[str | None, list[tuple[str, str]]] = defaultdict(list)
    for each in declaration.others:
        if each.schedule is not None:
            headers = each.settings.get("headers") or {}
            by_set[headers.get(SET_HEADER)].append((each.topic, each.schedule))
            declared.add((each.topic, each.schedule))
    existing = await _schedules_in_sets(cluster)
    changes = []
    for name in declaration.schedule_sets:
        for dropped in dropped_from(name, by_set[name], existing):
            if (dropped.topic, dropped.schedule) not in declared:
                wanted = Wanted(dropped.topic, None, {}, schedule=dropped.schedule)
                changes.append(Change(wanted, {}, {}, is_deletion=True))
        await cluster.rest()
    return changes


async def _schedules_in_sets(cluster: Cluster) -> list[_Listed]:
    """Returns the schedules that belong to any set, of every topic that the token may read."""
    found = []
    for topic in await _topics_with_schedules(cluster):
        if cluster.caller.may(Role.CONSUME, topic):
            found += [each for each in await _schedules_of(cluster, topic) if set_of(each) is not None]
    return found


async def _topics_with_schedules(cluster: Cluster) -> list[str]:
    found: list[str] = []
    query = f"max={_PAGE_SIZE}"
    while True:
        page = _decode(await cluster.api.read("/v1/topics", query))
        found += [each["topic"] for each in page["topics"] if each["stored"].get("schedules")]
        if page["next"] is None:
            return found
        query = f"max={_PAGE_SIZE}&after={page['next']}"


async def _schedules_of(cluster: Cluster, topic: str) -> list[_Listed]:
    found: list[_Listed] = []
    query = f"max={_PAGE_SIZE}"
    while True:
        try:
            body = await cluster.api.read(f"/v1/topics/{topic}/schedules", query)
        except FalconQError as error:
            if error.code.code != "topic_not_found":
                raise
            return found
        page = msgspec.json.decode(body, type=_SchedulePage)
        found += page.schedules
        if page.next is None:
            return found
        query = f"max={_PAGE_SIZE}&after={page.next}"
