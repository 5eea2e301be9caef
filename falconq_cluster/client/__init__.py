"""The Python client. `Client` and `AsyncClient` have the same methods; docs/clients/python.md shows how to use them."""

from falconq_cluster.client.answers import (
    Changed,
    Consumer,
    Crashes,
    DeadLetter,
    KeyBacklog,
    KeyLimit,
    Keys,
    Lease,
    Message,
    Page,
    Published,
    Schedule,
    Settled,
    Topic,
)
from falconq_cluster.client.async_client import AsyncClient
from falconq_cluster.client.calls.messages import NewMessage
from falconq_cluster.client.calls.settlements import Completion, Extend, Nack, Postponement, Progress, Reject
from falconq_cluster.client.calls.topic_stream import StreamPage
from falconq_cluster.client.client import Client
from falconq_cluster.client.errors import BatchError, ProblemError, ProxyError, UnknownOutcome, Unreachable
from falconq_cluster.client.handlers import Handlers
from falconq_cluster.client.job_info import (
    Cause,
    ConnectedWorker,
    FlowProgress,
    FlowStatus,
    JobError,
    JobFailed,
    JobInfo,
    JobStatus,
    JobStep,
    JobSteps,
    JobUnknown,
    ListedFlow,
    ListedJob,
    NoResult,
    OpenQuestion,
    ReportedCause,
    Stage,
    WaitTimeout,
)
from falconq_cluster.client.leased import AsyncLeasedMessage, LeasedMessage
from falconq_cluster.client.producers.async_producer import AsyncProducer
from falconq_cluster.client.producers.producer import Producer
from falconq_cluster.client.question import Question
from falconq_cluster.client.queue import Queue
from falconq_cluster.client.spread import AsyncSpreadProducer, Spread, SpreadProducer
from falconq_cluster.client.workers.async_worker import AsyncWorker
from falconq_cluster.client.workers.handlers.watch import HandlersStuck
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.outcomes import Cancelled, Postpone, RejectMessage, RetryLater
from falconq_cluster.client.workers.worker import Worker

__all__ = (
    "AsyncClient",
    "AsyncLeasedMessage",
    "AsyncProducer",
    "AsyncSpreadProducer",
    "AsyncWorker",
    "BatchError",
    "Cancelled",
    "Cause",
    "Changed",
    "Client",
    "Completion",
    "ConnectedWorker",
    "Consumer",
    "Crashes",
    "DeadLetter",
    "Extend",
    "FlowProgress",
    "FlowStatus",
    "Handlers",
    "HandlersStuck",
    "Job",
    "JobError",
    "JobFailed",
    "JobInfo",
    "JobStatus",
    "JobStep",
    "JobSteps",
    "JobUnknown",
    "KeyBacklog",
    "KeyLimit",
    "Keys",
    "Lease",
    "LeasedMessage",
    "ListedFlow",
    "ListedJob",
    "Message",
    "Nack",
    "NewMessage",
    "NoResult",
    "OpenQuestion",
    "Page",
    "Postpone",
    "Postponement",
    "ProblemError",
    "Producer",
    "Progress",
    "ProxyError",
    "Published",
    "Question",
    "Queue",
    "Reject",
    "RejectMessage",
    "ReportedCause",
    "RetryLater",
    "Schedule",
    "Settled",
    "Spread",
    "SpreadProducer",
    "Stage",
    "StreamPage",
    "Topic",
    "UnknownOutcome",
    "Unreachable",
    "WaitTimeout",
    "Worker",
)
