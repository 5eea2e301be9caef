"""A token's quotas on the resources that all tokens share: remembered keys, messages in flight, and waiting polls."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Protocol

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.room.rule import Claim

KeyName = tuple[str, bool]
"""(idempotency key or producer id, whether it is a producer's)."""
Release = Callable[[], None]
"""A function that ends a reservation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenLimits:
    """What one token may hold; 0 is no limit."""

    whose: str
    """The words by which a refusal names the token, such as "token 'billing'"."""
    keys_max: int
    in_flight_max: int
    polls_max: int
    publish_patterns: tuple[str, ...]
    consume_patterns: tuple[str, ...]
    """The patterns of the topics to which the token may publish, and from which it may consume, as in roles."""


class KeyQuota(Protocol):
    """The limit on the deduplication keys that a token's topics remember."""

    def try_reserve(self, topic: str, names: Collection[KeyName], claim: Claim) -> Release | None:
        """Reserves room for the keys as if all were new. Returns None if they do not fit."""

    def reserve_new(
        self, topic: str, names: Collection[KeyName], claim: Claim, done: Callable[[Release | FalconQError], None]
    ) -> None:
        """Looks the keys up and reserves room for the new ones. `done` is called later, perhaps with quota_exceeded."""


class InFlightQuota(Protocol):
    """Room for messages in flight in the topics from which a token may consume."""

    async def refresh(self, count: int) -> None:
        """If `count` messages don't seem to fit, catches up with the leader to see other nodes' acknowledgements."""

    def reserve(self, topic: str, consumer: str, *, count: int, level_min: int) -> int:
        """Holds room for a pull of 1 to `count` messages; returns their number. Raises: quota_exceeded."""

    def release(self, topic: str, consumer: str, count: int) -> None:
        """Ends a reservation, since its pull is over."""


@dataclass(slots=True, weakref_slot=True)
class TokenQuota:
    """What one token holds, as this node sees it. `keys` and `in_flight` are None if the token has no such quota."""

    limits: TokenLimits
    keys: KeyQuota | None = None
    in_flight: InFlightQuota | None = None
    polls_count: int = 0
    """The number of the token's long polls that wait at this node."""
