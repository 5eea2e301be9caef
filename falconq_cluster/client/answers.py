"""What the client returns: one frozen struct for each kind of answer.

Rules:
- Ids, log indexes and the tokens of leases are opaque strings.
- A field that this version does not know is ignored, so newer nodes can be asked.
"""

from __future__ import annotations

from base64 import b64decode
from typing import Any

import msgspec


class Answer(msgspec.Struct, frozen=True, rename="camel"):
    """The base: fields are in camelCase in JSON."""


class Published(Answer, frozen=True):
    """A message that is on the disks of a majority."""

    topic: str
    id: str | None = None
    partition: int | None = msgspec.field(name="partitionID", default=None)
    offset: int | None = None
    """None while the message is delayed."""
    priority: str | None = None
    duplicate: bool = False
    """Whether an earlier publish with the same key appended it."""
    due_at: str | None = None
    index: str = msgspec.field(name="FalconQ-Index", default="")
    """For `min_index` of a read that has to show the message; from the answer's header."""


class Lease(Answer, frozen=True):
    """The right to work on a message until `expires_at`, by the cluster's clock."""

    id: str
    expires_at: str


class Message(Answer, frozen=True):
    """A stored message, and under a lease if it was pulled."""

    id: str
    message: Any
    """The JSON value that was published."""
    priority: str
    offset: int
    partition: int = msgspec.field(name="partitionID")
    timestamp: str
    headers: dict[str, str] | None = None
    partition_key: str | None = None
    delivery_count: int = 0
    """This delivery and the failed ones before it; 0 if it was only looked at."""
    lease: Lease | None = None
    topic: str | None = None
    consumer: str | None = None
    """Both of a pull over several topics alone."""

    @property
    def data(self) -> bytes:
        """The bytes of a binary message. Raises: TypeError for any other."""
        if not isinstance(self.message, str) or (self.headers or {}).get("encoding") != "base64":
            raise TypeError(f"message {self.id} was not published as bytes; read its value from `message`")
        return b64decode(self.message)


class Page(Answer, frozen=True):
    """Messages of a replay or a peek."""

    messages: list[Message]
    following: str | int | None = msgspec.field(name="next", default=None)
    """What asks for the next page; None on the last one."""


class Consumed(Answer, frozen=True):
    """Messages that are settled already."""

    messages: list[Message]
    reason: str | None = None
    """Why there are none."""


class FailedLease(Answer, frozen=True):
    """A lease for which nothing was changed."""

    id: str
    code: str
    detail: str = ""


class Batch(Answer, frozen=True):
    """The answer to a worker's pull."""

    deliveries: list[Message] = []
    leases: list[str] = []
    """Ids that together stand for all of these deliveries."""
    failed: list[FailedLease] = []
    """Of the leases that the pull acknowledged."""


class Settled(Answer, frozen=True):
    """What became of leases. After a broken connection, those that its request settled are among `failed`."""

    ok: int
    failed: list[FailedLease] = []


class Topic(Answer, frozen=True):
    """A topic; `settings` can be put back."""

    name: str
    settings: dict[str, Any]
    version: str
    created_at: str
    dead_letter_count: int = 0
    stored_count: int = 0
    """Messages that it keeps, read or unread."""
    stored_bytes: int = 0


class Consumer(Answer, frozen=True):
    """A consumer, its settings and how far it is behind."""

    topic: str
    consumer: str
    start: str | dict[str, Any]
    lease_ms: int | None
    max_in_flight: int | None
    ordering: str
    expire_after_ms: int
    paused: bool
    created_at: str
    lag: dict[str, int]
    """Level -> number of messages that were not delivered yet."""
    oldest_age_ms: dict[str, int | None] = {}
    """Level -> age of the oldest message that was not delivered yet; None if there is none."""
    in_flight: int = 0
    returned: int = 0
    lost: dict[str, int] = {}

    @property
    def lag_count(self) -> int:
        """Messages of all levels that were not delivered yet."""
        return sum(self.lag.values())

    @property
    def oldest_ms(self) -> int | None:
        """Age of the oldest message of all levels that was not delivered yet."""
        return max((age for age in self.oldest_age_ms.values() if age is not None), default=None)


class Member(Answer, frozen=True):
    """A node as another one sees it."""

    id: str
    state: str | None = None
    connected: bool = False
    http_address: str | None = None
    match_index: int | None = None
    lag_ms: int | None = None
    version: str | None = None
    """Its release; None while it is not connected."""
    leaving: bool = False
    """Whether it is to be removed."""


class Disk(Answer, frozen=True):
    """The file system of a node's data."""

    free_bytes: int
    size_bytes: int


class Cluster(Answer, frozen=True):
    """The cluster as the node sees it that answered."""

    node: str
    state: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    nodes: list[Member]
    cluster_id: str | None = msgspec.field(name="clusterID", default=None)
    disk: Disk | None = None
    """Of the node that answered."""
    cluster_version: int | None = None
    """What all members can read; it rises when all have been upgraded."""
    awaited_upgrades: list[str] = []
    """Members that keep it from rising."""


class Origin(Answer, frozen=True):
    """Where a dead letter was before."""

    topic: str
    id: str | None = None
    partition: int | None = msgspec.field(name="partitionID", default=None)
    offset: int | None = None


class DeadLetter(Answer, frozen=True):
    """A message that could not be processed, and why."""

    id: str
    message: Any
    priority: str
    reason: str | None
    consumer: str | None
    delivery_count: int | None
    died_at: str
    origin: Origin | None = None
    partition_key: str | None = None
    headers: dict[str, str] | None = None


class Redriven(Answer, frozen=True):
    """Dead letters that move back."""

    topic: str
    dead_letter_topic: str
    count: int


class Token(Answer, frozen=True):
    """An access token without its secret."""

    name: str
    roles: list[str]
    created_at: str
    expires_at: str | None = None
    quotas: dict[str, int] = {}


class NewToken(Token, frozen=True, kw_only=True):
    """An access token with its secret, which is shown only once."""

    token: str
