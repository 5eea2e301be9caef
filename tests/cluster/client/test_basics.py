"""Workers, producers and commands on one real node.

The tests check each message's outcome by querying the node.
"""

import asyncio
import json
import os
import subprocess
import sys
import threading
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest
import yaml
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import AsyncClient, Client, Message, NewMessage, ProblemError, RejectMessage, RetryLater
from falconq_cluster.client.answers import Published
from falconq_cluster.client.errors import ConsumerNotFound, LeaseLost, MessageNotFound, UnknownPriority
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

PRODUCTION = Path(__file__).parents[3] / "deploy/production"
BUILDER = """\
from falconq_cluster.client import Client

handlers = Client.from_env().worker("apps")
handlers.handler(lambda job: print("building", job.message, flush=True))
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """All tests share one node, and each has its own topic."""
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture
async def client(url: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(url) as made:
        yield made


async def test_a_message_whose_handler_raises_is_retried_or_dead_lettered(
    client: AsyncClient,
) -> None:
    seen: list[tuple[str, int]] = []
    worker = client.worker("jobs", "builder")

    @worker.handler
    def build(message: Message) -> None:
        assert threading.current_thread().name.startswith("falconq-handler")
        seen.append((message.message, message.delivery_count))
        if message.message == "hopeless":
            raise RejectMessage("no such customer")
        if message.message == "later" and message.delivery_count == 1:
            raise RetryLater(0.01)
        if message.message == "fails once" and message.delivery_count == 1:
            raise ValueError(message.message)

    await client.put_topic("jobs", {"retry": {"minMs": 10, "maxMs": 100}})
    await client.publish_batch("jobs", ["good", "later", "fails once", "hopeless"])
    async with asyncio.timeout(DEADLINE_SECONDS):
        working = asyncio.create_task(worker.run())
        await until("all were tried", lambda: has(seen, 6))
        worker.stop()
        await working
    assert sorted(seen) == [
        ("fails once", 1), ("fails once", 2), ("good", 1), ("hopeless", 1), ("later", 1), ("later", 2),
    ]  # fmt: skip
    (dead,) = (await client.peek("jobs.dead")).messages
    assert dead.headers is not None
    assert (dead.message, dead.headers["falconq-dead-reason"]) == ("hopeless", "no such customer")
    assert await client.pull("jobs", "builder", count=10) == []


async def has(found: list[tuple[str, int]], count: int) -> bool:
    return len(found) >= count


async def test_a_message_stays_with_a_handler_that_takes_three_times_its_lease(client: AsyncClient) -> None:
    worker = client.worker("long", "builder", lease_ms=2400, concurrency=1)
    deliveries: list[int] = []

    @worker.handler
    async def build(message: Message) -> None:
        deliveries.append(message.delivery_count)
        await asyncio.sleep(7.2)
        worker.stop()

    await client.publish("long", "long")
    await worker.run()
    assert deliveries == [1]
    assert await client.pull("long", "builder", wait_ms=1000) == []


async def test_a_stop_releases_unfinished_messages_to_another_worker_at_once(client: AsyncClient) -> None:
    worker = client.worker("stopped", "builder", stop_s=0.05, lease_ms=600_000, wait_ms=100)
    begun = asyncio.Event()

    @worker.handler
    async def build(_: Message) -> None:
        begun.set()
        await asyncio.Event().wait()

    await client.publish_batch("stopped", [1, 2, 3])
    working = asyncio.create_task(worker.run())
    async with asyncio.timeout(DEADLINE_SECONDS):
        await begun.wait()
        worker.stop()
        await working
    again = await client.pull("stopped", "builder", count=10)
    assert [(message.message, message.delivery_count) for message in again] == [(1, 1), (2, 1), (3, 1)]


async def test_a_forwarded_result_is_published_with_the_acknowledgement(client: AsyncClient) -> None:
    await client.publish_batch("drafts", ["a", "b"])
    for message in await client.pull("drafts", "printer", count=2):
        assert message.lease is not None
        for _ in range(2):
            (published,) = await client.forward("drafts", "printer", [message.lease.id], "prints", [message.message])
            assert isinstance(published, Published)
        with pytest.raises(LeaseLost):
            await client.forward("drafts", "printer", [message.lease.id], "prints", ["another"])
    assert [message.message for message in (await client.peek("prints", count=9)).messages] == ["a", "b"]


async def test_a_worker_raises_errors_that_a_retry_cannot_fix(client: AsyncClient) -> None:
    await client.put_topic("missing", {"autoCreateConsumers": False})
    worker = client.worker("missing", "bilder")
    with pytest.raises(TypeError, match=r"@worker\.handler"):
        await worker.run()
    worker.handler(print)
    with pytest.raises(ConsumerNotFound):
        await worker.run()


async def test_a_producer_waits_when_its_buffer_is_full_and_reports_each_outcome(
    client: AsyncClient,
) -> None:
    reported: list[tuple[object, ProblemError | None]] = []
    async with client.producer(
        "full", memory_bytes_max=2_000, linger_ms=60_000, on_delivery=lambda new, error: reported.append((new, error))
    ) as producer:
        for number in range(100):
            await producer.publish("x" * 90, headers={"n": str(number)})
        assert len(reported) > 50, "those before had to leave room"
        await producer.publish("refused", priority="no such level")
        await producer.flush()
        assert len(reported) == 101
    refused = [new for new, error in reported if isinstance(error, UnknownPriority)]
    assert refused == [NewMessage("refused", priority="no such level")]
    stored = (await client.peek("full", count=1000)).messages
    assert [(message.headers or {})["n"] for message in stored] == [str(number) for number in range(100)]


async def test_an_unreported_failure_is_raised_at_the_end(client: AsyncClient) -> None:
    with pytest.raises(UnknownPriority, match="1 message was not delivered"):
        async with client.producer("unreported") as producer:
            await producer.publish("refused", priority="no such level")


def test_the_plain_client_produces_works_follows_and_reads(url: str) -> None:
    with Client(url) as client:
        with client.producer("plain", linger_ms=60_000) as producer:
            for number in range(1_500):
                producer.publish(number, priority="high" if number % 2 else None)
        worker = client.worker("plain", "worker", concurrency=100)
        seen: set[int] = set()

        @worker.handler
        def work(message: Message) -> None:
            seen.add(message.message)
            if len(seen) == 1_500:
                worker.stop()

        worker.run()
        assert seen == set(range(1_500))
        worker.stop()
        worker.run()  # It ends at once, since it was stopped before.
        # The last message that was read counts as seen only when the next one is requested.
        for expected in (range(1, 1_400, 2), range(1_399, 1_403, 2)):
            with closing(client.events("plain", "reader")) as events:
                assert [message.message for message in islice(events, len(expected))] == list(expected)
        first = client.replay("plain", count=1)
        assert first.following == "retained:1"
        assert len(b"".join(client.backup())) > 10_000
        published = client.publish("plain", "x")
        client.cancel_message("plain", published.id or "")
        with pytest.raises(MessageNotFound):
            client.job("plain", published.id or "")


async def test_one_pull_of_several_topics_waits_for_any_of_them(client: AsyncClient, url: str) -> None:
    waiting = asyncio.create_task(client.pull_topics(["urgent", "usual"], "worker", count=9, wait_ms=20_000))
    await client.publish("usual", "first")
    [first] = await waiting
    assert (first.topic, first.message) == ("usual", "first")
    for topic in ("usual", "urgent"):
        await client.publish(topic, "second")
    with Client(url) as plain:
        found = plain.pull_topics(["urgent", "us*"], "worker", count=9)
        assert [(message.topic, message.message) for message in found] == [("urgent", "second"), ("usual", "second")]
        assert plain.pull_topics(["us*"], "worker", fair=True) == []
        for message in (first, *found):
            assert plain.settle(message.topic or "", "worker", ack=[message.lease.id if message.lease else ""]).ok == 1


async def test_slow_input_lines_are_published_as_they_arrive(client: AsyncClient, url: str) -> None:
    command = [sys.executable, "-m", "falconq_cluster", "publish", "slowly", "--url", url]
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    assert process.stdin is not None
    process.stdin.write(b'"first"\n"sec')
    assert [message.message for message in (await client.consume("slowly", "reader", wait_ms=20_000)).messages] == [
        "first"
    ]
    process.stdin.write(b'ond"')
    process.stdin.close()
    printed, _ = await process.communicate()
    assert printed == b"published 2 messages\n"
    second = await client.consume("slowly", "reader")
    assert [message.message for message in second.messages] == ["second"]


FORKING = """
import os, sys
from falconq_cluster.client import Client
client = Client(sys.argv[1])
client.publish("forked", "before")
sys.addaudithook(lambda event, _: event == "socket.connect" and print("connects", flush=True))
is_parent = os.fork() and os.wait()
client.publish("forked", "after")
print("parent" if is_parent else "child")
"""


def test_a_forked_process_leaves_the_connections_to_its_parent(url: str) -> None:
    printed = subprocess.check_output([sys.executable, "-c", FORKING, url], text=True)
    assert printed.split() == ["connects", "child", "parent"]


def test_a_stream_delivers_text_with_unicode_line_separators(url: str) -> None:
    with Client(url) as client:
        client.publish("breaks", "a\x85b\u2028c\r\nd")
        with closing(client.events("breaks", "reader")) as events:
            assert next(events).message == "a\x85b\u2028c\r\nd"


def test_the_only_member_may_be_stopped(url: str) -> None:
    done = CliRunner().invoke(app, ["may-stop", "--http-address", urlsplit(url).netloc])
    assert (done.exit_code, done.stdout) == (0, "it may be stopped\n")


def test_the_index_of_a_batch_or_a_forward_makes_a_read_show_its_messages(url: str) -> None:
    with Client(url) as client:
        results = [*client.publish_batch("indexed", [1]), *client.publish_bytes("indexed", [b"2"])]
        [job] = client.pull("indexed", "reader", count=1)
        assert job.lease is not None
        results += client.forward("indexed", "reader", [job.lease.id], "indexed", [3])
        for published in results:
            assert isinstance(published, Published)
            seen = client.peek("indexed", min_index=published.index).messages
            assert published.index
            assert published.id in [each.id for each in seen]


def test_a_dead_letter_is_shown_by_either_of_its_ids_and_deletions_print_json(url: str) -> None:
    def answer(*words: str) -> Any:
        done = CliRunner().invoke(app, [*words, "--json"], env={"FALCONQ_URL": url})
        return done.exit_code or json.loads(done.stdout)

    for text in ("first", "second"):
        published = answer("publish", "letters", text)
        answer("ack", "letters", "reader", answer("pull", "letters", "reader")["lease"]["id"], "--reject", "torn")
    assert answer("dlq", "show", "letters")["message"] == "first"
    letter = answer("dlq", "show", "letters", published["id"])
    assert (letter["message"], letter["reason"]) == ("second", "torn")
    assert answer("dlq", "show", "letters", letter["id"]) == letter
    assert answer("dlq", "show", "letters", "0.0") == 65
    assert '"first"' in CliRunner().invoke(app, ["dlq", "list", "letters"], env={"FALCONQ_URL": url}).stdout
    assert answer("consumer", "delete", "letters", "reader", "--yes") == {"deleted": "reader"}
    assert answer("topic", "delete", "letters", "--yes")["deleted"] == "letters"


async def test_the_command_of_the_workers_manifest_works_and_the_autoscaler_can_count_their_jobs(
    client: AsyncClient, url: str, tmp_path: Path
) -> None:
    await client.publish("apps", {"app": 1})
    _, scaled = yaml.safe_load_all((PRODUCTION / "autoscaler.yaml").read_text())
    counts = []
    for trigger in scaled["spec"]["triggers"]:
        answer = await asyncio.to_thread(urlopen, url + urlsplit(trigger["metadata"]["url"]).path)
        found: object = json.load(answer)
        for name in trigger["metadata"]["valueLocation"].split("."):
            assert isinstance(found, dict)
            found = found[name]
        counts.append(found)
    assert counts == [1]

    (tmp_path / "builder.py").write_text(BUILDER)
    [container] = yaml.safe_load((PRODUCTION / "workers.yaml").read_text())["spec"]["template"]["spec"]["containers"]
    here = {"falconq": "falconq_cluster", "0.0.0.0:8000": f"127.0.0.1:{free_ports(1)[0]}"}
    words = [here.get(word, word) for word in container["command"]]
    command = (sys.executable, "-B", "-m", *words, "--app-dir", tmp_path)
    worker = await asyncio.create_subprocess_exec(*command, stdout=PIPE, env={**os.environ, "FALCONQ_URL": url})
    try:
        assert worker.stdout is not None
        assert await asyncio.wait_for(worker.stdout.readline(), DEADLINE_SECONDS) == b"building {'app': 1}\n"
        worker.terminate()
        assert await asyncio.wait_for(worker.wait(), DEADLINE_SECONDS) == 0
    finally:
        if worker.returncode is None:
            worker.kill()
            await worker.wait()


async def test_bytes_round_trip_unchanged(client: AsyncClient) -> None:
    payloads = [bytes(range(256)) * 12, b""]
    await client.publish_bytes("binary", payloads, priority="high")
    await client.publish("binary", "text")
    *binary, text = (await client.consume("binary", "c", count=3)).messages
    assert [(each.data, each.priority) for each in binary] == [(each, "high") for each in payloads]
    with pytest.raises(TypeError, match="was not published as bytes"):
        _ = text.data
