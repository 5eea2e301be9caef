"""What all channels of one connection share."""

from __future__ import annotations

from dataclasses import dataclass, field

from falconq_cluster.client import Client
from falconq_cluster.tasks.leases import Leases, Place


@dataclass(slots=True)
class Session:
    """A client, its leases, and what was declared through it."""

    client: Client
    leases: Leases
    lasting: set[str] = field(default_factory=set)
    """Queues that stay when nobody uses them; each is a topic."""
    exclusive: set[str] = field(default_factory=set)
    """Queues that no other connection uses."""
    subscriptions: dict[str, Place] = field(default_factory=dict)
    """Queue -> its consumer of an exchange's topic."""
    levels: dict[str, int] = field(default_factory=dict)
    """Topic -> the number of its levels, for those that were looked up."""
