"""A Raft group's copy of the shards' directory, in memory. It is empty while there is only one shard."""

from collections import Counter
from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.directory import (
    FIRST,
    NOWHERE,
    CopyState,
    Entry,
    Home,
    Layout,
    Move,
    MoveState,
    Shard,
    ShardState,
)
from falconq_cluster.server.machine.state.names import Named
from falconq_cluster.server.machine.state.sorted_table import SortedTable
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX

FAMILY_CHARS_MAX = 195
"""Only this many characters of a topic's name decide its family.

The name of the default dead-letter topic keeps no more of them, and both topics must be in the same family.
"""


def family_of(topic: str, family_dots: int) -> str:
    """Returns the part of a name that decides its home. A topic and its default dead-letter topic share it."""
    name = topic.removesuffix(DEAD_SUFFIX)[:FAMILY_CHARS_MAX]
    while name.endswith(DEAD_SUFFIX):
        name = name.removesuffix(DEAD_SUFFIX)
    return ".".join(name.split(".", family_dots + 1)[: family_dots + 1])


@dataclass(slots=True)
class Directory:
    """The entries, and the tables that are derived from them."""

    entries: dict[str, Entry] = field(default_factory=dict)
    copy: CopyState = field(default_factory=CopyState)
    layout: Layout | None = None
    """It is None until a second shard is added."""
    shards: SortedTable[int, Shard] = field(default_factory=SortedTable)
    """The shards by number, without removed ones."""
    homes: Named[Home] = field(default_factory=Named)
    """The home of each family that was assigned to a shard, even if that shard has since been removed."""
    moving: dict[str, Home] = field(default_factory=dict)
    """The homes of families that are being moved to another shard, by family.

    Meanwhile no shard accepts their requests.
    """
    moves: dict[str, Move] = field(default_factory=dict)
    """The moves that have not ended, or have failed, by family."""
    home_counts: Counter[int] = field(default_factory=Counter)
    last_position: int = 0
    moved_position: int = 0
    """The number (position) of the directory's last change to a shard, or to the home of a family that has moved."""

    def put(self, entry: Entry) -> None:
        """Adds the entry, in place of the one with its key."""
        old = self.entries.get(entry.key)
        self.entries[entry.key] = entry
        self.last_position = max(self.last_position, entry.position)
        if isinstance(entry, Shard) or (isinstance(entry, Home) and entry.move_id):
            self.moved_position = max(self.moved_position, entry.position)
        if isinstance(old, Shard):
            self.shards.pop(old.number, None)
        elif isinstance(old, Home):
            self.moving.pop(old.family, None)
            self.home_counts[old.shard] -= 1
        if isinstance(entry, Layout):
            self.layout = entry
        elif isinstance(entry, Shard) and entry.state is not ShardState.REMOVED:
            self.shards[entry.number] = entry
        elif isinstance(entry, Home):
            self.homes[entry.family] = entry
            self.home_counts[entry.shard] += 1
            if entry.moving_to != NOWHERE:
                self.moving[entry.family] = entry
        elif isinstance(entry, Move):
            self.moves[entry.family] = entry
            if entry.state is MoveState.ENDED:
                del self.moves[entry.family]

    @property
    def position(self) -> int:
        """The number of the directory change up to which this Raft group's copy is complete."""
        return self.last_position if self.copy.number == FIRST else self.copy.position

    def own_number(self, cluster_id: str) -> int:
        """Returns the number of the shard that the group with this id serves as, or NOWHERE."""
        shard = self.shards.get(self.copy.number)
        is_accepted = shard is not None and shard.cluster_id == self.copy.cluster_id == cluster_id
        return self.copy.number if is_accepted else NOWHERE

    def family_of(self, topic: str) -> str:
        return family_of(topic, 0 if self.layout is None else self.layout.family_dots)

    def home(self, family: str) -> Home | None:
        """Returns the family's home, or None if no existing shard is assigned to it.

        In that case shard 0 has the family's topics, if there are any.
        """
        home = self.homes.get(family)
        return home if home is not None and home.shard in self.shards else None

    def shard_of(self, topic: str) -> int:
        """Returns the number of the shard that takes the topic's requests."""
        return self.home_of(self.family_of(topic))

    def home_of(self, family: str) -> int:
        """Returns the number of the shard in which the family lives."""
        home = self.home(family)
        return FIRST if home is None else home.shard

    def last_move(self, family: str) -> Move | None:
        """Returns the family's latest move, even if it has ended, or None if the directory records none."""
        entry = self.entries.get(f"move/{family}")
        return entry if isinstance(entry, Move) else None

    def target_of(self, family: str) -> int:
        """Returns the number of the shard that the family is on its way to, or NOWHERE."""
        move = self.moves.get(family)
        if move is not None and move.state is MoveState.RUNNING and move.target != self.home_of(family):
            return move.target
        return self.moving[family].moving_to if family in self.moving else NOWHERE

    def is_brief(self, fence: Home) -> bool:
        """Whether the move that `fence` records is an ordinary one, which blocks the family for only a few log entries.

        It is not if the target shard is still being made from a backup.
        """
        target = self.shards.get(fence.moving_to)
        return target is None or target.state is not ShardState.SPLITTING

    def moves_briefly(self, topic: str) -> bool:
        fence = self.moving.get(self.family_of(topic))
        return fence is not None and self.is_brief(fence)

    def shard_named(self, name: str) -> Shard | None:
        return next((shard for shard in self.shards.values() if shard.name == name), None)
