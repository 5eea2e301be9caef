"""The Durable Streams protocol's own clients, and our TypeScript client, read, resume and follow a topic.

The protocol's clients also append.
"""

import asyncio
import json

import durable_streams
import pytest

from falconq_cluster.client import Client, NewMessage
from tests.clients import typescript
from tests.clients.tools import modules_with, run
from tests.clients.ways import running
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

COUNT = 2500
OF_PROTOCOL = """
import { stream } from "@durable-streams/client";

const [url, live] = process.argv.slice(2);
const stored = await stream({ url, offset: "-1", live: false });
const numbers = await stored.json();
let offset = stored.offset;
for (let isUpToDate = stored.upToDate; !isUpToDate; ) {
  const page = await stream({ url, offset, live: false });
  numbers.push(...(await page.json()));
  ({ offset, upToDate: isUpToDate } = page);
}
console.log(JSON.stringify(numbers));
for await (const message of (await stream({ url, offset, live })).jsonStream()) console.log(JSON.stringify(message));
"""
APPENDS = """
import { DurableStream } from "@durable-streams/client";

const handle = await DurableStream.connect({ url: process.argv[2] });
await handle.append(JSON.stringify({ order: 1 }));
await Promise.all([[2, 3], "text", null].map((value) => handle.append(JSON.stringify(value))));
await handle.append("4", { seq: "1" }).catch((error) => console.log(error.status ?? error.code));
"""
OURS = """
import { Client } from "falconq-cluster";

const client = new Client(process.argv.slice(3));
const topic = process.argv[2];
const numbers: number[] = [];
let start = "";
for await (const page of client.stream<number>(topic)) {
  numbers.push(...page.messages.map(({ message }) => message));
  start = page.offset;
}
console.log(JSON.stringify(numbers));
for await (const page of client.stream(topic, { start, follow: true, header: ["type", "new"] })) {
  for (const { raw, partitionKey, headers } of page.messages) {
    if (partitionKey === "k" && headers.type === "new") console.log(raw);
  }
}
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    """Its topic `feed` has three pages of numbers in three partitions."""
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        made.put_topic("feed", {"partitions": 3})
        for partition in range(3):
            made.publish_batch("feed", [NewMessage(n, partition=partition) for n in range(partition, COUNT, 3)])
        yield made
        made.delete_topic("feed")


def publish(client, value):
    client.publish("feed", value, partition_key="k", headers={"type": "new"})


async def check_program(client, *command):
    """The program prints all stored numbers in one line, and then resumes and prints each new message."""
    async with running("node", *command) as process, asyncio.timeout(DEADLINE_SECONDS):
        assert sorted(json.loads(await process.stdout.readline())) == list(range(COUNT))
        for value in ({"order": 1}, [2, 3], "line\u2028break"):
            publish(client, value)
            assert json.loads(await process.stdout.readline()) == value


@pytest.mark.parametrize("live", ["long-poll", "sse"])
def test_the_protocols_python_client_reads_resumes_and_follows(node, client, live):
    url = f"{node.url}/v1/topics/feed/stream"
    with durable_streams.stream(url, live=False) as stored:
        assert sorted(stored.iter_json()) == list(range(COUNT))
    with durable_streams.DurableStream.connect(url) as handle:
        assert handle.head().offset == stored.offset
    publish(client, "missed")
    with durable_streams.stream(url, offset=stored.offset, live=live) as followed:
        messages = followed.iter_json()
        assert next(messages) == "missed"
        publish(client, {"order": 1})
        assert next(messages) == {"order": 1}


@pytest.mark.parametrize("live", ["long-poll", "sse"])
async def test_the_protocols_typescript_client_reads_resumes_and_follows(node, client, tmp_path, live):
    (tmp_path / "node_modules").symlink_to(modules_with("@durable-streams/client"))
    (tmp_path / "read.mjs").write_text(OF_PROTOCOL)
    await check_program(client, tmp_path / "read.mjs", f"{node.url}/v1/topics/feed/stream", live)


def stored_in(client, topic):
    return [each.message for each in client.replay(topic).messages]


def test_the_protocols_python_client_appends(node, client):
    client.put_topic("from-python")
    with durable_streams.DurableStream.connect(f"{node.url}/v1/topics/from-python/stream") as handle:
        for value in ({"order": 1}, [2, 3], "text"):
            appended = handle.append(value)
        assert appended.next_offset == handle.head().offset
        with pytest.raises(durable_streams.DurableStreamError) as refused:
            handle.append(4, seq="1")
    assert refused.value.status == 400
    assert stored_in(client, "from-python") == [{"order": 1}, [2, 3], "text"]


def test_the_protocols_typescript_client_appends(node, client, tmp_path):
    client.put_topic("from-typescript")
    (tmp_path / "node_modules").symlink_to(modules_with("@durable-streams/client"))
    (tmp_path / "append.mjs").write_text(APPENDS)
    assert run(tmp_path, "node", "append.mjs", f"{node.url}/v1/topics/from-typescript/stream") == "400\n"
    assert stored_in(client, "from-typescript") == [{"order": 1}, [2, 3], "text", None]


async def test_our_typescript_client_passes_a_dead_node_and_reads_resumes_and_follows(node, client, tmp_path):
    project = typescript.install(tmp_path)
    typescript.compile_programs(project, {"read": OURS})
    (dead_port,) = free_ports(1)
    await check_program(client, project / "read.js", "feed", f"http://127.0.0.1:{dead_port}", node.url)
