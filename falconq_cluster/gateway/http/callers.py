"""Callers: who sends a request, and what their token allows.

Must not know: secrets, requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

from falconq_cluster.broker.api.shares import KeyName, Share
from falconq_cluster.gateway.declarations import Role
from falconq_cluster.gateway.http.usage import Usage
from falconq_cluster.machine.settings import NO_QUOTAS, Quotas

KNOWN_MAX = 10_000
"""Remembered decisions; the topic in them is the client's choice."""


class Caller:
    """Who asks, and what they may do."""

    __slots__ = ("_known", "_roles", "expires_ms", "is_revoked", "name", "quotas", "share", "usage")

    def __init__(self, name: str, roles: Sequence[str], expires_ms: int = 0, quotas: Quotas | None = NO_QUOTAS) -> None:
        """`roles`: "publish" for all topics, "publish:orders" for one, "publish:orders.*" for those that begin so.

        Without `quotas` not even the node's defaults apply.
        """
        self.name = name
        self.expires_ms = expires_ms
        self.quotas = quotas
        self._roles = [(role, pattern or "*") for role, _, pattern in (each.partition(":") for each in roles)]
        self._known: dict[tuple[str, str], bool] = {}
        self.usage: Usage | None = None
        """What the token uses of the node; None while access control is off."""
        self.share: Share | None = None
        """That of its usage."""
        self.is_revoked: Callable[[], bool] | None = None
        """For requests that wait; None without a token, and for a web token."""

    def may(self, role: str, topic: str) -> bool:
        """Whether a token has this role for the topic; "" is no topic."""
        known = self._known.get((role, topic))
        if known is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            allows = (_allows(own, role, topic) and _matches(pattern, topic) for own, pattern in self._roles)
            known = self._known[role, topic] = any(allows)
        return known

    def topics(self, role: str) -> tuple[str, ...]:
        """Patterns of the topics for which a token has this role."""
        return tuple(pattern for own, pattern in self._roles if own in (Role.ADMIN, role))

    def check(self, size: int) -> None:
        """Raises: quota_exceeded if its token may not publish messages of `size` bytes now."""
        if self.usage is not None:
            self.usage.check(size)

    def take(self, count: int, size: int) -> None:
        """Counts published messages, of `size` bytes together; below 0 for those that were counted in vain."""
        if self.usage is not None:
            self.usage.take(count, size)

    def spend(self, count: int, size: int) -> None:
        """Checks and counts messages that are about to be published. Raises: quota_exceeded."""
        self.check(size)
        self.take(count, size)

    def remembering(self, topic: str, names: Iterable[KeyName]) -> AbstractAsyncContextManager[None]:
        """Surrounds a publish with these keys, which are read only if there is a quota. Raises: quota_exceeded."""
        if self.share is None or self.share.keys is None:
            return nullcontext()
        return self.share.keys.reserved(topic, names)

    @property
    def has_in_flight_quota(self) -> bool:
        return self.share is not None and self.share.in_flight is not None

    def sees(self, topic: str) -> bool:
        """Whether it may know that the topic exists."""
        return self.may(Role.ANY, topic)


def _allows(own: str, role: str, topic: str) -> bool:
    """Whether a token that has the role `own` may do what needs `role`."""
    return own in (Role.ADMIN, role) or (role == Role.ANY and not (topic and own == Role.METRICS))


def _matches(pattern: str, topic: str) -> bool:
    if not topic:
        return True
    return topic.startswith(pattern[:-1]) if pattern.endswith("*") else topic == pattern


ANYONE = Caller("anyone", (Role.ADMIN,))
"""Who asks while access control is off."""
