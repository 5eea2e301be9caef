"""A node's resources for relayed requests are bounded, and waiting requests leave capacity for the others."""

import asyncio
import json
from contextlib import asynccontextmanager

from tests.cluster.support.shards import FIRST, Shards, running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

HOME = "shard-1"


@asynccontextmanager
async def long_polls(node, count):
    """Sends each poll on a connection of its own, and yields the tasks that read their status lines."""
    body = json.dumps({"waitMs": 20_000})
    head = "POST /v1/topics/far/consumers/c/pull HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    writers, polls = [], []
    try:
        for _ in range(count):
            reader, writer = await asyncio.open_connection("127.0.0.1", node.http_port)
            writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            writers.append(writer)
            polls.append(asyncio.create_task(reader.readline()))
        yield polls
    finally:
        for poll, writer in zip(polls, writers, strict=True):
            poll.cancel()
            writer.close()


async def waiting_count(shards, polls):
    """Waits until each poll has been refused or waits in the home, and returns how many wait."""

    async def probe():
        text = (await shards.call(shards.node(HOME), "GET", "/metrics")).body["text"]
        (line,) = [each for each in text.splitlines() if each.startswith("falconq_broker_waiting_polls")]
        count = int(float(line.split()[-1]))
        return count + sum(poll.done() for poll in polls) == len(polls) and count

    return await until("every poll waits or was refused", probe)


async def create_topics(shards):
    await shards.place(far=HOME, near=FIRST)
    for path in ("far", "near", "far/consumers/c"):
        await shards.until_ok("PUT", f"/v1/topics/{path}", {})


async def test_relayed_polls_leave_room_for_the_publish_that_ends_them(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1, relay_requests_max=20) as shards:
        await create_topics(shards)
        async with long_polls(shards.node(), 21) as polls:
            assert await waiting_count(shards, polls) == 20
            batch = [{"message": 1}] * 20
            assert (await shards.call(shards.node(), "POST", "/v1/topics/far/messages:batch", batch)).status == 200
            assert sorted(line.split()[1] for line in await asyncio.gather(*polls)) == [b"200"] * 20 + [b"429"]


async def test_relayed_polls_do_not_exhaust_the_file_descriptors_of_a_node(tmp_path, http):
    shards = Shards(tmp_path, http, journal_segment_bytes=65_536)
    try:
        shards.make(FIRST)["n1"].wrapper = ["prlimit", "--nofile=1024"]
        shards[FIRST].start()
        shards.make(HOME).start()
        await shards[FIRST].wait_ready()
        await shards.add(HOME)
        await create_topics(shards)
        node, batch = shards.node(), [{"message": "x" * 20_000}] * 10
        async with long_polls(node, 600) as polls:
            assert 100 < await waiting_count(shards, polls) < 600
            for topic in ("near", "near", "far"):  # The session's connection was opened before the polls.
                assert (await shards.call(node, "POST", f"/v1/topics/{topic}/messages:batch", batch)).status == 200
        assert node.is_running
    except BaseException:
        print(shards.logs())
        raise
    finally:
        shards.close()


async def test_a_relayed_event_stream_ends_when_its_home_hangs(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1, stream_heartbeat_ms=100) as shards:
        await create_topics(shards)
        reader, writer = await asyncio.open_connection("127.0.0.1", shards.node().http_port)
        writer.write(b"GET /v1/topics/far/consumers/c/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        try:
            async with asyncio.timeout(DEADLINE_SECONDS):
                await reader.readuntil(b"\r\n\r\n")
                for _ in range(16):  # Heartbeats keep it open for longer than the idle timeout.
                    await reader.readuntil(b": heartbeat\n")
                shards.node(HOME).pause()
                await reader.read()
        finally:
            writer.close()
