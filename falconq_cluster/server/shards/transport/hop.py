"""What the home of a topic knows about a request that another node has relayed to it."""

from enum import IntEnum

import msgspec

from falconq_cluster.common.errors import FalconQError


class Placement(IntEnum):
    """Tells the relaying node whether the shard has handled the request, and if not, why."""

    HERE = 0
    ELSEWHERE = 1
    """Nothing was done, because the request belongs to another shard."""
    FENCED = 2
    """Nothing was done, because the topic is paused for a move. No other member would handle the request either."""
    UNFIT = 3
    """Nothing was done, because this member can't serve now. Another member may handle the request.

    Only SQS requests need this value, because for them the status 503 can also mean that the outcome is unknown.
    """


class Hop(msgspec.Struct, array_like=True):
    """The metadata that travels with a relayed request."""

    client: str = ""
    """The IP address of the client."""
    remaining_ms: int = 0
    """The time until the request's deadline, not counting a long poll."""
    position: int = 0
    """The number of the latest directory change that the relaying node knew when it chose the shard."""
    waited_ms: int = 0
    """How long the request has already waited for messages in another shard."""
    signer: bytes | None = None
    """The digest of the token that signed an SQS request. It is empty without a token, and None for other requests."""
    placement: Placement = Placement.HERE
    """The receiving shard sets this field, to say in its response whether it has handled the request."""
    is_hurried: bool = False
    """Whether the relaying node is stopping, so that a long poll is cut short."""
    traceparent: str = ""
    """It names the span of the relaying node, if that node traces the request."""
    origin: str = ""
    """The cluster id of the relaying node."""
    wants_unfit: bool = False
    """Whether the relaying node tries another member after `Placement.UNFIT`."""

    def note_refusal(self, error: FalconQError) -> None:
        """Tells the relaying node if another member may serve the request that has ended with this error."""
        if self.wants_unfit and error.code.code in ("not_ready", "no_leader"):
            self.placement = Placement.UNFIT
