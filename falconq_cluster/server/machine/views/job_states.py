"""The statuses of a job, and the structs in which `JobViews` returns what has become of it."""

from collections.abc import Iterable, Sequence
from typing import Literal, get_args

import msgspec

from falconq_cluster.server.machine.commands.deliver import WorkerName
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.format.flow_rows import Awaited, Links, Steps
from falconq_cluster.server.machine.format.job_rows import NotesRow
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.waiting_steps import Awaits

Status = Literal[
    "running",
    "retrying",
    "waiting",
    "delayed",
    "dead",
    "expired",
    "cancelled",
    "purged",
    "dropped",
    "unknown",
    "acked",
    "skipped",
]
ORDER: tuple[Status, ...] = get_args(Status)
"""The overall status is the first of these that any consumer has. So it is `acked` only if no consumer has failed."""
ENDED = frozenset(ORDER[ORDER.index("dead") :])


class Forwarded(msgspec.Struct, frozen=True, gc=False):
    """What a job has forwarded for one consumer."""

    steps: Steps | None
    """The forwarded messages. This is None if the forward had only a final job and no steps."""
    links: Links

    @classmethod
    def of(cls, notes: NotesRow) -> Forwarded | None:
        return cls(notes.steps, notes.links) if notes.has_forwarded else None

    @property
    def order(self) -> Sequence[int]:
        """The indexes within `steps` of those that this job has forwarded, in the order of the forward."""
        return self.links.order or range(0 if self.steps is None else self.steps.count)

    @property
    def ids(self) -> list[str]:
        return [] if (steps := self.steps) is None else [f"{steps.log_index}.{steps.number + n}" for n in self.order]


class JobState(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What has become of a job for one consumer. All times are log times, and 0 if they are unknown or don't apply."""

    consumer: str
    """This is empty if the state is that of a job without consumers."""
    status: Status
    id: str
    """The id of the job's latest message, which is another one after a redrive."""
    position: MessagePosition | None = None
    """The position of the job's latest message, unless the job has ended."""
    tries: int | None = None
    """The tries of the job's latest message, without released and postponed ones. It is None if that is not known."""
    deliveries: int = 0
    """How often the latest message was delivered, including deliveries that were released or postponed.

    It is 0 unless the consumer has received the message and not settled it.
    """
    redrive_count: int = 0
    nonce: bytes = b""
    """The nonce of the pull that last leased the job, whose last bytes (the tag) identify the worker.

    For a job that has ended, it is only the tag.
    """
    worker: WorkerName | None = None
    """The worker that last leased the job, if its name is stored."""
    started_ms: int = 0
    """The start of the running delivery, or of the last one of a job that has ended."""
    running_ms: int | None = None
    """For how long it has been running, without the time of an outage."""
    lease_ends_ms: int = 0
    due_ms: int = 0
    """The time of the next try."""
    ended_ms: int = 0
    reason: str = ""
    """Why it is dead, or why a final job is skipped."""
    awaits: Awaits | None = None
    """What a delayed step waits for, apart from its due time."""
    question: str | None = None
    """The name of the question that awaits its answer."""
    awaiting_since_ms: int = 0
    error: str = ""
    traceback: str = ""
    """The error and the traceback of the last failure that reported them. An acknowledgement clears both."""
    earlier_error: str = ""
    """The last error of a job that has succeeded since."""
    progress: bytes = b""
    """This is JSON, or empty."""
    forwarded: Forwarded | None = None
    replaced: tuple[Forwarded, ...] = ()
    """What the job had forwarded in earlier runs, if it has succeeded again after a seek."""
    postponed_for: str = ""
    """The reason that the worker gave for postponing the job."""
    successor: str = ""
    """The id of the unique job that has replaced it."""
    is_cancelling: bool = False
    """Whether it is running, and was cancelled."""
    is_abandoned: bool = False
    """Whether the job was meant for the consumer, but is `skipped` for a seek, a deletion or a failed step."""
    is_lease_expired: bool = False
    """Whether it is retrying or dead because its worker did not settle it in time."""
    dead_letter: tuple[str, str] | None = None
    """The topic and the id of its dead letter, while that is retained."""
    result_key: bytes = b""
    """`JobViews.result` reads the result by this key. It is empty without a result."""
    result_error: str = ""
    """Why there is no result, although the worker has sent one."""

    @property
    def is_held(self) -> bool:
        return self.deliveries > 0


class JobFacts(msgspec.Struct, frozen=True, gc=False):
    """What is stored of a kept job's message, whether or not that is still there."""

    published_ms: int = 0
    key: str | None = None
    job_id: str = ""
    """If a redrive has made this message, the id with which the job was first published."""
    forwarded_by: tuple[str, str] | None = None
    """The topic and the id of the job of which it is a step."""
    first: JobRef | None = None
    """The first job of its flow, if it is a step."""
    awaited: Awaited | None = None
    """If it is a final job, the steps that it waits for."""
    is_awaited: bool = False
    """Whether it is a final job, or a step before one."""
    unique_key: str | None = None
    successor: JobRef | None = None
    """The job that stands for this one, which has yielded its unique key."""


class JobView(msgspec.Struct, frozen=True, gc=False):
    together: JobState
    """The state for the requested consumer or, if none was requested, for one that has the overall status."""
    consumers: list[JobState]
    """These are sorted by name. They include deleted consumers that had settled the job."""
    keep_ms: int
    """This is 0 if the outcome is not kept."""
    last_position: MessagePosition
    """The position of the message with the requested id, or its last position if it was removed."""
    is_stored: bool
    expires_ms: int
    """The log time at which that message expires, or 0 if it does not or is delayed."""
    facts: JobFacts
    read_bytes: int
    """The size of the message's record batch, which the lookup may have had to read."""

    @property
    def position(self) -> MessagePosition | None:
        return self.last_position if self.is_stored else None


def overall_state(states: Iterable[JobState]) -> JobState:
    """Returns the one of several consumers' states that stands for the job."""
    return min(states, key=lambda each: (rank_of(each), not each.forwarded, not each.progress))


def rank_of(state: JobState) -> int:
    """Returns a rank by which the lowest of several states is the overall one.

    A job that its consumer should have run but has skipped (`is_abandoned`) ranks before `acked`, because it is no
    success.
    """
    return 2 * ORDER.index("acked") - 1 if state.is_abandoned else 2 * ORDER.index(state.status)
