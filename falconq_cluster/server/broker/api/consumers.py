"""Requests and responses about consumers."""

from collections.abc import Mapping, Sequence

import msgspec

from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Start
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings
from falconq_cluster.server.machine.views.consumers import ConsumerView
from falconq_cluster.server.machine.views.history import Missing
from falconq_cluster.server.machine.views.positions import Position


class ConsumerRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Changes some settings of a consumer. The others keep their values, or take their defaults in a new consumer."""

    topic: str
    consumer: str
    given: ConsumerSettings
    later: LaterConsumerSettings = LaterConsumerSettings()
    is_change: bool = False
    """Whether the consumer must exist."""
    deadline_ms: int


class SeekRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A new position for a consumer."""

    topic: str
    consumer: str
    to: Start | Mapping[int, int]
    """A mapping has an offset for one or more partitions. The others continue at their oldest unfinished messages."""
    deadline_ms: int


class Positions(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A consumer's position in each partition."""

    levels: Sequence[str]
    partitions: Sequence[Position]
    index: int


class ConsumerInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A consumer's settings and progress."""

    topic: str
    levels: Sequence[str]
    view: ConsumerView
    log_time_ms: int
    index: int
    """Log index of the state shown."""
    is_new: bool = False
    missing: Sequence[Missing] = ()
    """After a seek or a creation, the partitions that no longer have all messages from the new position on."""
    moves: Sequence[tuple[int, int, int]] = ()
    """After a seek, each partition with the offset of its oldest unfinished message before and after."""
    unchanged: str | None = None
    """Why a seek or a change of settings had nothing to do."""
    error_job_ids: Sequence[str | None] = ()
    """For each error in `view.errors`, the id of the last job that had it, or None if that job is no longer stored.

    In a long list of consumers, this is filled only for the first ones.
    """
    workload: int | None = None
    """The number of jobs that are running or due. Lists of consumers leave this None."""
    oldest_returned_ms: int | None = None
    """The log time at which the oldest message that waits for redelivery was published.

    Lists of consumers leave this None.
    """
