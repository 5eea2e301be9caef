"""A topic's stream is relayed, and its offsets stay valid after a move and a restore."""

import asyncio
import json
from contextlib import aclosing

import aiohttp

from falconq_cluster.client import AsyncClient
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.waiting import DEADLINE_SECONDS


async def test_a_reader_follows_its_topic_to_another_shard_and_back(tmp_path, http):
    with sharded(tmp_path, http, request_timeout_ms=2000, long_poll_ms_max=5000) as shards:
        await shards.form(1, 1)
        url = f"{shards.node().url}/v1/topics/shop/stream"
        async with (
            AsyncClient(shards.node().url, timeout_s=DEADLINE_SECONDS) as client,
            aiohttp.ClientSession() as session,
            aclosing(client.stream("shop", follow=True)) as pages,
        ):
            await shards.place(shop="shard-1")
            await client.put_topic("shop", {"partitions": 2})
            page = await anext(pages)
            async with session.get(url, params={"offset": page.offset, "live": "long-poll"}) as response:
                assert response.status == 204  # A relayed poll may outlast the deadline of requests.
            for target in ("shard-0", "shard-1"):
                polling = asyncio.ensure_future(anext(pages))
                query = {"offset": page.offset, "live": "sse"}
                async with session.get(url, params=query) as response:
                    await shards.run("shard", "move", "shop", target)
                    assert b'"reason":"draining"' in await response.read()
                await client.publish("shop", target)
                page = await polling
                assert [each.message for each in page.messages] == [target]
                async with session.get(url, params=query) as response:
                    await response.content.readuntil(b"event: data\ndata: ")
                    assert json.loads(await response.content.readline()) == [target]
            async with session.head(url, params={"max": 1}) as response:
                assert response.headers["Stream-Next-Offset"] == page.offset
