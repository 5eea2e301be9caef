"""What the home of a topic knows about a request that another node has relayed to it."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from falconq_cluster.errors import FalconQError


class Placement(IntEnum):
    """What a response says about the request's topic."""

    HERE = 0
    ELSEWHERE = 1
    """Nothing was done, because the request belongs to another shard."""
    FENCED = 2
    """Nothing was done, and no other member would do it either."""
    UNFIT = 3
    """Nothing was done, but another member may do it.

    Only SQS needs this value, because its status 503 can also mean that the outcome is unknown.
    """


class Hop(msgspec.Struct, array_like=True):
    """The metadata that travels with a relayed request."""

    client: str = ""
    """The IP address of the client."""
    remaining_ms: int = 0
    """The time until the request's deadline, not counting a long poll."""
    position: int = 0
    """The position of the directory by which the request was routed."""
    waited_ms: int = 0
    """How long the request has already waited for messages in another shard."""
    signer: bytes | None = None
    """The digest of the token that signed an SQS request. It is empty without a token, and None for other requests."""
    placement: Placement = Placement.HERE
    """The home sets this for its response."""
    is_hurried: bool = False
    """Whether the relaying node is stopping, so that a long poll is cut short."""
    traceparent: str = ""
    """It names the span of the relaying node, if that node traces the request."""
    origin: str = ""
    """The cluster id of the relaying node. Release 0.2.0 sends none."""
    knows_unfit: bool = False
    """Whether the relaying node can read `Placement.UNFIT`. Releases before 0.6.0 can't."""

    def note_refusal(self, error: FalconQError) -> None:
        """Tells the relaying node if another member may serve the request that has ended with this error."""
        if self.knows_unfit and error.code.code in ("not_ready", "no_leader"):
            self.placement = Placement.UNFIT
