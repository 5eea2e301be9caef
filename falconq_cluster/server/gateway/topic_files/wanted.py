"""What a valid declaration asks for, and how the cluster differs from it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from falconq_cluster.common.only_consumer import UNNAMED
from falconq_cluster.common.setting_spellings import priority_among

type Warn = Callable[[str], object]


@dataclass(frozen=True, slots=True)
class Wanted:
    """The settings that the file gives to a topic, to one of its consumers or schedules, or to its SQS queue."""

    topic: str
    consumer: str | None
    settings: dict[str, Any]
    queue: str | None = None
    schedule: str | None = None

    @property
    def name(self) -> str:
        if self.queue is not None:
            return f"queue {self.queue}"
        if self.schedule is not None:
            return f"schedule {self.topic}/{self.schedule}"
        if self.consumer == UNNAMED:
            return f"the consumer of topic {self.topic}"
        return f"topic {self.topic}" if self.consumer is None else f"consumer {self.topic}/{self.consumer}"

    @property
    def is_topic(self) -> bool:
        return self.consumer is None and self.queue is None and self.schedule is None

    @property
    def path(self) -> str:
        """Its path in the HTTP API. Valid names need no escapes."""
        topic = f"/v1/topics/{self.topic}"
        if self.queue is not None:
            return f"{topic}/sqs-queue"
        if self.schedule is not None:
            return f"{topic}/schedules/{self.schedule}"
        return topic if self.consumer is None else f"{topic}/consumers/{self.consumer}"

    def schedule_settings(self, levels: Sequence[str]) -> dict[str, Any]:
        """Returns the body of the schedule for a topic with these levels."""
        return self.settings | {"priority": priority_among(levels, self.settings.get("priority"))}


@dataclass(frozen=True, slots=True)
class Document:
    """What one YAML document or one mapping says, and its name for warnings."""

    source: str
    wanted: list[Wanted]
    schedule_set: str | None


@dataclass(frozen=True, slots=True)
class Declaration:
    """All that some documents say."""

    queues: list[Wanted]
    """Each dead-letter queue comes before its sources. Queues are made first, because only a queue that creates its
    topic may set that topic's retention and fairness."""
    others: list[Wanted]
    """Each topic comes before its consumers, and all topics come before the schedules."""
    schedule_sets: tuple[str, ...]
    """The sets that they declare completely. A schedule's header names its set."""


@dataclass(frozen=True, slots=True)
class Change:
    """A topic, consumer, schedule or queue that differs from the declaration."""

    wanted: Wanted
    before: dict[str, Any] | None
    """The current settings, or None if it does not exist yet."""
    settings: dict[str, Any]
    """The settings that differ."""
    is_deletion: bool = False
    """Whether it is a schedule that its set no longer has."""
    at_risk_count: int = 0
    """How many unfinished messages it could drop. Unless this is 0, the change is left out."""
