"""Checks a planned move of families: dead-letter links, versions, free space, limits and the number of replicas."""

from collections.abc import Sequence

from msgspec.structs import asdict

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.directory import Shard
from falconq_cluster.server.shards.admin.consent import families_named
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.directory.inspection import Examination, FamilySize, Load, check_link
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import Examine, GetFamilies, GetStatus, Status
from falconq_cluster.server.shards.transport.peers import Peers


async def check_leaving(peers: Peers, source: Shard, families: Sequence[str], family_dots: int) -> Load:
    """Returns the resources that the families use in the source shard.

    Raises: precondition_failed if the move would separate a topic from its dead-letter topic.
    """
    examine = Examine(families=tuple(families), family_dots=family_dots)
    examination = await peers.call(source, examine, Examination)
    check_link(examination.link)
    return examination.load


async def check_known(local: LocalShard, peers: Peers, source: Shard, families: Sequence[str], dots: int) -> None:
    """Raises: precondition_failed for a family that neither the directory nor the source knows."""
    if unplaced := {family for family in families if local.directory.home(family) is None}:
        sizes = await peers.call(source, GetFamilies(family_dots=dots), list[FamilySize])
        if unknown := unplaced - {name for size in sizes for name in (size.family, *size.links)}:
            text = f"{source.name} has no topics of {families_named(unknown)}"
            raise refused(f"{text}; 'falconq shard families {source.name}' lists the families that it has")


async def check_move(local: LocalShard, peers: Peers, families: Sequence[str], target: Shard) -> list[str]:
    """Returns the risks to which an operator must agree.

    Raises: precondition_failed if the move can't succeed, and other FalconQErrors for temporary failures.
    """
    directory, by_source = local.directory, dict[Shard, list[str]]()
    assert directory.layout is not None
    for family in families:
        by_source.setdefault(directory.shards[directory.home_of(family)], []).append(family)
    statuses = {shard: await peers.call(shard, GetStatus(), Status) for shard in (target, *by_source)}
    needed = max(statuses[source].version for source in by_source)
    if statuses[target].version < needed:
        text = f"this move needs cluster version {needed}, which {target.name} does not have yet"
        raise FalconQError("operation_unknown", f"{text}; install this release on all its nodes")
    loads = [await check_leaving(peers, *each, directory.layout.family_dots) for each in by_source.items()]
    risks = _check_room(target.name, statuses[target].room, loads)
    for source in by_source:
        risks += fewer_copies(source.name, statuses[source].members_count, target.name, statuses[target].members_count)
    return risks


def _check_room(target: str, room: Load, loads: Sequence[Load]) -> list[str]:
    """Checks that the families fit in the target, and returns a warning if its disk may be too small.

    Disk usage is only an estimate, so it causes no refusal.
    Raises: precondition_failed if any other limit would be exceeded.
    """
    risks = []
    for name, left in asdict(room).items():
        needed, left = sum(getattr(load, name) for load in loads), max(left, 0)  # noqa: PLW2901
        if needed > left and name != "bytes":
            text = f"the families count {needed} toward {name}_max, and {target} has room for {left}"
            raise refused(f"{text}; raise that setting on its nodes, or choose another shard")
        if needed > left:
            text = f"the families have {needed / 1e6:,.0f} MB, and {target} can spare room for {left / 1e6:,.0f} MB"
            risks.append(f"{text}, so the move fails unless they compress well")
    return risks


def fewer_copies(source: str, before: int, target: str, after: int) -> list[str]:
    """Describes the risk of a target with fewer members, if there is one."""
    text = f"the families would have {after} {'copy' if after == 1 else 'copies'} in {target}, and {source}"
    return [f"{text} deletes its {before}; the members of {target} may lack --peers"] if after < before else []
