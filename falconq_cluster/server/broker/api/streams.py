"""The request that opens an event stream, and the parts that the broker then yields."""

from collections.abc import Callable

import msgspec

from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.token_quota import TokenQuota
from falconq_cluster.server.broker.api.workers import WorkerInfo


class SeenDelivery(msgspec.Struct, frozen=True, gc=False):
    """The last delivery of an event stream that its client has seen."""

    number: int
    stream: bytes
    """The `Deliveries.stream` of that delivery. If it is empty, the most recent exclusive stream is resumed."""


class StreamRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Opens or resumes an event stream of a consumer."""

    topic: str
    consumer: str
    seen: SeenDelivery | None = None
    """Everything delivered up to this one is acknowledged; None acknowledges nothing."""
    is_shared: bool = False
    """Whether it runs alongside the consumer's other streams instead of replacing them."""
    lease_ms: int | None = None
    """Time after which messages of a broken stream are redelivered; None uses the consumer's setting."""
    is_auto_acked: bool = False
    """Whether the stream ends periodically, so that its client acknowledges what it has seen by resuming."""
    level_min: str | int | None = None
    token_quota: TokenQuota | None = None
    """`level_min` is the least urgent priority to deliver, and `token_quota` has the quotas of the caller's token."""
    has_lost_access: Callable[[str], bool] | None = None
    """As in `PullRequest`."""
    worker_info: WorkerInfo | None = None
    deadline_ms: int
    """Deadline for opening the stream."""


class StreamEnd(msgspec.Struct, frozen=True, gc=False):
    """The end of an event stream."""

    reason: str
    """Why the stream ends.

    With `draining`, the node is stopping, and the client should reconnect to another one. With `replaced`, another
    stream has taken over, or the consumer was deleted. With `deleted`, the topic was deleted. With `resume`, the client
    should reconnect, which acknowledges what was delivered. With `unauthenticated`, the token has ended, and the client
    is told nothing.
    """
    last: SeenDelivery | None = None
    """For `replaced`, the last delivery, by which the node recognizes the client if it reconnects."""


class StreamFull(msgspec.Struct, frozen=True, gc=False):
    """The notice that an event stream delivers nothing more until a lease of its consumer is settled."""

    leased_count: int
    in_flight_max: int
    is_new: bool
    """Whether the stream has only just become full."""


StreamPart = Deliveries | StreamFull | StreamEnd
"""An empty `Deliveries` is a heartbeat."""
