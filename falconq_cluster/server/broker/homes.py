"""Asks the other shards about topics, and chooses a new topic's shard, before settings are proposed."""

import msgspec


class Target(msgspec.Struct, frozen=True):
    """What decides whether a topic can take the dead letters of another one."""

    queue_attributes: dict[str, str] | None
    """The attributes of its SQS queue, or None if it has no queue."""
    is_ordinary: bool
    """Whether it has held messages that are not dead letters."""


class Homes:
    """The default for a cluster without shards, which does nothing. With shards, `Placer` replaces it."""

    async def place(self, topic: str, beside: str, deadline_ms: int) -> None:
        """Chooses a home for a topic that is about to be created. `beside` is its dead-letter topic, or ""."""

    async def place_here(self, topic: str, deadline_ms: int) -> None:
        """Makes this shard the home of a topic that is about to be created, if its family needs one."""

    async def elsewhere(self, topic: str) -> Target | None:
        """Describes a topic of another shard.

        Returns None if the topic is in this shard, or if its own shard returns no description of it.
        """
        del topic
        return None
