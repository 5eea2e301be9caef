"""The interfaces that the gateway needs from its node besides the broker: tokens, SQS queues and the node's status.

Rules:
- Every failed service call raises a `FalconQError`.
- The methods of `NodeStatus` that only read return at once.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Protocol

import msgspec

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.api.access import Token, TokenRequest
from falconq_cluster.server.broker.api.activity import Activity
from falconq_cluster.server.broker.api.dead_letters import RedriveRequest
from falconq_cluster.server.broker.api.sqs_queues import QueueInfo
from falconq_cluster.server.machine.commands.access import ChangeRoles


class Begun(Protocol):
    """The running work on a client's request, such as a task or a proposal."""

    def cancel(self) -> object:
        """Cancels the work, because the client has disconnected."""


class QueueManager(Protocol):
    """The SQS queues, for the native routes; implemented by sqs/native.py."""

    async def queue(self, caller: Caller, topic: str) -> QueueInfo:
        """The topic's queue. Raises: topic_not_found."""

    async def declare(
        self, caller: Caller, topic: str, attributes: Mapping[str, str], tags: Mapping[str, str], *, deadline_ms: int
    ) -> QueueInfo:
        """Creates the queue, or changes these attributes and tags. Raises: bad_request, forbidden, other_shard."""

    async def redrive(self, caller: Caller, request: RedriveRequest) -> tuple[int, int | None]:
        """Returns the messages of the dead-letter queue `request.topic` to their sources.

        The result is their number, and the log index if anything has changed. Raises: bad_request, forbidden.
        """

    def check_may_redrive(self, caller: Caller, topic: str) -> None:
        """Raises: forbidden unless the caller may return the messages of this dead-letter queue to their sources."""


class TokenService(Protocol):
    """The cluster's access tokens; implemented by broker/access.py."""

    def tokens(self) -> Mapping[str, Token]:
        """Returns the tokens that this node knows, by name. It is the same object until one is created or revoked."""

    def now_ms(self) -> int:
        """The cluster's clock, by which tokens expire."""

    async def confirm(self) -> None:
        """Returns once this node knows all tokens that exist now. Raises: not_ready, no_leader, overloaded."""

    async def refresh_briefly(self) -> bool:
        """Works like `confirm`, but waits only briefly, and returns whether it succeeded."""

    async def create_token(self, request: TokenRequest) -> tuple[Token, int]:
        """Creates a token, and returns it with the log index of its creation. Raises: already_exists, overloaded."""

    async def change_roles(self, change: ChangeRoles, *, deadline_ms: int) -> int:
        """Returns the log index of the change. Raises: token_not_found, precondition_failed."""

    async def revoke_token(self, name: str, *, deadline_ms: int) -> int:
        """Revokes the token, and returns the log index of the revocation. Raises: token_not_found."""

    async def withdraw_token(self, name: str, *, deadline_ms: int) -> int:
        """Works like `revoke_token`, but the token's secret may be used again."""


class ClusterEvent(msgspec.Struct, frozen=True, order=True, gc=False):
    """Something that happened to the cluster. Its fields are equal on all nodes, so all sort events alike."""

    at_ms: int
    node: str
    """The member that observed the event. It is empty if the event came from applying a log entry."""
    number: int
    """Orders events of the same millisecond. It is the observing member's event counter, or the log entry's index."""
    id: str
    event: str
    """The stable name of this kind of event, such as `leader_changed`."""
    text: str
    """A sentence for people."""
    topic: str = ""
    """If this is set, only callers that may see this topic are shown the event."""


class NodeStatus(Protocol):
    """What the node knows about itself and the cluster."""

    @property
    def node_id(self) -> str:
        """This member's name."""

    @property
    def leader(self) -> str | None:
        """The leader known to this node."""

    @property
    def applied_index(self) -> int:
        """Last log index that this node has applied."""

    def status(self) -> dict[str, object]:
        """The body of /v1/cluster."""

    def events(self, limit: int, sees: Callable[[str], bool]) -> Sequence[ClusterEvent]:
        """Returns the cluster's latest events, the newest first. An event about a topic is shown only if `sees` it."""

    @property
    def events_count(self) -> int:
        """Rises with each event that this node learns of."""

    def activity(self) -> Activity:
        """Returns the latest sample of all topics' and consumers' counts and rates.

        It is the same object until the next sample is complete.
        """

    def quota_refused(self, quota: str) -> None:
        """Notes that a request was refused for this quota."""

    def ready(self) -> tuple[bool, list[str]]:
        """Whether the node accepts requests, and if not, the reasons, one sentence each."""

    def backup(self) -> tuple[int, Generator[bytes]]:
        """Returns the log index and the parts of a new backup. The caller closes the generator. Raises: not_ready."""

    async def move_leader(self, to: str) -> bool:
        """Hands leadership to `to`, and returns whether it took over in time. Raises: bad_request for a non-member."""

    async def add_member(self, name: str, address: str, *, replaced: str | None, deadline_ms: int) -> None:
        """Returns once the cluster has accepted the request to add this member, and then to remove `replaced`.

        Raises: already_exists, member_not_found, precondition_failed, operation_unknown, overloaded.
        """

    async def remove_member(self, name: str, *, deadline_ms: int) -> None:
        """Returns once the cluster has accepted the removal. Raises: member_not_found, precondition_failed."""

    async def reset_clock(self, *, deadline_ms: int) -> None:
        """Returns once log time is not far ahead of the members' clocks. Raises: not_ready, precondition_failed."""

    def check_data(self) -> None:
        """Starts checking the store and the journal for damage, on this member and on those connected to it."""

    def live(self) -> bool:
        """Whether the process works; false requests a restart."""

    def needed(self) -> list[str]:
        """Reasons why the cluster needs this node, one sentence each; empty if it can stop."""
