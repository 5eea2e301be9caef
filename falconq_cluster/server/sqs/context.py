"""What the handler of an action knows about its request, besides the parameters."""

from typing import Protocol

from multidict import MultiMapping

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.api.response import Settlement, Subject
from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.machine.views.sqs_queues import QueueView

Result = dict[str, object]
"""The members of a response, by their names in the JSON protocol."""


class QueueContext(Protocol):
    """One authenticated request about a queue, on any port."""

    caller: Caller
    queue_name: str
    topic: str
    """The topic of the queue. It is empty for ListQueues, and so is `queue_name`."""
    deadline_ms: int
    index: int | None
    """The handler may set this log index, which becomes `Response.index`."""


class RequestContext(QueueContext, Protocol):
    """One authenticated request at the SQS port."""

    about: Subject | None
    settlement: Settlement | None
    """The handler may set `about` and `settlement`, which mean the same as in `Response`."""
    queue: QueueView | None
    """The handler sets this to the request's queue, so that trace spans can show the SQS ids of the messages."""
    wait: Wait | None
    all_headers: MultiMapping[str]

    @property
    def region(self) -> str:
        """The region that the client is configured for. It only appears in ARNs."""

    @property
    def trace_header(self) -> str | None:
        """The request's X-Ray trace context."""

    def url_of(self, queue: str) -> str:
        """Returns the URL at which this client reaches the queue."""
