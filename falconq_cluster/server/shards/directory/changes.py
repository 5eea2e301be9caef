"""Plans the changes of the directory. Each function returns the entries for one `ChangeDirectory`.

Each change of the directory has a sequence number, its position. A planned entry carries the position of the entry that
it replaces, so the plan is refused if another change has replaced that entry first.

A family changes its home in three steps. Shard 0 fences it. Its data is copied, if it has any. Then one change names
the new home, or lifts the fence. A fence stops writes to the family, and is stored like any other entry. So a backup or
copy that contains the fence has all of the family's data.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import (
    FIRST,
    NOWHERE,
    Entry,
    Home,
    Layout,
    Member,
    Move,
    MoveState,
    Shard,
    ShardState,
    TokensChanged,
)
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.directory.inspection import FamilySize

Entries = tuple[Entry, ...]


def refused(text: str) -> FalconQError:
    return FalconQError("precondition_failed", text)


def unfinished_split(name: str) -> FalconQError:
    """Returns the refusal of a change that a stored split into the shard `name` stands in the way of.

    A split exists only in stored data. Its new shard has never served and its source has all data, so an abort is safe.
    """
    text = f"the split into {name} is unfinished, and keeps its families paused"
    return refused(f"{text}; abort it with 'falconq shard remove {name}', and use 'falconq shard move' instead")


def first_entries(name: str, cluster_id: str, member: Member, family_dots: int) -> Entries:
    """Returns the entries of a new directory, in which this group is shard 0."""
    first = Shard(0, name, FIRST, ShardState.ACTIVE, cluster_id, is_open=True, members=(member,))
    return Layout(0, cluster_id, family_dots), first, TokensChanged(0)


def replacing(directory: Directory, entry: Entry) -> Entry:
    """Returns the entry with the position of the current entry of the same key, or with 0 if there is none.

    The state machine accepts the change only if that position is still current.
    """
    old = directory.entries.get(entry.key)
    return replace(entry, position=0 if old is None else old.position)


def new_shard(directory: Directory, name: str, state: ShardState) -> Shard:
    """Returns the entry of a new shard, with a number that was never used.

    Rewrite shard 0's entry in the same change, so that two concurrent changes can't both take that number.
    """
    shard = replacing(directory, Shard(0, name, directory.last_position + 1, state))
    assert isinstance(shard, Shard)
    return shard


def with_member(shard: Shard, member: Member, present: Collection[str] | None) -> Entries:
    """Returns the shard's entry with this member's addresses, or nothing if that changes nothing.

    Members that are not in `present` are dropped. Only a leader knows them for sure, so other nodes pass None.
    """
    members = {each.node: each for each in shard.members if present is None or each.node in present}
    members[member.node] = member
    changed = replace(shard, members=tuple(members[node] for node in sorted(members)))
    return () if changed == shard else (changed,)


def fenced(directory: Directory, family: str, target: int) -> Home:
    """Returns the family's entry, marked as moving to `target`. That mark (a fence) stops the family's requests.

    Raises: precondition_failed if the family is already moving.
    """
    if family in directory.moving:
        raise refused(f"the family {family!r} is already moving; wait for that move, or abort it")
    home = directory.home(family) or replacing(directory, Home(0, family, FIRST))
    assert isinstance(home, Home)
    return replace(home, moving_to=target)


def moving_to(directory: Directory, target: int) -> list[Home]:
    return [home for _, home in sorted(directory.moving.items()) if home.moving_to == target]


def switched(directory: Directory, target: Shard, homes: Collection[Home]) -> Entries:
    """Makes the target the families' home. The target's entry is rewritten too, to exclude its concurrent removal."""
    new = (Home(home.position, home.family, target.number, NOWHERE, home.position) for home in homes)
    return target, *new, *ended(directory, (home.family for home in homes))


def ended(directory: Directory, families: Iterable[str]) -> Entries:
    """Returns the entries that mark these families' running or failed moves as ended."""
    moves = filter(None, map(directory.moves.get, families))
    return tuple(Move(move.position, move.family, move.target, MoveState.ENDED) for move in moves)


def check_free(directory: Directory, families: Iterable[str]) -> None:
    """Raises: precondition_failed if a split or a restore has not finished with one of the families."""
    for family in families:
        if (fence := directory.moving.get(family)) and not directory.is_brief(fence):
            raise unfinished_split(directory.shards[fence.moving_to].name)
        if is_kept(directory, family):
            home = directory.shards[directory.home_of(family)].name
            text = f"another shard may have the last copy of the family {family!r}, since a restore"
            advice = f"give that copy up with 'falconq shard move {family} {home} --abort --force'"
            raise refused(f"{text}; start all shards and follow 'falconq shard list', or {advice}")


def wanted(directory: Directory, families: Sequence[str], target: int) -> Entries:
    """Records a move of the families to the target, replacing any earlier move. Raises: precondition_failed."""
    leaving = [family for family in families if directory.home_of(family) != target]
    check_free(directory, leaving)
    known = [directory.moves.get(family) for family in leaving]
    is_running = all(move and (move.state, move.target) == (MoveState.RUNNING, target) for move in known)
    new = (Move(0, family, target, MoveState.RUNNING, directory.last_position + 1) for family in leaving)
    entries: list[Entry] = [*filter(None, known)] if is_running else [replacing(directory, move) for move in new]
    fences = filter(directory.is_brief, filter(None, map(directory.moving.get, families)))
    staying = (each for each in families if each not in leaving and not is_kept(directory, each))
    ends = (replacing(directory, Move(0, family, target, MoveState.ENDED)) for family in staying)
    return *entries, *ends, *lifted(fence for fence in fences if fence.moving_to != target)


def aborted(directory: Directory, families: Sequence[str], target: int) -> Entries:
    """Ends these families' moves into the target, and lets the families take requests again.

    A family without a move in the directory gets an ended one, since the target's own log may have recorded its move.
    """
    own = [family for family in families if family not in directory.moves or directory.moves[family].target == target]
    ends = (replacing(directory, Move(0, family, target, MoveState.ENDED)) for family in own)
    return *ends, *lifted(fence for fence in moving_to(directory, target) if fence.family in families)


def moves_by_group(directory: Directory, target: int) -> dict[tuple[str, ...], Move]:
    """Returns the running and failed moves into a shard, in order.

    Each key is a group of families that move together, and its value is the first `Move` of that group.
    """
    groups: dict[tuple[int, int, MoveState], list[Move]] = {}
    for move in directory.moves.values():
        if move.target == target and move.state is not MoveState.UNCHECKED:
            source = directory.home_of(move.family)
            if source != target or move.state is MoveState.UNDONE:
                groups.setdefault((move.number, source, move.state), []).append(move)
    return {tuple(sorted(move.family for move in groups[key])): groups[key][0] for key in sorted(groups)}


def is_kept(directory: Directory, family: str) -> bool:
    """Whether other shards must keep their old copies of a family, because its home may lack it after a restore."""
    move = directory.moves.get(family)
    return move is not None and move.state in (MoveState.UNDONE, MoveState.UNCHECKED)


def given_back(directory: Directory, holders: Mapping[str, tuple[FamilySize, Shard]]) -> list[Entry]:
    """Makes each shard in `holders` the home of the family whose copy it has kept. The old home must not be serving."""
    entries: list[Entry] = []
    for family, (_, holder) in holders.items():
        if directory.home_of(family) != holder.number:
            old = directory.homes.get(family) or Home(0, family, FIRST)
            entries += Home(old.position, family, holder.number, NOWHERE, old.position), *ended(directory, [family])
    return entries


def lifted(homes: Iterable[Home]) -> Entries:
    """Lets families that were paused for a move take requests again, in their present homes."""
    return tuple(replace(home, moving_to=NOWHERE) for home in homes)


def removal(directory: Directory, shard: Shard) -> Entries:
    """Removes a shard, and ends the moves into it."""
    gone = replace(shard, state=ShardState.REMOVED, cluster_id="", members=())
    families = [move.family for move in directory.moves.values() if move.target == shard.number]
    return gone, *lifted(moving_to(directory, shard.number)), *ended(directory, families)


def loss(directory: Directory, shard: Shard) -> Entries:
    """Marks a shard as lost. A split into it counts as finished, since it may have acknowledged messages."""
    homes = moving_to(directory, shard.number) if shard.state is ShardState.SPLITTING else []
    return switched(directory, replace(shard, state=ShardState.LOST, cluster_id="", members=()), homes)


def unknown_shard(directory: Directory, name: str) -> Entries:
    """Records as lost a shard that was removed, or that a restored shard 0 has forgotten."""
    return directory.shards[FIRST], new_shard(directory, name, ShardState.LOST)


def overwriting(directory: Directory, copy: Directory) -> list[Entry]:
    """Returns the entries to rewrite so that shard 0's directory overrides the newer entries of a shard's copy.

    A copy has such entries if shard 0 was restored from a backup that was made before them.
    """
    entries: list[Entry] = []
    for entry in later_entries(directory, copy):
        if isinstance(entry, Home):
            entries.append(directory.home(entry.family) or replacing(directory, Home(0, entry.family, FIRST)))
        elif entry.key in directory.entries:
            entries.append(directory.entries[entry.key])
        elif isinstance(entry, Shard):
            entries.append(Shard(0, entry.name, entry.number, ShardState.REMOVED))
        elif isinstance(entry, Move):
            entries.append(Move(0, entry.family, entry.target, MoveState.ENDED))
    return entries


def later_entries(directory: Directory, copy: Directory) -> list[Entry]:
    """Returns the entries of a copy that the directory lacks, or has in an older version."""
    known = directory.entries
    return [entry for key, entry in copy.entries.items() if key not in known or known[key].position < entry.position]


def merged(*copies: Directory) -> Directory:
    """Returns a directory with the latest entry of each key."""
    result = Directory()
    for copy in copies:
        for entry in later_entries(result, copy):
            result.put(entry)
    return result


def stale_backups(backups: Mapping[str, Directory]) -> list[str]:
    """Returns the shards that need a newer backup to complete the set, given the directory in each shard's backup.

    A shard needs one if it has no backup, or if another backup shows that a family has entered or left it since.
    """
    whole = merged(*backups.values())
    serving = (shard for shard in whole.shards.values() if shard.state is not ShardState.SPLITTING)
    stale = {shard.name for shard in serving} - backups.keys()
    moved = [home for home in whole.homes.values() if home.move_id]
    for name, copy in backups.items():
        if (shard := whole.shard_named(name)) is not None and any(
            shard.number in (home.shard, copy.home_of(home.family)) for home in moved if has_moved_since(copy, home)
        ):
            stale.add(name)
    return sorted(stale)


def has_moved_since(copy: Directory, home: Home) -> bool:
    """Whether the family has reached this home after the copy of the directory was made."""
    old = copy.homes.get(home.family)
    return home.move_id > (0 if old is None else old.move_id)
