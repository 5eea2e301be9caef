"""The id, lease or receipt of a job that a restore or a recovery has lost never names another job."""

import asyncio

import pytest
from botocore.exceptions import ClientError

from falconq_cluster.client import AsyncClient, JobUnknown
from tests.cluster.support.operated_shards import invoke
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.sqs import INVALID, open_endpoints, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.history import RELEASE_0_4_0
from tests.stored.legacy import send
from tests.stored.opened import archive_of, unpack

HOUR_MS = 3_600_000
TOKEN = "the-admin-token-of-this-cluster"
pytestmark = pytest.mark.rule("P14")


def client_of(cluster):
    token = cluster["n1"].settings.get("admin_token")
    return AsyncClient([node.url for node in cluster.running], token=token, timeout_s=DEADLINE_SECONDS)


async def take_backup(cluster, file):
    await invoke(["cluster", "backup", str(file), "--url", cluster["n1"].url], 0)
    return file


async def restore(cluster, file):
    cluster.kill_all()
    for node in cluster.nodes.values():
        node.wipe()
        await invoke(["node", "restore", str(file), "--data-dir", str(node.data)], 0)
    cluster.start()
    await cluster.wait_ready()


async def publish(cluster, owner, count, lost=()):
    """Publishes jobs in one log entry each, and returns their ids. The lost ids must be unknown afterwards."""
    async with client_of(cluster) as client:
        ids = [(await client.publish("pdfs", owner, keep_outcome_ms=HOUR_MS)).id for _ in range(count)]
        assert not {*ids} & {*lost}
        for each in lost:
            with pytest.raises(JobUnknown):
                await client.wait("pdfs", each)
    return ids


async def test_no_restore_gives_the_id_of_a_lost_job_to_another_one(cluster, tmp_path):
    (kept,) = await publish(cluster, "kept", 1)
    assert len(kept) <= len("99.0")
    first = await take_backup(cluster, tmp_path / "first")
    lost = await publish(cluster, "alice", 15)

    await restore(cluster, first)
    lost += await publish(cluster, "bob", 15, lost)
    await restore(cluster, first)
    await publish(cluster, "carol", 15, lost)
    second = await take_backup(cluster, tmp_path / "second")
    lost += await publish(cluster, "dave", 15, lost)
    await restore(cluster, second)
    (*_, last) = await publish(cluster, "erin", 15, lost)

    await cluster.compare_stores()
    async with client_of(cluster) as client:
        for delivery in await client.pull("pdfs", "worker", count=100):
            await client.settle("pdfs", "worker", ack=[delivery.lease.id])
        found = [await client.wait("pdfs", each) for each in (kept, last)]
    assert [each.message for each in found] == ["kept", "erin"]


async def test_two_restores_of_a_backup_of_an_earlier_release_issue_different_ids(make_cluster, tmp_path):
    cluster = make_cluster(count=1, admin_token=TOKEN)
    file = unpack(archive_of(7), tmp_path / "old").with_name("backup")
    await restore(cluster, file)
    lost = await publish(cluster, "alice", 15)
    await restore(cluster, file)
    await publish(cluster, "bob", 15, lost)


async def test_data_that_release_0_4_0_has_restored_gets_fresh_ids_with_its_upgrade(make_cluster, tmp_path):
    cluster, old = make_cluster(count=1), earlier_release(RELEASE_0_4_0, tmp_path)
    node = cluster["n1"]
    node.start(**old.environment)
    await cluster.wait_ready()
    file = await take_backup(cluster, tmp_path / "backup")
    job = {"message": "alice", "keepOutcomeMs": HOUR_MS}
    lost = [(await send(node, "POST", "pdfs/messages", job))["id"] for _ in range(30)]
    node.kill()
    node.wipe()
    await invoke(["node", "restore", str(file), "--data-dir", str(node.data)], 0)
    node.start(**old.environment)
    await cluster.wait_ready()
    assert node.terminate() == 0
    node.start()
    await cluster.wait_ready()
    await publish(cluster, "bob", 30, lost)


async def test_a_survivor_that_was_behind_issues_no_id_of_the_lost_members(cluster):
    await publish(cluster, "kept", 1)
    await cluster.converge()
    survivor = (await cluster.followers())[0]
    survivor.kill()
    lost = await publish(cluster, "alice", 15)
    cluster.kill_all()
    for node in cluster.nodes.values():
        if node is not survivor:
            node.wipe()
    words = "node", "recover", "--sole-survivor", "--data-dir", str(survivor.data)
    assert (await asyncio.to_thread(cluster.cli, *words, typed=f"{survivor.name}\n")).returncode == 0
    cluster.start()
    await cluster.wait_ready()
    await publish(cluster, "bob", 15, lost)
    await cluster.compare_stores()


async def test_a_lease_of_a_lost_job_settles_no_later_job_at_its_offset(make_cluster, tmp_path):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    file, leases = await take_backup(cluster, tmp_path / "empty"), []
    for owner in ("alice", "bob"):
        await restore(cluster, file)
        await publish(cluster, owner, 1)
        async with client_of(cluster) as client:
            leases += [each.lease.id for each in await client.pull("pdfs", "worker")]
    async with client_of(cluster) as client:
        assert [len((await client.settle("pdfs", "worker", ack=[each])).failed) for each in leases] == [1, 0]


async def test_a_receipt_of_a_lost_message_settles_no_later_message_at_its_offset(make_cluster, tmp_path):
    cluster = make_cluster(count=1)
    open_endpoints(cluster)
    cluster.start()
    await cluster.wait_ready()
    sqs = sqs_client(sqs_url(cluster["n1"]), tries=3)
    queue = {"QueueUrl": sqs.create_queue(QueueName="pdfs", Attributes={"VisibilityTimeout": "3600"})["QueueUrl"]}

    def receive(body):
        sqs.send_message(**queue, MessageBody=body)
        (message,) = sqs.receive_message(**queue)["Messages"]
        return message

    def hidden_count():
        name = "ApproximateNumberOfMessagesNotVisible"
        return int(sqs.get_queue_attributes(**queue, AttributeNames=[name])["Attributes"][name])

    kept, file = receive("kept"), await take_backup(cluster, tmp_path / "backup")
    lost, beyond = receive("alice"), receive("alice")
    await restore(cluster, file)
    later = receive("bob")

    assert later["MessageId"] != lost["MessageId"]
    for message in (lost, beyond):
        sqs.delete_message(**queue, ReceiptHandle=message["ReceiptHandle"])
        with pytest.raises(ClientError, match=INVALID):
            sqs.change_message_visibility(**queue, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    assert hidden_count() == 2
    for message in (kept, later):
        sqs.delete_message(**queue, ReceiptHandle=message["ReceiptHandle"])
    assert hidden_count() == 0
