"""Calls that show and change the shards of a cluster, and their results. Every change can be retried safely."""

from collections.abc import Sequence

import msgspec

from falconq_cluster.client.answers import Response
from falconq_cluster.client.calls.building import JSON, body, listed, nothing, path, reads, reads_field
from falconq_cluster.client.connections.exchange import Call


class ShardMember(Response, frozen=True):
    """A member of a shard, with its addresses for other shards and for clients."""

    id: str
    """The id of the node."""
    shard_address: str | None = None
    """Its address for other shards, or None if that is unknown."""
    http_address: str | None = None
    """Its address for clients, or None if that is unknown."""


class Split(Response, frozen=True):
    """An unfinished split of an earlier release, which keeps its families paused until `remove_shard` aborts it."""

    source: str = msgspec.field(name="from")
    """The shard that holds the families."""
    families: list[str]
    """The paused families."""


class ShardStatus(Response, frozen=True):
    """What a member of a shard reports."""

    node: str
    """The id of the member that responded."""
    leader: str | None
    """The id of the shard's leader, or None if the member knows none."""
    position: int
    """The version of the member's copy of the directory, which is the list of shards and of their families."""
    topics: int
    """The number of the shard's topics."""
    messages: int
    """The number of their retained and delayed messages."""
    bytes: int
    """The size of those messages."""
    foreign_topics: int
    """The number of topics that the shard has yet to delete after a move."""
    copy_age_ms: int | None = None
    """The time since the member's copy of the directory of shards was last known to be up to date."""


class Move(Response, frozen=True):
    """Families that are moving together."""

    families: list[str]
    """The names of the families."""
    source: str = msgspec.field(name="from")
    """The shard that they leave."""
    state: str
    """This is `waiting`, `copying` or `paused`, and in `Shard.moves` also `failed`."""
    copied_bytes: int
    """How much has been copied."""
    total_bytes: int
    """How much there is to copy."""
    error: str | None = None
    """Why the last attempt failed. Unless the move has failed, the shard tries again by itself."""


class Shard(Response, frozen=True):
    """A shard, as the cluster's directory of shards and families records it."""

    name: str
    """The name of the shard."""
    state: str
    """This is `active`, `splitting`, `leaving` or `lost`."""
    open: bool
    """Whether new families are placed here automatically."""
    families: int
    """The number of families that the directory places here."""
    members: list[ShardMember]
    """Its nodes."""
    cluster_id: str | None = msgspec.field(name="clusterID", default=None)
    """The permanent id of its Raft cluster, or None if that is not known yet."""
    split: Split | None = None
    """The unfinished split that was to create it, or None."""
    status: ShardStatus | None = None
    """What one of its members reports, or None if no member responded."""
    moves: list[Move] = msgspec.field(default_factory=list)
    """The moves into the shard that are running or have failed, without their sizes. A long list is cut off."""


class PendingShard(Response, frozen=True):
    """A running shard that has not been added or accepted."""

    name: str
    """The name that its nodes have for it."""
    cluster_id: str = msgspec.field(name="clusterID")
    """The permanent id of its Raft cluster."""
    shard_address: str | None = None
    """The address of one of its members for other shards, or None."""


class Shards(Response, frozen=True):
    """All shards of a cluster."""

    position: int
    """The version of the directory of shards and families, which rises with each change."""
    family_dots: int
    """The number of dots within a family's name."""
    shard: str
    """The shard of the responding node."""
    shards: list[Shard]
    """The shards of the directory."""
    pending: list[PendingShard]
    """The running shards that have not been added or accepted."""
    unavailable: str | None = None
    """Why the shard of the responding node does not serve, and what to do about it."""

    def named(self, name: str) -> Shard | None:
        """Returns the shard with this name, or None."""
        return next((shard for shard in self.shards if shard.name == name), None)


class Home(Response, frozen=True):
    """The shard that holds a family's topics."""

    family: str
    """The name of the family."""
    shard: str
    """The name of its shard."""
    placed: bool
    """Whether the family was assigned to a shard. A family that was not belongs to the first shard."""
    moving_to: str | None = None
    """The shard to which it is moving, or None."""


class Family(Response, frozen=True):
    """The size of a family."""

    family: str
    """The name of the family."""
    topics: int
    """The number of its topics."""
    messages: int
    """The number of their stored messages."""
    bytes: int
    """The size of those messages."""
    links: list[str] = msgspec.field(default_factory=list)
    """The other families that get its dead letters, and so must move with it."""


_read_families, _read_moves = reads_field("families", list[Family]), reads_field("moves", list[Move])


def shards() -> Call[Shards]:
    """Lists the shards with their status."""
    return Call("GET", path("v1", "shards"), reads(Shards))


def families(shard: str, *, count: int = 100, with_empty: bool = False) -> Call[list[Family]]:
    """Lists the largest families of a shard. `with_empty` adds those that are placed there and have no topics."""
    asked = path("v1", "shards", shard, "families", max=count, empty=with_empty or None)
    return Call("GET", asked, _read_families)


def home(topic: str) -> Call[Home]:
    """Returns the home of a topic or a family."""
    return Call("GET", path("v1", "families", topic), reads(Home))


def place_family(family: str, shard: str) -> Call[Home]:
    """Chooses the home of a family that has never held a message."""
    return Call("PUT", path("v1", "families", family), reads(Home), body(shard=shard), JSON)


def move_families(moving: Sequence[str], shard: str, *, force: bool = False, dry_run: bool = False) -> Call[list[Move]]:
    """Begins to move these families, with their messages, to a running shard. Returns a list like that of `moves`.

    `force` accepts the risks for which the move would otherwise be refused, and `dry_run` only checks the move.
    """
    sent = body(families=listed(moving, "families"), force=force or None, dryRun=dry_run or None)
    return Call("POST", path("v1", "shards", shard, "moves"), _read_moves, sent, JSON)


def moves(shard: str) -> Call[list[Move]]:
    """Lists the moves into a shard that have not ended."""
    return Call("GET", path("v1", "shards", shard, "moves"), _read_moves)


def abort_move(moving: Sequence[str], shard: str, *, force: bool = False) -> Call[list[Move]]:
    """Aborts the move of these families, and of those that move together with them.

    The abort may come too late, so call `home` to see where they are. After a restore, `force` gives up the copies that
    other shards have kept of these families.
    """
    sent = body(families=listed(moving, "families"), force=force or None)
    return Call("POST", path("v1", "shards", shard, "moves:abort"), _read_moves, sent, JSON)


def add_shard(name: str, *, is_open: bool = False, family_dots: int | None = None) -> Call[Shard]:
    """Adds a running shard that has no topics."""
    return Call("POST", path("v1", "shards"), reads(Shard), body(name=name, open=is_open, familyDots=family_dots), JSON)


def update_shard(name: str, *, is_open: bool) -> Call[Shard]:
    """Starts or stops the automatic placement of new families in a shard."""
    return Call("PATCH", path("v1", "shards", name), reads(Shard), body(open=is_open), JSON)


def remove_shard(name: str, *, force: bool = False) -> Call[None]:
    """Removes a shard that has no topics, or aborts a `Split`. `force` gives up a shard that does not serve."""
    return Call(
        "DELETE", path("v1", "shards", name, force=force or None), nothing, done_codes=frozenset({"shard_not_found"})
    )


def accept_shard(name: str, *, force: bool = False) -> Call[Shard]:
    """Puts a restored shard into service.

    `force` accepts the losses for which the call would otherwise be refused.
    """
    return Call("POST", path("v1", "shards", name, "accept"), reads(Shard), body(force=force), JSON)


def adopt_shards(*, without: Sequence[str] = (), force: bool = False) -> Call[Shards]:
    """Puts the first shard into service after its restore. The call must be sent to a node of that shard.

    It merges all shards' copies of the directory, which lists the shards and their families.
    """
    sent = body(without=listed(without, "without"), force=force)
    return Call("POST", path("v1", "shards:adopt"), reads(Shards), sent, JSON)
