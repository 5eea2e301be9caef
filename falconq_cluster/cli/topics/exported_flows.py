"""Finds the flows of exported jobs. A publish can't put a job back into its flow, so an export must name them."""

from functools import lru_cache

import msgspec

from falconq_cluster.client import Client
from falconq_cluster.client.errors import Forbidden, MessageNotFound, TopicNotFound
from falconq_cluster.client.job_info import JobAddress, JobInfo
from falconq_cluster.server.config.settings import Settings

_UNREADABLE = (Forbidden, MessageNotFound, TopicNotFound)
_CACHED_JOBS_MAX = 10_000
_KEEP_MS_MAX = int(Settings.model_fields["keep_outcome_ms_max"].default)


class FirstJob(JobAddress, frozen=True):
    """The earliest job of a flow that can be traced. If it can't be read, only its topic and id are known."""

    partition_key: str | None = None
    published_at: str | None = None
    keep_outcome_ms: int | None = None
    unique_key: str | None = None


class WaitingJob(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """What a consumer's list says of a job that has not ended, or of a blocked final job."""

    id: str
    keep_outcome_ms: int | None
    forwarded_by: JobAddress | None
    first_job: JobAddress | None


class WaitingJobs(msgspec.Struct, frozen=True):
    """One page of such a list."""

    jobs: list[WaitingJob]
    next: str | None


class ExportedFlows:
    """Traces the jobs of one topic back to the first jobs of their flows."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._earlier = lru_cache(_CACHED_JOBS_MAX)(self._read_earlier)
        self.broken: dict[FirstJob, None] = {}
        """The flows that have an unfinished step among the added jobs, in the order in which they were found."""

    def add(self, job: JobInfo | WaitingJob) -> int | None:
        """Notes the job's flow, and returns the `keepOutcomeMs` with which to publish the job again."""
        # A blocked final job has ended, but only for as long as nobody retries its steps.
        if (first := _earlier_of(job)) is not None and (isinstance(job, WaitingJob) or job.awaits or not job.ended):
            while not isinstance(first, FirstJob):
                first = self._earlier(first)
            self.broken[first] = None
        return _keep_ms(job)

    def _read_earlier(self, address: JobAddress) -> JobAddress:
        """Returns an earlier job of this one's flow, or else this one as a `FirstJob`."""
        try:
            job = self._client.job(address.topic, address.id)
        except _UNREADABLE:
            return FirstJob(address.topic, address.id)
        facts = job.partition_key, job.published_at, _keep_ms(job), job.unique_key
        return _earlier_of(job) or FirstJob(address.topic, address.id, *facts)


def _earlier_of(job: JobInfo | WaitingJob) -> JobAddress | None:
    """Returns the first job of a step's flow. A stored step may know only who has forwarded it."""
    return job.first_job or job.forwarded_by


def _keep_ms(job: JobInfo | WaitingJob) -> int | None:
    """Returns a `keepOutcomeMs` that a publish accepts. Flows that began before cluster version 14 have doubled it."""
    has_final_job = isinstance(job, JobInfo) and (job.final_job or any(each.final_job for each in job.consumers))
    is_in_flow = job.forwarded_by or has_final_job
    return min(job.keep_outcome_ms, _KEEP_MS_MAX) if is_in_flow and job.keep_outcome_ms else job.keep_outcome_ms
