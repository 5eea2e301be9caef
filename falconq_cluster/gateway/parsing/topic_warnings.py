"""Warns about changes to a topic's settings that are valid, but probably not what the user intended."""

from __future__ import annotations

from falconq_cluster.broker.api.topics import TopicBefore, TopicInfo, TopicRequest
from falconq_cluster.gateway.parsing.topic_settings import WORK_QUEUE
from falconq_cluster.machine.stored_settings import REJECT, Retention, TopicConfig, TopicSettings
from falconq_cluster.units import DAY_MS


def warnings_of(request: TopicRequest, before: TopicBefore, after: TopicInfo) -> list[str]:
    """Returns the warnings about a change. `after` is the topic with the change applied."""
    config, default_priority = after.config, after.later.default_priority
    if after.is_dead_letters:
        warnings = _of_dead_letters(request.given, before.retention, config)
    else:
        warnings = _of_work_queue(request, before, after) + _of_retention(request.given, before.retention, config)
    if not before.is_work_queue:
        warnings += warnings_of_consumers(after)
    if before.has_ordered_consumer and config.levels.index(default_priority or config.levels[0]) > before.default_level:
        warnings.append(
            "Messages without a priority now overtake those that were published before, even with the same key of an "
            "ordered consumer. To keep their order, raise 'defaultPriority' only while none of them waits."
        )
    return warnings


def warnings_of_consumers(topic: TopicInfo) -> list[str]:
    """Returns the warnings about a topic that has just gained a consumer, or has just been declared a work queue."""
    if not topic.later.is_work_queue or topic.consumer_count < 2:  # noqa: PLR2004
        return []
    return [
        (
            f"The work queue has {topic.consumer_count} consumers. Each of them runs every job, and a job stays until "
            "all have finished it. If you want one queue, delete the others with 'falconq consumer delete'."
        )
    ]


def _of_work_queue(request: TopicRequest, before: TopicBefore, after: TopicInfo) -> list[str]:
    warnings, age_ms = [], after.config.retention.ms
    is_wanted = before.is_work_queue if request.later.is_work_queue is None else request.later.is_work_queue
    if is_wanted and not (after.config.retention.acked and after.config.overflow == REJECT):
        warnings.append("With these settings it is not a work queue, which needs 'acked' and the overflow reject.")
    elif request.later.is_work_queue and not after.later.is_work_queue:
        warnings.append(
            f"'{WORK_QUEUE}' has only set 'retention.acked' and 'overflow', because some nodes have a release before "
            "0.6.0. Set it again after their upgrade, so that the topic keeps its dead letters and consumers."
        )
    elif is_wanted and request.later.is_work_queue is None and age_ms and not before.retention.ms:
        warnings.append(f"The work queue now drops unfinished jobs that are older than {_age_text(age_ms)}.")
    if before.is_work_queue and not after.later.is_work_queue and not after.may_drop_dead_letters:
        warnings.append(
            "Its dead letters no longer count toward its limits. If its dead-letter topic exists already, give that "
            "a 'retention' and the overflow drop-oldest, or nothing limits them."
        )
    if request.later.is_work_queue and after.later.is_work_queue and after.may_drop_dead_letters:
        warnings.append(
            "Its dead-letter topic has limits of its own that drop letters. To keep them, set that topic's "
            "'retention' to forever."
        )
    return warnings


def _of_dead_letters(given: TopicSettings, before: Retention, config: TopicConfig) -> list[str]:
    retention = config.retention
    if (given.retention, given.overflow) == (None, None) or not (retention.bytes or retention.messages):
        return []
    if config.overflow != REJECT:
        return _of_retention(given, before, config)
    return [
        (
            "This size does not limit the dead letters, because 'overflow' is reject. Only if they come from a work "
            "queue do they count toward its limits. To drop the oldest ones instead, set 'overflow' to drop-oldest."
        )
    ]


def _of_retention(given: TopicSettings, before: Retention, config: TopicConfig) -> list[str]:
    retention, warnings = config.retention, []
    if before.acked and not retention.acked:
        return [f"The new 'retention' has no 'acked', so finished jobs stay. To remove them, also set '{WORK_QUEUE}'."]
    is_limited = retention.bytes or retention.messages
    if retention.acked or not is_limited or (given.retention, given.overflow) == (None, None):
        return []
    if config.overflow == REJECT:
        warnings.append(
            "Finished jobs count toward 'retention', so the topic will refuse publishes although all jobs are done. "
            f"Set '{WORK_QUEUE}' to remove them."
        )
    if before.ms and not retention.ms:
        warnings.append(
            f"The new 'retention' replaces the age limit of {_age_text(before.ms)}, so only their size now "
            "removes messages. To have both limits, name both, such as 14d,10GB."
        )
    return warnings


def _age_text(ms: int) -> str:
    count, unit = (ms / DAY_MS, "day") if ms >= DAY_MS else (ms / 1000, "second")
    return f"{count:g} {unit}{'' if count == 1 else 's'}"
