"""An HTTP response, as a handler of the gateway returns it, and as a node receives it from another shard."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from types import MappingProxyType

import msgspec

from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import ForwardRequest, Published
from falconq_cluster.server.broker.api.settlements import Settled, SettleRequest

JSON = "application/json"
PROBLEM_JSON = "application/problem+json"
EVENT_STREAM = "text/event-stream"
NO_HEADERS: Mapping[str, str] = MappingProxyType({})
Settlement = tuple[SettleRequest, Settled]


class PublishedBatch(msgspec.Struct, frozen=True, gc=False):
    """A batch that was published. The count includes its refused messages."""

    count: int


Subject = Published | PublishedBatch | Deliveries | list[Deliveries] | ForwardRequest


class Response(msgspec.Struct, frozen=True, gc=False):
    """One HTTP response. `index` is the log index that it reflects, or None for the node's applied index."""

    body: bytes
    status: int = 200
    content_type: str = JSON
    index: int | None = None
    headers: Mapping[str, str] = NO_HEADERS
    stream: AsyncGenerator[bytes] | None = None
    """The parts of a streamed response, sent in place of `body`. The connection closes after the last one."""
    about: Subject | None = None
    """What the request did, for traces. It is not sent."""
    settlements: Sequence[Settlement] = ()
    """The leases that an ack or a pull settled, for traces. It is not sent."""
