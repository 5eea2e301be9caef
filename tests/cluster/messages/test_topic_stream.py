"""Our Python clients and `falconq replay` read a topic's stream on real nodes, also through failures."""

import asyncio
import json
import os
import re
from collections import defaultdict
from contextlib import aclosing
from datetime import UTC, datetime, timedelta

import pytest

from falconq_cluster.client import AsyncClient, Client, NewMessage
from falconq_cluster.client.errors import OffsetGone
from tests.cluster.support.harness import Cluster
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

EVENT_COUNT = int(os.environ.get("FALCONQ_STREAM_EVENTS", "10000"))
BATCH = 500


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def values(pages):
    return [each.message for page in pages for each in page.messages]


def fill(client, topic, numbers):
    client.put_topic(topic, {"partitions": 3})
    for number in numbers:
        client.publish(topic, number, partition_key=f"k{number}", headers={"parity": str(number % 2)})


def test_a_client_reads_all_partitions_resumes_and_seeks_to_its_offset(client):
    fill(client, "read", range(10))
    (page,) = client.stream("read")
    assert [(each.message, each.partition_key, each.raw) for each in page.messages] == [
        (number, f"k{number}", b"%d" % number) for number in range(10)
    ]
    assert len({each.partition for each in page.messages}) == 3
    assert values(client.stream("read", header=("parity", "1"))) == [1, 3, 5, 7, 9]
    assert values(client.stream("read", start=datetime.now(UTC) + timedelta(hours=1))) == []
    assert [each.offset for each in client.stream("read", start="latest")] == [page.offset]
    client.put_topic("read", {"partitions": 4})
    for number in (10, 11):
        client.publish("read", number, partition=number - 8)
    assert values(client.stream("read", start=page.offset)) == [10, 11]
    client.put_consumer("read", "copy", {"start": "latest"})
    client.seek("read", "copy", page.offset)
    assert sorted(each.message for each in client.pull("read", "copy", count=100)) == [10, 11]
    client.purge_topic("read")
    with pytest.raises(OffsetGone):
        list(client.stream("read", start=page.offset))


def test_a_read_without_follow_ends_while_publishers_go_on(client):
    fill(client, "echo", range(6))
    copies = [client.publish("echo", each.message) for page in client.stream("echo", count=2) for each in page.messages]
    assert len(copies) == 6


def test_a_retried_job_is_in_the_stream_once(client):
    client.publish("retried", "job")
    (leased,) = client.pull("retried", "worker")
    leased.reject("no")
    wait_for("the job is dead", lambda: client.dead_letters("retried").dead_letters)
    client.redrive("retried")
    assert client.pull("retried", "worker", wait_ms=20_000)
    assert values(client.stream("retried")) == ["job"]


def test_a_read_from_the_beginning_passes_removed_messages_on_its_later_pages(client):
    client.put_topic("gaps", {"retention": {"acked": True}})
    for number in range(6):
        client.publish("gaps", number, priority="high" if number in (2, 3) else None)
    for leased in client.pull("gaps", "worker", count=2):
        leased.ack()
    wait_for("finished messages are removed", lambda: values(client.stream("gaps")) == [0, 1, 4, 5])
    assert values(client.stream("gaps", count=1)) == [0, 1, 4, 5]


def test_replay_prints_all_partitions_and_continues_from_its_position_file(client, node, tmp_path):
    def falconq(*words, code=0):
        done = Cluster.cli(*words, "--url", node.url)
        assert done.returncode == code, done.stderr
        return done.stdout.splitlines()

    fill(client, "printed", range(8))
    saved = tmp_path / "position"
    first = falconq("replay", "printed", "--max", "5", "--position-file", str(saved))
    position = saved.read_text().strip()
    rest = falconq("replay", "printed", "--follow", "--max", "3", "--position-file", str(saved))
    assert sorted(first + rest) == list("01234567")
    envelopes = map(json.loads, falconq("replay", "printed", "--from", position, "--json"))
    assert [str(each["message"]) for each in envelopes] == rest
    client.put_consumer("printed", "copy")
    falconq("consumer", "seek", "printed", "copy", position)
    assert sorted(str(each.message) for each in client.pull("printed", "copy", count=100)) == sorted(rest)
    falconq("replay", "printed", "--follow", "--partition", "1", code=2)


def test_replay_explains_a_start_or_a_position_file_that_it_cannot_use(client, node, tmp_path):
    def refusal(*words):
        done = Cluster.cli("replay", "refused", *words, "--url", node.url)
        assert (done.returncode != 0, done.stdout, "Traceback" in done.stderr) == (True, "", False), done.stderr
        return done.stderr

    fill(client, "refused", [0])
    assert "time zone" in refusal("--from", "2026-01-31")
    assert "--position-file" in refusal("--position-file", str(tmp_path / "missing" / "position"))


def test_replay_begins_with_an_empty_position_file_and_says_how_to_pass_removed_messages(client, node, tmp_path):
    def replay():
        return Cluster.cli("replay", "purged", "--position-file", str(saved), "--url", node.url)

    saved = tmp_path / "position"
    saved.touch()
    fill(client, "purged", [0])
    assert replay().stdout == "0\n"
    fill(client, "purged", [1])
    client.purge_topic("purged")
    fill(client, "purged", [2])
    refused = replay()
    assert (refused.returncode != 0, refused.stdout) == (True, "")
    saved.write_text(re.search(rf"(\S+); write that offset into {re.escape(str(saved))}", refused.stderr)[1])
    assert replay().stdout == "2\n"


async def test_after_a_restore_only_the_offsets_within_the_backup_are_valid(make_cluster, tmp_path):
    cluster, file = make_cluster(count=1), tmp_path / "backup"
    cluster.start()
    await cluster.wait_ready()
    with Client(cluster["n1"].url, timeout_s=DEADLINE_SECONDS) as client:
        fill(client, "orders", [0])
        (saved,) = client.stream("orders")
        fill(client, "orders", [1])
        file.write_bytes(b"".join(client.backup()))
        fill(client, "orders", [2])
        (lost,) = client.stream("orders")
        cluster.kill_all()
        cluster["n1"].wipe()
        assert cluster.cli("node", "restore", str(file), "--data-dir", str(cluster["n1"].data)).returncode == 0
        cluster.start()
        await cluster.wait_ready()
        assert values(client.stream("orders", start=saved.offset)) == [1]
        with pytest.raises(OffsetGone, match="older backup"):
            list(client.stream("orders", start=lost.offset))
        fill(client, "orders", [3, 4])
        with pytest.raises(OffsetGone, match="older backup"):
            list(client.stream("orders", start=lost.offset))
        (restored,) = client.stream("orders", start=saved.offset)
        fill(client, "orders", [5])
        assert (values([restored]), values(client.stream("orders", start=restored.offset))) == ([1, 3, 4], [5])


async def test_with_a_thousand_followers_a_publish_takes_one_log_entry(tmp_path):
    with single_node(tmp_path) as alone, Client(alone.url) as client:
        before = int(client.publish("live", "first").index)
        connections = []
        try:
            async with asyncio.timeout(DEADLINE_SECONDS):
                for _ in range(1000):
                    reader, writer = await asyncio.open_connection("127.0.0.1", alone.http_port)
                    connections.append((reader, writer))
                    writer.write(b"GET /v1/topics/live/stream?live=sse HTTP/1.1\r\nHost: localhost\r\n\r\n")
                    await reader.readuntil(b'["first"]')
                for number in range(10):
                    after = int(client.publish("live", number).index)
                    for reader, _ in connections:
                        await reader.readuntil(b"data: [%d]" % number)
        finally:
            for _, writer in connections:
                writer.close()
    assert after - before < 20  # The leader's upkeep may add a few entries of its own.


async def test_a_node_that_is_behind_waits_for_the_offset(cluster):
    leader, (behind, _) = await cluster.leader(), await cluster.followers()
    reader, writer = await asyncio.open_connection("127.0.0.1", behind.http_port)
    async with AsyncClient(leader.url, timeout_s=DEADLINE_SECONDS) as ahead:
        await ahead.put_topic("orders")
        await cluster.converge()
        behind.pause()
        for _ in range(20):
            await ahead.publish("orders", "x" * 200_000)
        page = await anext(ahead.stream("orders", start="latest"))
    writer.write(f"GET /v1/topics/orders/stream?offset={page.offset} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    behind.resume()
    head = (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), DEADLINE_SECONDS)).decode()
    writer.close()
    # After a long pause, the node may instead send its clients to another one.
    assert f"Stream-Next-Offset: {page.offset}" in head or head.startswith("HTTP/1.1 503")


async def test_through_a_killed_leader_and_an_added_partition_a_reader_gets_each_event_once_in_order(cluster):
    leader = await cluster.leader()
    urls = [each.url for each in (leader, *await cluster.followers())]
    received = defaultdict(list)

    async def follow(client):
        async with aclosing(client.stream("events", follow=True)) as pages:
            async for page in pages:
                for each in page.messages:
                    received[each.partition].append((each.offset, each.message))
                if sum(map(len, received.values())) >= EVENT_COUNT:
                    return

    async with (
        AsyncClient(urls, timeout_s=DEADLINE_SECONDS) as publisher,
        AsyncClient(urls, timeout_s=DEADLINE_SECONDS) as reader,
        asyncio.timeout(10 * DEADLINE_SECONDS),
        asyncio.TaskGroup() as tasks,
    ):
        await publisher.put_topic("events", {"partitions": 3})
        tasks.create_task(follow(reader))
        for start in range(0, EVENT_COUNT, BATCH):
            batch = [NewMessage(number, partition_key=f"k{number % 50}") for number in range(start, start + BATCH)]
            await publisher.publish_batch("events", batch)
            if start == EVENT_COUNT // 4:
                leader.kill()
            if start == EVENT_COUNT // 2:
                await publisher.put_topic("events", {"partitions": 4})
    assert sorted(received) == [0, 1, 2, 3]
    assert sorted(number for found in received.values() for _, number in found) == list(range(EVENT_COUNT))
    for found in received.values():
        assert found == list(enumerate(sorted(number for _, number in found)))
