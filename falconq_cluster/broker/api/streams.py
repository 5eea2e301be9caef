"""Event streams between gateway and broker: the request, and the parts that follow.

Rules:
- Those of `messages`: valid names, deadlines in `Clock.monotonic_ms`, errors raised.
"""

from __future__ import annotations

import msgspec

from falconq_cluster.broker.api.messages import Deliveries
from falconq_cluster.broker.api.shares import Share


class SeenDelivery(msgspec.Struct, frozen=True, gc=False):
    """The last delivery of an event stream that its client has seen."""

    number: int
    stream: bytes
    """`Deliveries.stream` of the delivery; empty resumes whatever exclusive stream was the last."""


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
    """Whether the stream ends now and then, so that its client resumes it and thereby acknowledges what it has seen."""
    level_min: str | int | None = None
    share: Share | None = None
    """Both as in `PullRequest`."""
    deadline_ms: int
    """Deadline for opening the stream."""


class StreamEnd(msgspec.Struct, frozen=True, gc=False):
    """The end of an event stream."""

    reason: str
    """`draining`: the node stops, reconnect to another one; `replaced`: another stream took over, or the consumer was
    deleted; `deleted`: the topic was deleted; `resume`: reconnect, which acknowledges what was delivered."""
    last: SeenDelivery | None = None
    """With `replaced`: the last delivery, by which the client is known again."""


class StreamFull(msgspec.Struct, frozen=True, gc=False):
    """An event stream delivers nothing more until a lease of its consumer is settled."""

    leased_count: int
    in_flight_max: int
    is_new: bool
    """False while this goes on."""


StreamPart = Deliveries | StreamFull | StreamEnd
"""An empty `Deliveries` is a heartbeat."""
