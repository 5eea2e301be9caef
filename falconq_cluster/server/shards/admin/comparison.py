"""Compares a restored group with the other shards, before `accept` or `adopt` puts it into service.

A family that both the restored group and another shard claim goes to the one that has its messages. If both have some,
the present home keeps it, and deleting the other copy needs the operator's consent. A copy that may be the last one is
kept until the other side has responded.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from falconq_cluster.server.machine.commands.directory import NOWHERE, Entry, Home, Move, MoveState, Shard, ShardState
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.admin.consent import families_named, messages_of
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.directory.inspection import Examination, FamilySize
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.handover import Handover
from falconq_cluster.server.shards.transport.calls import Examine
from falconq_cluster.server.shards.transport.copies import kept_copies
from falconq_cluster.server.shards.transport.peers import Peers


class Restored(NamedTuple):
    """A running group, and what its data holds."""

    name: str
    number: int
    """Its number in the current directory, or NOWHERE if the directory no longer has it."""
    writer: str
    """The shard whose backup it was restored from. Data without a directory counts as shard 0's."""
    copy: Directory
    sizes: Sequence[FamilySize]
    find_link: Callable[[Sequence[str]], Awaitable[tuple[str, str] | None]]


class Comparison(NamedTuple):
    """The directory changes that are needed before the group serves, and the losses that they cause."""

    taken: list[str]
    """The families that the restored group takes back, because their current home has never held a message of them."""
    lacked: dict[str, tuple[FamilySize, Shard]]
    """The families that belong to the restored group, but are missing from its data.

    Each goes back to the shard that has kept a copy. The value is that copy's size and that shard.
    """
    marks: dict[str, tuple[MoveState, str]]
    """The `MoveState` and the reason to record in the directory, by family.

    The state decides whether shards other than the family's home keep or delete their copies of it.
    """
    losses: list[str]

    def entries(self, directory: Directory) -> list[Entry]:
        """Returns the directory entries for `lacked` and `marks` that are not written yet.

        `carry_out` handles `taken`.
        """
        entries = changes.given_back(directory, self.lacked)
        for family, (state, reason) in self.marks.items():
            known, home = directory.moves.get(family), directory.home_of(family)
            if (MoveState.ENDED if known is None else known.state) is not state:
                entries.append(changes.replacing(directory, Move(0, family, home, state, reason=reason)))
        return entries

    async def carry_out(self, local: LocalShard, handover: Handover, number: int) -> None:
        """Makes the changes for the shard of this number. Raises: FalconQError."""
        await local.change_all(self.entries)
        for family in self.taken:
            if not await handover.reclaim(family, number):
                raise refused(f"the family {family!r} has got messages meanwhile; try again")


async def compare(peers: Peers, whole: Directory, group: Restored, lost: Collection[int] = ()) -> Comparison:
    """Returns what must change before the group serves, and what would be lost.

    `whole` is the current directory, and `lost` has the numbers of the shards that will be marked as lost.
    """
    assert whole.layout is not None
    dots, has_own_data = whole.layout.family_dots, group.writer == group.name
    sizes = {size.family: size for size in group.sizes}
    homed = [home for home in whole.homes.values() if home.shard == group.number]
    arrived = {home.family for home in homed if changes.has_moved_since(group.copy, home)}
    held = {name for name, size in sizes.items() if size.messages or name not in arrived}
    copies = {} if group.number == NOWHERE else (await kept_copies(peers, whole, group.number)).holders
    lacked = {name: found for name, found in copies.items() if name not in (held if found[0].messages else sizes)}

    later = (each for each in changes.later_entries(whole, group.copy) if isinstance(each, Home))
    own = {home.family for home in later if home.shard == group.copy.copy.number}
    away = sorted(name for name in own | {*sizes} if whole.home_of(name) != group.number)
    claimed = away if has_own_data else []
    homes = await _examine_homes(peers, whole, claimed, dots, lost)
    taken = [name for name in claimed if (found := homes[name]) is not None and found.yields_to(sizes.get(name))]

    marks: dict[str, tuple[MoveState, str]] = {}
    losses: list[str] = []
    reason = f"{group.name} was restored from before this move, and another shard may have the last copy"
    if not has_own_data:
        losses += _without_own_data(group, {home.family for home in homed}, held, copies)
    elif missing := arrived - sizes.keys() - copies.keys():
        text = f"{group.name} lacks all topics and messages of {families_named(missing)}, which moved there after its"
        losses.append(f"{text} backup; to get them back, also restore the shard that they came from")
        marks |= dict.fromkeys(sorted(missing), (MoveState.UNDONE, reason))
    older = held if not has_own_data else held & arrived
    if replaced := [size for name, (size, _) in copies.items() if name in older and size.messages]:
        losses.append(f"other shards delete the {messages_of(replaced)} that they have kept")
    foreign = [sizes[name] for name in away if name in sizes and name not in taken]
    for name in claimed:
        if name in taken:
            marks[name] = MoveState.UNDONE, f"{group.name} was restored with an earlier copy, and was to take it back"
        elif homes[name] is None:
            marks[name] = MoveState.UNCHECKED, ""
        elif changes.is_kept(whole, name):
            marks[name] = MoveState.ENDED, ""
    # A backup from just after a move still has the families that had left. Don't report those as a loss yet if their
    # home does not respond, because the two copies are compared when that home is accepted.
    left = {name for name in claimed if homes[name] is None and group.copy.home_of(name) != group.copy.copy.number}
    doomed = [size for size in foreign if size.family not in left or changes.is_kept(whole, size.family)]
    losses += _of_foreign(group, whole, doomed, lost)
    if link := await group.find_link([size.family for size in foreign]):
        losses.append(f"topic {link[0]!r} is parted from its dead-letter topic {link[1]!r}, and needs another one")
    return Comparison(taken, lacked, marks, losses)


async def _examine_homes(
    peers: Peers, whole: Directory, families: Sequence[str], dots: int, lost: Collection[int]
) -> dict[str, Examination | None]:
    """Returns what each family's home stores for it, or None if that home does not respond."""
    found: dict[str, Examination | None] = dict.fromkeys(families)

    async def examine(shard: Shard) -> None:
        for family in (each for each in families if whole.home_of(each) == shard.number and each not in whole.moving):
            found[family] = await peers.ask(shard, Examine(families=(family,), family_dots=dots), Examination)
            if found[family] is None:
                return

    await asyncio.gather(*(examine(shard) for shard in whole.shards.values() if shard.number not in lost))
    return found


def _of_foreign(group: Restored, whole: Directory, foreign: Iterable[FamilySize], lost: Collection[int]) -> list[str]:
    """Describes what happens to restored families whose home is now another shard."""
    by_home: dict[int, list[FamilySize]] = {}
    for size in foreign:
        if size.messages:
            by_home.setdefault(whole.home_of(size.family), []).append(size)
    losses, name = [], group.name
    for number, sizes in sorted(by_home.items()):
        home = whole.shards[number]
        if number in lost or home.state is ShardState.LOST:
            losses.append(
                f"{name} keeps {messages_of(sizes)} of the lost {home.name}, and deletes them if that shard returns "
                f"with these families; after 'falconq shard remove {home.name}' it serves them"
            )
        else:
            losses.append(f"{name} deletes its {messages_of(sizes)}, whose home is {home.name} now")
    if losses and group.writer == name:
        losses.append(f"{name} would take back a family whose topics you first delete in its present home")
    return losses


def _without_own_data(group: Restored, homed: set[str], held: set[str], copies: Collection[str]) -> list[str]:
    """Describes what a group lacks if it is empty or has another shard's backup. Raises: precondition_failed."""
    name, losses = group.name, []
    if held and not held & homed:
        text = f"{name} was restored from a backup of {group.writer} that has none of its families"
        raise refused(f"{text}; restore its own backup, or start it without data if there is none")
    if held:
        text = f"{name} has a backup of {group.writer}, so it lacks all later messages of"
        losses.append(f"{text} {families_named(held & homed)}")
    if lacking := homed - held - {*copies}:
        losses.append(f"{name} serves {families_named(lacking)} without the topics and messages that it had")
    return losses
