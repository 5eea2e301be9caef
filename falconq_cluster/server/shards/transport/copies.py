"""Reads what other groups hold: their copies of the directory, and their copies of families that live elsewhere."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from falconq_cluster.server.machine.commands.directory import NOWHERE, Shard, ShardState
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.shards.directory.copying import Page
from falconq_cluster.server.shards.directory.inspection import FamilySize
from falconq_cluster.server.shards.transport.calls import CALL_MS, GetFamilies, GetPage
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.pool import Pool


async def read_pages(pool: Pool, after: int = 0) -> list[Page]:
    """Returns a group's copy of the directory from a position on. Raises: FalconQError."""
    pages = [await pool.call(GetPage(after=after), Page, CALL_MS)]
    while pages[-1].end < pages[-1].last:
        pages.append(await pool.call(GetPage(after=pages[-1].end), Page, CALL_MS))
    return pages


def directory_of(pages: Sequence[Page]) -> Directory:
    directory = Directory()
    for page in pages:
        for entry in page.entries + page.moves:
            directory.put(entry)
    return directory


class Copies(NamedTuple):
    """The copies that shards have of families which live elsewhere."""

    holders: dict[str, tuple[FamilySize, Shard]]
    """One copy of each family, and the shard that holds it."""
    is_complete: bool
    """Whether all shards have responded."""


async def kept_copies(peers: Peers, directory: Directory, home: int = NOWHERE) -> Copies:
    """Asks the shards for their copies of families that live elsewhere, or only of those that live in `home`."""
    assert directory.layout is not None
    call = GetFamilies(family_dots=directory.layout.family_dots)
    shards = [each for each in directory.shards.values() if each.state is not ShardState.SPLITTING]
    shards = [each for each in shards if each.number != home]
    results = await asyncio.gather(*(peers.ask(shard, call, list[FamilySize]) for shard in shards))
    found = [
        (size, shard)
        for shard, sizes in zip(shards, results, strict=True)
        for size in sizes or ()
        if (number := directory.home_of(size.family)) != shard.number and home in (NOWHERE, number)
    ]
    # A copy with messages wins, and among those the one of the newest shard.
    found.sort(key=lambda each: (each[0].messages > 0, each[1].number))
    return Copies({size.family: (size, shard) for size, shard in found}, None not in results)
