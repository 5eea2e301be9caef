"""What a client has heard from one address: when, from which nodes, and how promptly.

An address may be a load balancer, so the nodes that respond there are told apart by their ids. They are its *members*.
All times are monotonic seconds. Threads share this state without a lock, because a lost update costs only a probe.
"""

import math

PATIENCE_S = 0.5
"""How long a probe, which is a request that tests an address, waits for a response, unless that has been slow."""
DELAYS_PER_PATIENCE = 2.5
"""A probe waits this many times the address's recent delay.

A new TLS connection takes up to three round trips, and the first of them has a timeout of its own.
"""
REST_S = 1.0
"""The time until an address is probed again, after it was found silent or a probe's result was inconclusive."""
KNOWN_S = 30.0
"""An address counts as unheard if it has not responded for this long."""
MEMBERS_MAX = 64


class Health:
    """The signs of life of one address."""

    def __init__(self) -> None:
        self.heard_at = -math.inf
        self.members: dict[str, float] = {}
        """When each node behind this address has last responded, by the node's id."""
        self._lost_at = self._checked_at = -math.inf
        """When a check has last found a node silent, and when that check began."""
        self.is_silent = False
        """Whether nothing has come since a request ran out of time. Calls then prefer every other address."""
        self.is_proxy = False
        """Whether several nodes have responded on one connection. Then a connection doesn't tell who has a request."""
        self.delay_s = 0.0
        """How late responses have recently been. It rises at once, and halves with each prompt response."""
        self.response_s = 0.0
        """Like `delay_s`, but it ignores probes, which are quicker because they need no disk."""
        self._was_late = False
        """Whether the last response to a request came much later than those before it."""
        self.probe_every_s = 0.0
        """The least time between probes during a long poll or a stream. A node with many clients sets it."""
        self.probe_at = -math.inf
        """No request begins to probe before this time, because another is doing so or just has."""
        self.probed_until = -math.inf
        """Calls that are about to send a request wait for another call's probe until this time at most."""

    @property
    def patience_s(self) -> float:
        """How long a probe may be silent. It grows on a slow link and in an overload."""
        return max(PATIENCE_S, DELAYS_PER_PATIENCE * self.delay_s)

    def heard(self, member: str | None, now: float, took_s: float, *, wait_s: float = 0.0, is_probe: bool) -> None:
        """Records a response that took `took_s`, to a request that allowed the node to wait for `wait_s`.

        If it came before `wait_s` was over, `took_s` is only an upper bound on the delay, and can only lower `delay_s`.

        A single late response is no sign of life, because a node that keeps stalling gives one now and then.
        """
        if not is_probe and took_s >= wait_s:
            self.response_s = max(took_s - wait_s, self.response_s / 2)
            was_late, self._was_late = self._was_late, took_s - wait_s > self.patience_s / 2
            if self._was_late and not was_late and member in self.members:
                return
        self.heard_at, self.is_silent = now, False
        if member is not None:
            if len(self.members) >= MEMBERS_MAX:
                self.members = {}
            self.members[member] = now
        if took_s < wait_s:
            self.delay_s = min(self.delay_s, max(took_s, self.delay_s / 2))
            return
        self.delay_s = max(took_s - wait_s, self.delay_s / 2)

    def last_heard(self, member: str | None) -> float:
        """Returns when this node has last responded. For None, it returns the earliest such time of all nodes.

        For a node that is not among the members, any response of the address counts.
        """
        if member is not None:
            return self.members.get(member, self.heard_at)
        return min(self.members.copy().values(), default=self.heard_at)

    def is_unheard(self, now: float) -> bool:
        return self.heard_at + KNOWN_S < now

    def is_resting(self, now: float) -> bool:
        """Returns whether the address is silent, and not yet due for another probe."""
        return self.is_silent and now < self.probe_at

    def begin_probe(self, now: float, patience_s: float) -> None:
        self.probed_until = self.probe_at = now + patience_s

    def end_probe(self, now: float, *, has_responded: bool) -> None:
        self.probed_until, self.probe_at = now, now if has_responded else now + REST_S

    def fell_silent(self, now: float) -> None:
        self.is_silent, self.probe_at = True, now + REST_S

    def lose(self, checked_at: float, now: float) -> None:
        """Marks the nodes that have not responded since `checked_at` as silent. Their requests then give up."""
        self._checked_at, self._lost_at = checked_at, now

    def was_lost(self, member: str | None, since: float) -> bool:
        """Returns whether this node was marked as silent after the time `since`. For None, any node counts."""
        return self._lost_at > since and self.last_heard(member) < self._checked_at
