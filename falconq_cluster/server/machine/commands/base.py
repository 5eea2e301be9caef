"""The base of all operations, and the results that any of them may have.

Rules:
- The fields of a released operation keep their order, defaults and meanings. A tag is never reused.
- An operation grows by a field at its end, and not by a subclass. Old entries lack the field, so its default stands for
  their behaviour. An older member silently drops it, so it is listed in `later_fields`.
- An operation that clients ask for declares its size in bytes and how many keys it may write to the store (P12).
"""

from collections.abc import Mapping
from typing import ClassVar, NamedTuple

import msgspec

from falconq_cluster.server.machine.versions import FIRST_VERSION

NO_DEADLINE = 0
"""`not_after_ms` of an operation that never expires."""
ON_FAILURE_BYTES = b"falconq-on-failure"
"""This is the name of a header for which a message writes further keys (machine/delivery/notices.py)."""


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False, tag_field="kind"):
    """What a command can hold."""

    since: ClassVar[int] = FIRST_VERSION
    """The first cluster version that has the operation; until then it is refused (machine/versions.py)."""
    later_fields: ClassVar[Mapping[str, int]] = {}
    """The first cluster version of each field that was added later. Its default must be None, False, 0 or empty.

    The operation is refused if such a field has another value before that version.
    """
    adds_messages: ClassVar[bool] = False
    """Whether the operation stores messages. If so, it is refused while the disks are nearly full."""
    travels_alone: ClassVar[bool] = False
    """Whether it needs a command of its own, for example because it may write a row for each partition."""
    is_of_worker: ClassVar[bool] = False
    """Whether it may wait a moment to share a command with others. Workers send many small operations of this kind."""
    keys_max: ClassVar[int]
    """How many keys a client's operation writes at most. If that varies, the operation overrides `keys_written`."""

    def keys_written(self, partitions: int) -> KeysWritten:
        """Returns how many keys the operation writes at most, in a topic with this many partitions."""
        del partitions
        return KeysWritten(self.keys_max)

    @property
    def needed_version(self) -> int:
        """The first cluster version that knows the operation, and all the fields and settings that it uses."""
        needed = self.since
        for field, since in self.later_fields.items():
            if getattr(self, field):
                needed = max(needed, since)
        return needed


class PullReach(NamedTuple):
    """Which of a consumer's cursors a pull may move."""

    consumer: str
    partitions_max: int
    may_use_keys: bool


class TopicRequest(Operation, frozen=True):
    """The base of the operations that a client asks for on one topic. Only the topic's shard applies them."""

    deletes_topic: ClassVar[bool] = False
    writes_all_cursors: ClassVar[bool] = False
    """It may write a consumer's cursors in every partition."""
    not_after_ms: int
    """The log time after which the operation is refused as `expired` (P10), or NO_DEADLINE."""
    topic: str

    @property
    def linked_topic(self) -> str:
        """A second topic that must live in the same shard, or "". It may be any text that a client has sent."""
        return ""

    @property
    def creates_topic(self) -> bool:
        """Whether it creates its topic if that is missing."""
        return False

    @property
    def reach(self) -> PullReach | None:
        """The cursors that the operation may move if it is a pull, and otherwise None."""
        return None


class Unsupported(Operation, frozen=True, tag=51):
    """Stands in for an operation that the leader does not know; it is refused."""


class KeysWritten(NamedTuple):
    """How many keys an operation writes at most (P12)."""

    own: int
    shared: int = 0
    """Written once per command, however many of its operations have the same `group`."""
    group: tuple[str, str | int] = ("", "")


class Refused(msgspec.Struct, frozen=True, tag=True):
    """The operation changed nothing."""

    code: str
    """A key of `errors.ERROR_CODES`."""
    detail: str
    details: Mapping[str, int | str] = {}
    """Details for programs, named as in HTTP responses. `retryAfterMs` says how long to wait before a retry."""


class Done(msgspec.Struct, frozen=True, tag=True):
    """The operation took effect, or repeats one that did; it has no other result."""
