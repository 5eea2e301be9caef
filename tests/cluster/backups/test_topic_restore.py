"""The manual's way to get one topic back from a backup, followed word for word but for the temporary node's port."""

import asyncio
import json
import os
import shlex
import signal
import struct
import subprocess
import sys
from collections import Counter
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest
from typer.testing import CliRunner

from chaos.cluster.pods import CLOCK_POSITION, build_shim
from falconq_cluster.cli.main import app
from falconq_cluster.cli.topics import topics
from falconq_cluster.client import AsyncClient, Nack, NewMessage, Reject
from falconq_cluster.client.errors import Unauthenticated
from tests.cluster.support.operated_shards import invoke
from tests.cluster.support.pages import DOCS, FENCED, put_program
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.shards import running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for

EXPORT, APPLY, PUBLISH, PUBLISH_DELAYED = (text for _, text in FENCED.findall((DOCS / "operate/backup.md").read_text()))
TOKEN = "the-admin-token-of-the-real-cluster"
HOUR_MS, DAY_S = 3_600_000, 86_400
SOON_MS = 8000
"""Even a busy machine takes a backup within this time."""
EXACT = msgspec.Raw(
    b'{"price": 19.90,"id":123456789012345678901,"text":"\\ud83d\\ude00 \\\\ud83d \xc2\x85\xc2\xa0\\n"}'
)
UNSETTLED = [
    NewMessage("leased", "high", "a"),
    NewMessage("retried", "high", "b"),
    NewMessage(EXACT, "normal", "c", {"tenant": "ü"}),
    NewMessage(bytes(range(256)), "low", "c"),
    NewMessage(None, "low", partition=2),
    *(NewMessage(number, "low", "ordered") for number in range(5)),
]


async def follow(steps, folder, node):
    """Runs the steps in a shell that has the real cluster's settings, and returns what they print."""
    put_program(folder / "bin/falconq", f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m falconq_cluster "$@"\n')
    environment = node_environment(node.settings | {"url": node.url, "token": TOKEN})
    environment["PATH"] = f"{folder}/bin:{environment['PATH']}"
    script = steps.replace(":8099", f":{free_ports(1)[0]}")
    process = await asyncio.create_subprocess_exec(
        *("bash", "-ec", script),
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(2 * DEADLINE_SECONDS):
            output = (await process.communicate())[0].decode()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, output
    assert not list(folder.glob("scratch.*"))
    return output


async def stored(client):
    pages = [await client.replay("orders", partition=partition) for partition in range(3)]
    return [
        (each.raw, each.priority, each.partition, each.partition_key, json.dumps(each.headers))
        for page in pages
        for each in page.messages
    ]


async def delayed(shards):
    page = await shards.until_ok("GET", "/v1/topics/orders/delayed-messages")
    return [(each["message"], each["priority"], each["partitionKey"], each["dueAt"]) for each in page.body["messages"]]


async def declared(client):
    consumers = await client.consumers("orders", fresh=True)
    schedules = await client.schedules("orders", fresh=True)
    return (
        (await client.topic("orders")).settings | {"dedupeWindowMs": 0},
        [(each.consumer, each.lease_ms, each.ordering, each.rate, each.expire_after_ms) for each in consumers],
        [(each.schedule, each.cron, each.time_zone, each.message, each.priority, each.headers) for each in schedules],
    )


async def fill(client):
    """Leaves `billing` with a message in each state."""
    settings = {"partitions": 3, "levels": ["low", "normal", "high"], "retention": {"ms": HOUR_MS}, "maxDeliveries": 7}
    await client.put_topic("orders", settings)
    await client.put_consumer("orders", "billing", {"leaseMs": HOUR_MS, "ordering": "key"})
    await client.put_consumer("orders", "audit", {"start": {"offset": 0}, "rate": {"messages": 1, "perMs": HOUR_MS}})
    await client.put_schedule("orders", "yearly", EXACT, cron="0 4 29 2 *", time_zone="Europe/Berlin", priority="high")
    await client.publish_batch("orders", [NewMessage(text, "high", text) for text in ("acked", "dead")] + UNSETTLED)
    await client.publish("orders", "later", priority="normal", partition_key="d", delay_ms=1000 * DAY_S)
    leases = {each.message: each.lease.id for each in await client.pull("orders", "billing", count=4)}
    nack, reject = Nack(leases["retried"], HOUR_MS), Reject(leases["dead"], "unpaid")
    assert not (await client.settle("orders", "billing", ack=[leases["acked"]], nack=[nack], reject=[reject])).failed
    await client.pause("orders", "billing")


@pytest.mark.parametrize(("home", "is_deleted"), [("shard-0", False), ("shard-1", True)])
async def test_a_topic_of_any_shard_comes_back_while_the_cluster_runs(tmp_path, http, home, is_deleted):
    async with (
        running_shards(tmp_path / "real", http, 1, 1, admin_token=TOKEN) as shards,
        AsyncClient(shards.node().url, token=TOKEN, timeout_s=DEADLINE_SECONDS) as client,
    ):
        await shards.place(orders=home)
        await fill(client)
        wanted = [each for each in await stored(client) if each[0] not in (b'"acked"', b'"dead"')]
        settings, waiting = await declared(client), await delayed(shards)
        assert (len(wanted), len(waiting)) == (len(UNSETTLED), 1)
        (tmp_path / "falconq.backup").write_bytes(await shards.backup(home))
        words = "node", "restore", str(tmp_path / "falconq.backup"), "--data-dir", str(tmp_path / "whole")
        advice = (await invoke(list(words), 0)).stdout
        assert ("shard adopt" if home == "shard-0" else "shard accept shard-1") in advice
        assert ("revoked" in advice) == (home == "shard-0")
        await (client.delete_topic if is_deleted else client.purge_topic)("orders")
        position = (await shards.until_ok("GET", "/v1/shards")).body["position"]

        steps = APPLY + PUBLISH + PUBLISH_DELAYED if is_deleted else PUBLISH + PUBLISH.splitlines()[-1]
        output = await follow(EXPORT + steps, tmp_path, shards.node(home))

        assert "consumer billing is paused" in output
        restored = await stored(client)
        assert Counter(restored) == Counter(wanted)
        assert [each[0] for each in restored if each[3] == "ordered"] == [b"0", b"1", b"2", b"3", b"4"]
        assert await declared(client) == settings
        assert await delayed(shards) == waiting
        assert (await client.consumer("orders", "billing")).lag_count == len(UNSETTLED)
        assert (await shards.until_ok("GET", "/v1/shards")).body["position"] == position


async def back_up_a_month_ago(tmp_path):
    """Returns the stopped node, whose backup has messages that each kind of upkeep would have changed since."""
    control = tmp_path / "clock"
    control.write_bytes(bytes(CLOCK_POSITION) + struct.pack("<q", -30 * DAY_S * 10**9) + bytes(64))
    node = Node("n1", tmp_path, free_ports(1)[0], 0, settings={"admin_token": TOKEN})
    node.start(LD_PRELOAD=str(build_shim(tmp_path, "clock")), DISK_SHIM_CONTROL=str(control))
    try:
        async with AsyncClient(node.url, token=TOKEN, timeout_s=DEADLINE_SECONDS) as client:
            await client.put_topic("orders", {"retention": {"ms": HOUR_MS}, "overflow": "drop-oldest"})
            await client.put_consumer("orders", "billing")
            await client.put_schedule("orders", "daily", "scheduled", every_ms=1000 * DAY_S)
            await client.publish_batch("orders", [*range(600), NewMessage("expired", ttl_ms=HOUR_MS)])
            await client.publish("orders", "overdue second", delay_ms=2 * HOUR_MS)
            await client.publish("orders", "overdue first", delay_ms=HOUR_MS)
            await client.publish("orders", "later", delay_ms=60_000 * DAY_S)
            (tmp_path / "falconq.backup").write_bytes(b"".join([part async for part in client.backup()]))
    finally:
        node.kill()
    return node


@pytest.mark.needs("gcc")
async def test_an_old_backup_is_exported_as_it_was_written(tmp_path, http):
    await follow(EXPORT, tmp_path, await back_up_a_month_ago(tmp_path))

    due, later = (
        [json.loads(line)["message"] for line in (tmp_path / "exported" / name).read_text().splitlines()]
        for name in ("messages.jsonl", "delayed.jsonl")
    )
    assert [each for each in due if isinstance(each, int)] == list(range(600))
    assert [each for each in due if isinstance(each, str)] == ["expired", "overdue first", "overdue second"]
    assert later == ["later"]


@asynccontextmanager
async def standalone(tmp_path):
    """Yields a node that was restored from the backup in this folder, and its client."""
    (folder := tmp_path / "temporary").mkdir()
    node = Node("n1", folder, free_ports(1)[0], 0, settings={"admin_token": TOKEN})
    await invoke(["node", "restore", str(tmp_path / "falconq.backup"), "--standalone", "--data-dir", str(node.data)], 0)
    node.start()
    try:
        async with AsyncClient(node.url, token=TOKEN, timeout_s=DEADLINE_SECONDS) as client:
            yield node, client
    finally:
        node.kill()


async def test_a_standalone_node_changes_nothing_while_it_is_only_read(tmp_path, make_cluster):
    real = make_cluster(count=1, admin_token=TOKEN)
    real.start()
    await real.wait_ready()
    async with AsyncClient(real["n1"].url, token=TOKEN, timeout_s=DEADLINE_SECONDS) as client:
        await client.put_topic("orders", {"maxDeliveries": 1, "retention": {"ms": SOON_MS}, "overflow": "drop-oldest"})
        await client.put_consumer("orders", "billing", {"leaseMs": SOON_MS})
        token = await client.create_token("reader", ["admin"], ttl_ms=SOON_MS)
        await client.put_schedule("orders", "often", "scheduled", every_ms=SOON_MS)
        await client.publish_batch("orders", ["last delivery", NewMessage("waiting", ttl_ms=SOON_MS)])
        assert len(await client.pull("orders", "billing")) == 1
        (tmp_path / "falconq.backup").write_bytes(b"".join([part async for part in client.backup()]))

        async with standalone(tmp_path) as (node, copy):
            # The real cluster shows when all these waits would have ended on the temporary node.
            await copy.topic("orders")
            await client.publish("clock", "time has passed", delay_ms=SOON_MS + 1000)
            assert await client.pull("clock", "test", wait_ms=20_000)
            for folder in ("exported", "after a restart"):
                words = "topic", "export", "orders", str(tmp_path / folder), "--unsettled-by", "billing"
                await invoke([*words, "--url", node.url, "--timeout", str(DEADLINE_SECONDS)], 0, FALCONQ_TOKEN=TOKEN)
                lines = (tmp_path / folder / "messages.jsonl").read_text().splitlines()
                assert [json.loads(line)["message"] for line in lines] == ["last delivery", "waiting"]
                async with AsyncClient(node.url, token=token.token) as reader:
                    with pytest.raises(Unauthenticated):
                        await reader.topic("orders")
                assert node.terminate() == 0
                node.start()


@pytest.mark.needs("gcc")
async def test_a_standalone_node_serves_as_any_other_from_its_first_pull_on(tmp_path):
    await back_up_a_month_ago(tmp_path)
    async with standalone(tmp_path) as (node, client):
        received = set()
        while not {"overdue first", "overdue second", "scheduled"} <= received:
            deliveries = await client.pull("orders", "billing", count=400, wait_ms=20_000)
            assert deliveries
            received |= {each.message for each in deliveries}
            await client.settle("orders", "billing", ack=[each.lease.id for each in deliveries])
        assert received == {*range(600), "overdue first", "overdue second", "scheduled"}

        await client.publish("reminders", "due after a restart", delay_ms=2000)
        node.kill()
        node.start()

        async def is_released():
            return bool((await client.replay("reminders")).messages)

        await until("time passes without another write", is_released)


def test_an_export_overwrites_nothing_and_refuses_a_mistyped_consumer(tmp_path, falconq_client, falconq_url):
    falconq_client.put_topic("orders")
    (tmp_path / "messages.jsonl").write_text("earlier")

    def export(*words):
        return CliRunner().invoke(topics.app, ["export", "orders", *map(str, words), "--url", falconq_url])

    assert export(tmp_path).exit_code == 2
    assert (tmp_path / "messages.jsonl").read_text() == "earlier"
    assert export(tmp_path / "new", "--unsettled-by", "biling").exit_code == 65
    assert not (tmp_path / "new").exists()


def test_jobs_come_back_with_the_keys_that_they_hold_and_without_the_cancelled_one(
    tmp_path, falconq_client, falconq_url
):
    client = falconq_client

    def run(*words):
        done = CliRunner().invoke(app, [*map(str, words), "--url", falconq_url])
        assert done.exit_code == 0, done.output

    def exported(folder, *options):
        run("topic", "export", "orders", tmp_path / folder, *options)
        lines = [line for file in (tmp_path / folder).glob("*.jsonl") for line in file.read_text().splitlines()]
        return {each["message"]: (each.get("uniqueKey"), each.get("keepOutcomeMs")) for each in map(json.loads, lines)}

    client.put_consumer("orders", "billing", {"leaseMs": HOUR_MS})
    client.publish("orders", "reminder", unique_key="r", delay_ms=HOUR_MS, keep_outcome_ms=HOUR_MS)
    assert exported("first") == {"reminder": ("r", HOUR_MS)}
    assert "defaultPriority" not in (tmp_path / "first/topic.json").read_text()  # Release 0.4.0 would refuse it.
    cancelled = client.publish("orders", "cancelled")
    client.publish("orders", "overtaken", unique_key="u")
    client.publish("orders", "running", unique_key="v")
    assert len(client.pull("orders", "billing", count=3)) == 3
    client.cancel_jobs("orders", "billing", [cancelled.id])
    client.publish("orders", "waiting", unique_key="u", keep_outcome_ms=HOUR_MS)

    wanted = {"reminder": ("r", HOUR_MS), "waiting": ("u", HOUR_MS), "overtaken": (None, None), "running": (None, None)}
    assert exported("all") == wanted | {"cancelled": (None, None)}
    assert exported("unsettled", "--unsettled-by", "billing") == wanted
    client.delete_topic("orders")
    run("apply", "-f", tmp_path / "unsettled/topic.json", "--yes")
    for name in ("messages", "delayed") * 2:
        run("publish", "orders", "--batch", "-f", tmp_path / f"unsettled/{name}.jsonl", "--idempotency-key", name)
    assert exported("restored") == wanted
    assert client.topic("orders").stored_count == 3
    assert client.publish("orders", "later", unique_key="r", if_waiting="replace").unique == "replaced"


def test_a_kept_job_is_exported_as_such_from_a_topic_without_any_result(tmp_path, falconq_client, falconq_url):
    for topic, delay_ms in (("messages", None), ("delayed", HOUR_MS)):
        falconq_client.publish(topic, 1, delay_ms=delay_ms, keep_outcome_ms=HOUR_MS)
        CliRunner().invoke(topics.app, ["export", topic, str(tmp_path / topic), "--url", falconq_url])
        assert json.loads((tmp_path / topic / f"{topic}.jsonl").read_text())["keepOutcomeMs"] == HOUR_MS


@pytest.mark.parametrize("joiner", ["summer", "a", None])
def test_an_export_names_the_flows_that_it_breaks_and_can_be_published(tmp_path, falconq_client, falconq_url, joiner):
    client, keep_ms = falconq_client, (30 if joiner else 15) * DAY_S * 1000
    first = client.publish("albums", "summer", partition_key="acme", keep_outcome_ms=keep_ms)

    def run(*words):
        done = CliRunner().invoke(app, [*map(str, words), "--url", falconq_url])
        assert done.exit_code == 0, done.output
        return done

    def lines(name):
        return [json.loads(line) for line in (tmp_path / name).read_text().splitlines()]

    def split(job):
        if job.message == "summer":
            job.forward("albums.parts", ["a", "b"])
        else:
            job.forward("albums.photos", [NewMessage(job.message, keep_outcome_ms=None if joiner else 2 * keep_ms)])
        if job.message == joiner:
            job.set_final_job("albums.photos", "zip")

    for topic in ("albums", "albums.parts"):
        worker = client.worker(topic, "c", concurrency=1)
        worker.handler(split)
        worker.drain()
    client.publish("albums.photos", "alone")
    {job.message: job for job in client.pull("albums.photos", "c", count=3, lease_ms=HOUR_MS)}["b"].reject(
        "it is retried"
    )
    wait_for("the step is a dead letter", lambda: client.topic("albums.photos").dead_letter_count)
    run("job", "retry", "albums.photos", "c", "--status", "dead", "--yes")

    done = run("topic", "export", "albums.photos", tmp_path / "photos", "--unsettled-by", "c")
    run("publish", "copy", "--batch", "-f", tmp_path / "photos/messages.jsonl")
    kept = {each["message"]: each.get("keepOutcomeMs") for each in lines("photos/messages.jsonl")}
    assert kept == {"alone": None} | dict.fromkeys("ab", 30 * DAY_S * 1000)
    assert f"{first.id} in topic albums" in done.stderr
    (flow,) = lines("photos/flows.jsonl")
    assert (flow["topic"], flow["id"], flow["partitionKey"]) == ("albums", first.id, "acme")
    assert not lines("photos/delayed.jsonl")
    if joiner:
        assert [(each["message"], each["keepOutcomeMs"]) for each in lines("photos/final.jsonl")] == [("zip", keep_ms)]

    for topic in ("albums", "albums.parts"):  # Their jobs have ended, so no flow waits for them.
        assert not run("topic", "export", topic, tmp_path / topic).stderr
        assert {each["keepOutcomeMs"] for each in lines(f"{topic}/messages.jsonl")} == {keep_ms}

    client.delete_topic("albums")
    assert f"{first.id} in topic albums" in run("topic", "export", "albums.photos", tmp_path / "orphans").stderr
    run("publish", "copy", "--batch", "-f", tmp_path / "orphans/messages.jsonl")


def test_an_export_names_the_flow_of_shared_steps_and_of_their_steps(tmp_path, falconq_client, falconq_url):
    client, keep_ms = falconq_client, 30 * DAY_S * 1000
    first = client.publish("albums", "summer", keep_outcome_ms=keep_ms)

    def forward(topic, count, to, messages, **more):
        client.forward(topic, "c", [job.lease.id for job in client.pull(topic, "c", count=count)], to, messages, **more)

    forward("albums", 1, "albums.parts", ["a", "b"], final_job=("albums.zips", "zip"))
    forward("albums.parts", 2, "albums.sheets", ["front", "back"])
    forward("albums.sheets", 1, "albums.prints", ["print"])
    assert client.job("albums", first.id).first_job is None

    for topic in ("albums.sheets", "albums.prints"):
        done = CliRunner().invoke(app, ["topic", "export", topic, str(tmp_path / topic), "--url", falconq_url])
        assert f"restart the flow of job {first.id} in topic albums\n" in done.stderr
        exported = (tmp_path / topic / "messages.jsonl").read_text().splitlines()
        assert {json.loads(line)["keepOutcomeMs"] for line in exported} == {keep_ms}
