"""Requests and responses about lists of jobs, and about actions on a selection of them."""

from collections.abc import Callable, Sequence

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.machine.views.job_lists import JobFilter, ListedJob, ListPosition, LiveStatus

STEPS_MAX = 10
"""A page of jobs or of filtered dead letters is read in at most this many parts, with other work in between."""
SELECTION_MAX = 400
"""One request acts on at most this many jobs or dead letters."""


class JobsRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A request for one page of a consumer's jobs that are not dead."""

    topic: str
    consumer: str
    status: LiveStatus
    wanted: JobFilter
    start: ListPosition
    limit: int
    end: int | None = None
    """Where the list ends, as `broker/listings.py` describes it."""


class JobPage(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    jobs: Sequence[ListedJob]
    levels: Sequence[str]
    following: ListPosition | None
    """The `start` of the next page, or None on the last page."""
    scanned_count: int
    index: int


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """Jobs or dead letters of a topic, by their ids."""

    topic: str
    ids: Sequence[MessageId]
    deadline_ms: int
    check_topic: Callable[[str], None]
    check_queue: Callable[[str], None]
    """Both checks raise if the caller may not redrive from the given dead-letter topic or SQS dead-letter queue."""
    check_origin: Callable[[str, str], None] | None = None
    """Raises if the caller may not redrive from a dead-letter topic the dead letters of a topic that shares it.

    It takes the names of those two topics, and is None if the caller may do everything.
    """
    may_manage: Callable[[str], bool] = lambda _: True
    """Tells whether the caller has the role `manage` for a topic."""
    sees: Callable[[str], bool] = lambda _: True
    """Whether an error may name a topic to the caller."""


class FailedJob(msgspec.Struct, frozen=True):
    """A job or dead letter for which an action has failed. It is unchanged, unless the code is `unknown_outcome`."""

    id: str
    error: FalconQError


class ActionResult(msgspec.Struct, frozen=True, kw_only=True):
    count: int
    failed: Sequence[FailedJob]
    """These are in the order of the request."""
    index: int
    holder: str | None = None
    destination: str | None = None
    """The request's last redrive moved its dead letter from the topic `holder` to the topic `destination`."""
