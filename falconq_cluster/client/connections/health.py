"""What a client has heard from one address: when, from which nodes, and how promptly.

An address may be a load balancer, so the nodes that respond there are told apart by their ids. They are its *members*.
All times are monotonic seconds. Threads share this state without a lock, because a lost update costs only a probe.
"""

from __future__ import annotations

import math

PATIENCE_S = 0.5
"""How long a probe may be silent, unless the address has recently been slow."""
DELAYS_PER_PATIENCE = 2.5
"""A new TLS connection takes up to three round trips, of which the first is timed apart."""
REST_S = 1.0
"""The time until an address is probed again after a probe that was of no use."""
MEMBERS_MAX = 64


class Health:
    """The signs of life of one address."""

    def __init__(self) -> None:
        self.heard_at = -math.inf
        self.members: dict[str, float] = {}
        """When each member has last responded."""
        self.lost_at: dict[str | None, float] = {}
        """When a member was found to be silent, until it responds again. None stands for the whole address."""
        self.is_silent = False
        """Whether nothing has come since a request ran out of time. Calls then prefer every other address."""
        self.is_proxy = False
        """Whether one connection has led to several members, so that it does not tell where a request is."""
        self.delay_s = 0.0
        """How late responses have recently been. It rises at once, and halves with each prompt response."""
        self.response_s = 0.0
        """The same without probes, which need no disk."""
        self.probe_every_s = 0.0
        """The least time between probes for a request that waits, which a node with many clients has asked for."""
        self.probe_at = -math.inf
        """No request begins to probe before this time, because another is doing so or just has."""

    @property
    def patience_s(self) -> float:
        """How long a probe may be silent. It grows on a slow link and in an overload."""
        return max(PATIENCE_S, DELAYS_PER_PATIENCE * self.delay_s)

    def heard(self, member: str | None, now: float, took_s: float, *, wait_s: float = 0.0, is_probe: bool) -> None:
        """Records a response. One that came before the end of its wait only shows what the delay is at most."""
        self.heard_at, self.is_silent = now, False
        if member is not None:
            if len(self.members) >= MEMBERS_MAX:
                self.members = {}
            self.members[member] = now
        if self.lost_at:
            self.lost_at.pop(None, None)
            self.lost_at.pop(member, None)
        if took_s < wait_s:
            self.delay_s = min(self.delay_s, max(took_s, self.delay_s / 2))
            return
        self.delay_s = max(took_s - wait_s, self.delay_s / 2)
        if not is_probe:
            self.response_s = max(took_s - wait_s, self.response_s / 2)

    def last_heard(self, member: str | None) -> float:
        """Returns since when the member is silent. A request whose member is unknown may be at any of them."""
        if member is not None:
            return self.members.get(member, -math.inf)
        return min(self.members.copy().values(), default=self.heard_at)

    def fell_silent(self, now: float) -> None:
        self.is_silent, self.probe_at = True, now + REST_S

    def lose(self, member: str | None, now: float) -> None:
        """Ends the silent requests that may be at this member, or with None all of them."""
        if len(self.lost_at) >= MEMBERS_MAX:
            self.lost_at = {}
        self.lost_at[member] = now

    def was_lost(self, member: str | None, since: float) -> bool:
        """Returns whether a request that is silent since this time may be at a member that was lost meanwhile."""
        return any(
            at > since and (member is None or lost in (None, member)) for lost, at in self.lost_at.copy().items()
        )
