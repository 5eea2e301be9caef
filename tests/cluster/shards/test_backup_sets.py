"""`falconq cluster backup --keep` counts whole sets, on a cluster of two shards."""

import json
from itertools import count

import pytest

from tests.cluster.support.operated_shards import sharded


class Nights:
    """Runs the command, and then dates its files back to a night of their own."""

    def __init__(self, cluster, folder):
        self._cluster, self.folder, self._days = cluster, folder, count(1)

    async def run(self, *words, code=0):
        done = await self._cluster.run("cluster", "backup", f"{self.folder}/", "--json", *words, code=code)
        stamp, lines = f"falconq-2020010{next(self._days)}T000000Z", list(map(json.loads, done.stdout.splitlines()))
        for line in lines:
            file = self.folder / line["file"]
            file.rename(file.with_name(stamp + file.name[len(stamp) :]))
        return lines

    async def fail(self):
        self._cluster["shard-1"].kill_all()
        await self.run("--keep", "2", "--timeout", "2s", code=69)
        self._cluster["shard-1"].start()
        await self._cluster["shard-1"].wait_ready()

    def files(self):
        """Returns each file's night, and the rest of its name."""
        return sorted(file.name[15] + file.name[24:].removesuffix(".backup") for file in self.folder.iterdir())


@pytest.fixture
async def nights(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 1)
        yield Nights(cluster, tmp_path / "backups")


def whole(*days):
    return [f"{day}.shard-{number}" for day in days for number in (0, 1)]


async def test_a_failed_night_is_marked_and_costs_no_whole_set(nights):
    await nights.run("--keep", "2")
    await nights.fail()
    assert nights.files() == [*whole(1), "2.shard-0.incomplete"]
    lines = await nights.run("--keep", "2")
    assert nights.files() == whole(1, 3)
    assert {line["shard"]: len(line["removed"]) for line in lines} == {"shard-0": 1, "shard-1": 0}
    await nights.run("--keep", "2")
    assert nights.files() == whole(3, 4)


async def test_a_failed_night_that_an_earlier_release_left_unmarked_counts_as_no_set(nights):
    await nights.run()
    await nights.fail()
    (marked,) = nights.folder.glob("*.incomplete.backup")
    marked.rename(marked.with_name(marked.name.replace(".incomplete", "")))
    await nights.run("--keep", "2")
    assert nights.files() == [*whole(1), "2.shard-0", *whole(3)]
    await nights.run("--keep", "2")
    assert nights.files() == whole(3, 4)


async def test_a_set_with_a_damaged_beginning_counts_as_no_set(nights):
    await nights.run()
    await nights.run()
    (nights.folder / "falconq-20200102T000000Z.shard-1.backup").write_bytes(b"")
    await nights.run("--keep", "2")
    assert nights.files() == whole(1, 2, 3)


async def test_backups_of_one_shard_replace_each_other_and_spare_the_whole_sets(nights):
    await nights.run()
    for _ in range(3):
        await nights.run("--shard", "shard-1", "--keep", "2")
    assert nights.files() == [*whole(1), "3.shard-1", "4.shard-1"]
