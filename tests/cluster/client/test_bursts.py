"""Bursts of calls on real nodes: with few files, through faults, and with a node that is too old to share requests."""

import asyncio
import subprocess
import sys

import pytest

from falconq_cluster.client import AsyncClient
from tests.cluster.support.single import single_node

WITH_FEW_FILES = """
import asyncio, os, resource, sys
from falconq_cluster.client import AsyncClient

async def open_files():
    while True:
        open(os.devnull).close()
        await asyncio.sleep(0.001)

async def main(url, publish_count, lookup_count):
    async with AsyncClient(url, timeout_s=120) as client:
        opening = asyncio.create_task(open_files())
        published = await asyncio.gather(*(client.publish("t", number) for number in range(int(publish_count))))
        found = await asyncio.gather(*(client.job("t", each.id) for each in published[: int(lookup_count)]))
        assert [each.message for each in found] == list(range(int(lookup_count)))
        assert not opening.done(), opening.exception()
        print(len({each.id for each in published}))

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
asyncio.run(main(*sys.argv[1:]))
"""


def test_bursts_succeed_with_256_files_and_leave_some_to_the_program(tmp_path):
    with single_node(tmp_path) as node:
        program = [sys.executable, "-c", WITH_FEW_FILES, node.url, "20000", "2000"]
        done = subprocess.run(program, capture_output=True, text=True, timeout=300, check=False)
    assert (done.stdout, done.stderr) == ("20000\n", "")


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_each_publish_of_a_burst_is_stored_once_although_the_leader_fails(make_cluster, fault):
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    leader, ids = await cluster.leader(), {}
    async with AsyncClient([node.url for node in cluster.running], timeout_s=120) as client:
        await client.put_topic("t", {})

        async def publish(number: int) -> None:
            ids[number] = (await client.publish("t", number)).id
            if len(ids) == 300:
                getattr(leader, fault)()

        async def lane(first: int) -> None:
            for number in range(first, 3_000, 600):
                await publish(number)

        await asyncio.gather(*map(lane, range(600)))
    await cluster.converge()
    messages = await cluster.read_all(cluster.running[0], "t")
    assert sorted((each["message"], each["id"]) for each in messages) == sorted(ids.items())
