"""One completed request, and where its time went.

Rules:
- Times are readings of `Clock.monotonic_ns` on the node that accepted the request.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus

import msgspec

from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.entry_times import EntryTimes
from falconq_cluster.server.broker.api.response import Response, Subject
from falconq_cluster.server.gateway.http.routing import Request


def taken_of(about: Subject | None) -> Sequence[Deliveries] | None:
    """Returns the deliveries of a pull or consume, by topic, or None for any other request."""
    if isinstance(about, Deliveries):
        return (about,)
    return about if isinstance(about, list) else None


class CompletedRequest(msgspec.Struct, frozen=True):
    """A request with its response and its timestamps."""

    request: Request
    response: Response
    ended_ns: int
    entry: EntryTimes | None
    """The log entry that carried the request (for a batch, the last one). It is None for reads and refusals."""
    settled_entry: EntryTimes | None = None
    """The times of the log entry that settled the request's leases, or None if there is none or it is forgotten."""

    @property
    def started_ns(self) -> int:
        return self.request.started_ns

    @property
    def shown_variables(self) -> Mapping[str, str]:
        """The path variables without a token's name, because people paste the secret there by mistake."""
        return {name: value for name, value in self.request.variables.items() if name != "token"}

    @property
    def may_have_waited(self) -> bool:
        """Whether it may have been a long poll. This is false for a 5xx response, so `took_ns` counts all its time."""
        request, operation = self.request, self.request.operation
        asks_to_wait = "waitMs" in request.query or request.polls_stream
        is_plain_read = not operation.changes and not request.is_signed and not asks_to_wait
        return operation.may_wait and not is_plain_read and self.response.status < HTTPStatus.INTERNAL_SERVER_ERROR

    @property
    def took_ns(self) -> int:
        """The request's duration, without the time that it waited for messages."""
        if not self.may_have_waited:
            return self.ended_ns - self.started_ns
        return 0 if self.entry is None else self.ended_ns - self.entry.made_ns

    def stages_ns(self) -> dict[str, int]:
        """Returns the duration of each stage. A request that no log entry carried has no stages."""
        entry = self.entry
        if entry is None:
            return {}
        sync_ns = entry.sync_ended_ns - max(entry.sync_began_ns, entry.made_ns) if entry.sync_ended_ns else 0
        stages = {
            "queue": entry.made_ns - self.started_ns,
            "sync": sync_ns,
            "replication": entry.apply_began_ns - entry.made_ns - sync_ns,
            "apply": entry.applied_ns - entry.apply_began_ns,
            "answer": self.ended_ns - entry.applied_ns,
        }
        if self.may_have_waited:
            del stages["queue"]  # Most of it is the wait for messages.
        return {stage: max(stage_ns, 0) for stage, stage_ns in stages.items()}
