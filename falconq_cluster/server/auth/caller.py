"""Callers: who sends a request, and what their token allows."""

from collections.abc import Callable, Sequence

from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.token_quota import TokenQuota
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas

_Topics = tuple[frozenset[str], tuple[str, ...]]
"""The exact topic names and the prefixes that a role covers."""


class Caller:
    """The sender of a request, with their roles and quotas."""

    __slots__ = (
        "_allowed",
        "_roles",
        "expires_ms",
        "has_lost",
        "has_lost_consume",
        "is_web_token",
        "name",
        "quotas",
        "recheck_ms",
        "roles",
        "token_quota",
        "usage",
    )

    def __init__(self, name: str, roles: Sequence[str], expires_ms: int = 0, quotas: Quotas | None = NO_QUOTAS) -> None:
        """A role is "publish" for all topics, "publish:orders" for one, or "publish:orders.*" for a prefix.

        If `quotas` is None, not even the node's default quotas apply.
        """
        self.name, self.roles = name, roles
        self.is_web_token = False
        self.expires_ms = expires_ms
        self.recheck_ms = expires_ms
        """From this time on, a new request can't use this caller from a cache. It is 0 for never."""
        self.quotas = quotas
        self._roles = [(role, pattern or "*") for role, _, pattern in (each.partition(":") for each in roles)]
        self._allowed: dict[tuple[str, bool], _Topics] = {}
        """Caches the allowed topics by (role, whether the request names a topic).

        The cache is not keyed by the topic's name, because clients could then make it grow without a limit.
        """
        self.usage: Usage | None = None
        """What this node counts toward the token's quotas. It is None while access control is off."""
        self.token_quota: TokenQuota | None = None
        """A shortcut for `usage.token_quota`."""
        self.has_lost: Callable[[str, str], bool] | None = None
        """Tells whether the token has since expired, was revoked, or has lost a role that it had for a topic.

        Requests that wait call it with the role and the topic. It is None without a token.
        """
        self.has_lost_consume: Callable[[str], bool] | None = None
        """This is `has_lost` for the role `consume`, so it takes only the topic."""

    def may(self, role: str, topic: str) -> bool:
        """Whether the token has this role for the topic. An empty string means that no topic is involved."""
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

    @property
    def has_in_flight_quota(self) -> bool:
        return self.token_quota is not None and self.token_quota.in_flight is not None

    def sees(self, topic: str) -> bool:
        """Whether the caller may know that the topic exists."""
        return self.may(Role.ANY, topic)


def _allows(own: str, role: str, topic: str) -> bool:
    """Whether a token that has the role `own` may do what needs `role`."""
    return own in (Role.ADMIN, role) or (role == Role.ANY and not (topic and own == Role.METRICS))


ANYONE = Caller("anyone", (Role.ADMIN,))
"""The caller of every request while access control is off."""
