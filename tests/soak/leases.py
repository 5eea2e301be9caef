"""Checks one consumer's leases from the outside.

A client knows only that a request took effect between its sending and its response, so a check fails only if no such
timing explains what was seen. The cluster's clock may run 5% fast, so only nine tenths of a lease are relied on.
"""

from collections.abc import Hashable

from tests.soak.world import Outcome, World

LEASE_MS = 3000
CERTAIN_SECONDS = 0.9 * LEASE_MS / 1000
"""A lease certainly lasts this long after its pull was sent."""


class Leases:
    """The latest lease of each message, and the messages that are known to be settled."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self._latest: dict[Hashable, tuple[float, float]] = {}
        """When the pull of each untouched lease was sent and answered."""
        self._settled: dict[Hashable, float] = {}

    def delivered(self, message: Hashable, pull: Outcome, *, is_exclusive: bool = True) -> None:
        """Checks a delivery. Without `is_exclusive`, an earlier lease may have been shortened at an unknown time."""
        if self._settled.get(message, pull.sent) < pull.sent:
            self._world.fail("a settled message is not redelivered", f"{self._name}: {message}")
        if is_exclusive and message in self._latest:
            sent, ended = self._latest[message]
            if ended < pull.sent and pull.ended < sent + CERTAIN_SECONDS:
                self._world.fail("a message is leased to one worker at a time", f"{self._name}: {message}")
        self._latest[message] = pull.sent, pull.ended

    def is_running(self, message: Hashable, at: float) -> bool:
        """Whether the message's latest lease is untouched, and certainly lasts until this time."""
        return message in self._latest and at < self._latest[message][0] + CERTAIN_SECONDS

    def changing(self, message: Hashable) -> None:
        """Records that a request is about to end or shorten the message's lease."""
        self._latest.pop(message, None)

    def settled(self, message: Hashable, confirmed: float) -> None:
        """Records that a response at the time `confirmed` reported the message as settled for good."""
        self._settled[message] = confirmed
