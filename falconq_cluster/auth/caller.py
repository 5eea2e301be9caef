"""Callers: who sends a request, and what their token allows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.shares import KeyName, Share
from falconq_cluster.broker.quotas.usage import Usage
from falconq_cluster.machine.settings import NO_QUOTAS, Quotas

_Topics = tuple[frozenset[str], tuple[str, ...]]
"""(names, beginnings of names)."""


class Caller:
    """Who asks, and what they may do."""

    __slots__ = ("_allowed", "_roles", "expires_ms", "is_revoked", "name", "quotas", "share", "usage")

    def __init__(self, name: str, roles: Sequence[str], expires_ms: int = 0, quotas: Quotas | None = NO_QUOTAS) -> None:
        """`roles`: "publish" for all topics, "publish:orders" for one, "publish:orders.*" for those that begin so.

        Without `quotas` not even the node's defaults apply.
        """
        self.name = name
        self.expires_ms = expires_ms
        self.quotas = quotas
        self._roles = [(role, pattern or "*") for role, _, pattern in (each.partition(":") for each in roles)]
        self._allowed: dict[tuple[str, bool], _Topics] = {}
        """By role, and whether it is asked for a topic. No key has a topic: that is the client's choice."""
        self.usage: Usage | None = None
        """What the token uses of the node; None while access control is off."""
        self.share: Share | None = None
        """That of its usage."""
        self.is_revoked: Callable[[], bool] | None = None
        """For requests that wait; None without a token, and for a web token."""

    def may(self, role: str, topic: str) -> bool:
        """Whether a token has this role for the topic; "" is no topic."""
        names, beginnings = self._allowed.get((role, topic != "")) or self._find_allowed(role, topic)
        return topic.startswith(beginnings) or topic in names

    def _find_allowed(self, role: str, topic: str) -> _Topics:
        patterns = [pattern if topic else "*" for own, pattern in self._roles if _allows(own, role, topic)]
        beginnings = tuple(pattern[:-1] for pattern in patterns if pattern.endswith("*"))
        found = self._allowed[role, topic != ""] = frozenset(patterns), beginnings
        return found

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


ANYONE = Caller("anyone", (Role.ADMIN,))
"""Who asks while access control is off."""
