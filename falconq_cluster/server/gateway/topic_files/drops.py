"""Finds the changes of a declaration that would drop unfinished messages, so that `apply` can leave them out.

An operator raises a limit to save a backlog, and the next Helm upgrade or start of a program applies the unchanged file
again. A change counts if it tightens a limit that drops, and the topic exceeds that limit now. A node doesn't show
where in a topic the unfinished messages lie, so any of them is then taken to be at risk.
"""

import math
from dataclasses import replace
from datetime import datetime
from typing import Any

import msgspec

from falconq_cluster.common.units import SECOND_MS
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.gateway.parsing.topic_settings import WORK_QUEUE
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.trial import Trial
from falconq_cluster.server.gateway.topic_files.wanted import Change
from falconq_cluster.server.machine.stored_settings import REJECT, Retention, TopicConfig
from falconq_cluster.server.sqs.queue_settings import RETENTION

_LIMITS = frozenset({"retention", "overflow", WORK_QUEUE, RETENTION})
"""These settings decide together what a topic or an SQS queue drops, so they are left out together."""
_CONSUMERS_READ_MAX = 1000


class _Consumer(msgspec.Struct, rename="camel"):
    lag: dict[str, int]
    oldest_age_ms: dict[str, int | None]
    in_flight: int
    returned: int

    @property
    def unsettled_count(self) -> int:
        return self.in_flight + self.returned


class _Consumers(msgspec.Struct):
    consumers: list[_Consumer]


class _Message(msgspec.Struct):
    timestamp: datetime


class _Messages(msgspec.Struct):
    messages: list[_Message]


async def split_off_drops(cluster: Cluster, change: Change) -> list[Change]:
    """Returns the change, or else its harmless part and the part that is left out. Raises: FalconQError."""
    limits = {name: value for name, value in change.settings.items() if name in _LIMITS}
    if not limits or change.before is None:
        return [change]
    count = await _count_at_risk(cluster, replace(change, settings=limits))
    if not count:
        return [change]
    left_out = replace(change, settings=limits, at_risk_count=count)
    others = {name: value for name, value in change.settings.items() if name not in limits}
    return [replace(change, settings=others), left_out] if others else [left_out]


async def _count_at_risk(cluster: Cluster, change: Change) -> int:
    """Returns how many unfinished messages the change could drop now, as the consumer that has most counts them."""
    tightened = await _tightened(cluster, change)
    if tightened == Retention():
        return 0
    topic = msgspec.json.decode(await cluster.api.read(f"/v1/topics/{change.wanted.topic}"))
    stored = topic["stored"]
    readers = await _consumers(cluster, topic)
    counts = [sum(each.lag.values()) + each.unsettled_count for each in readers]
    count: int = max(counts, default=stored["messages"])
    if 0 < tightened.messages < stored["messages"]:
        return count
    if 0 < tightened.bytes < stored["bytes"] + stored["outcomeBytes"]:
        return count
    if count and tightened.ms and tightened.ms < await _oldest_ms(cluster, topic, readers):
        return count
    return 0


async def _tightened(cluster: Cluster, change: Change) -> Retention:
    """Returns the limits that drop unfinished messages after the change, and did not, or were higher."""
    if change.wanted.queue is not None:
        assert change.before is not None
        seconds = _if_tighter(int(change.before[RETENTION]), int(change.settings[RETENTION]))
        return Retention(ms=seconds * SECOND_MS)
    configs = await Trial(cluster).configs_around(change)
    if configs is None:
        return Retention()
    old, new = map(_dropping, configs)
    return Retention(
        ms=_if_tighter(old.ms, new.ms),
        bytes=_if_tighter(old.bytes, new.bytes),
        messages=_if_tighter(old.messages, new.messages),
    )


def _dropping(config: TopicConfig) -> Retention:
    """Returns those of the topic's limits that drop unfinished messages."""
    return Retention() if config.overflow == REJECT else config.retention


def _if_tighter(old: int, new: int) -> int:
    """Returns the new limit if it is tighter, and otherwise 0, which means no limit in the arguments too."""
    return new if new < (old or math.inf) else 0


async def _consumers(cluster: Cluster, topic: dict[str, Any]) -> list[_Consumer]:
    """Returns all consumers, or none if they can't all be read. Every stored message then counts as unfinished."""
    if not cluster.caller.may(Role.CONSUME, topic["topic"]):
        return []
    page = await cluster.api.read(f"/v1/topics/{topic['topic']}/consumers", f"max={_CONSUMERS_READ_MAX}")
    found = msgspec.json.decode(page, type=_Consumers).consumers
    return found if len(found) >= topic["stored"]["consumers"] else []


async def _oldest_ms(cluster: Cluster, topic: dict[str, Any], readers: list[_Consumer]) -> float:
    """Returns an upper bound of the age of the oldest unfinished message."""
    if readers and not any(each.unsettled_count for each in readers):
        return max(age or 0 for each in readers for age in each.oldest_age_ms.values())
    if not cluster.caller.may(Role.CONSUME, topic["topic"]):
        return math.inf
    times = []
    for number in range(topic["partitions"]):
        page = await cluster.api.read(f"/v1/topics/{topic['topic']}/messages", f"max=1&partitionID={number}")
        times += [each.timestamp for each in msgspec.json.decode(page, type=_Messages).messages]
    if not times:
        return math.inf
    return cluster.clock.wall_ms() - min(times).timestamp() * SECOND_MS
