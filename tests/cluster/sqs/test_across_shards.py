"""The SQS endpoint across three shards, with tokens, and with TLS between the nodes."""

import asyncio
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme
from botocore.exceptions import ClientError

from falconq_cluster.client import Client
from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.shards.transport.links import Contact, Dialler, Link
from falconq_cluster.server.tls import BUFFER_BYTES, Tls, TlsFiles
from tests.cluster.support.processes import SECRET
from tests.cluster.support.shards import running_shards, started_shards
from tests.cluster.support.sqs import INVALID, NO_QUEUE, Queue, refused, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

ADMIN = "an-admin-token-only-for-these-tests"
NAMES = ("shard-0", "shard-1", "shard-2")


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    directory, authority = tmp_path_factory.mktemp("shards"), trustme.CA()
    authority.cert_pem.write_to_path(ca_file := directory / "ca.pem")
    authority.issue_cert("n1").private_key_and_cert_chain_pem.write_to_path(pair := directory / "node.pem")
    files = {"raft_cert_file": pair, "raft_key_file": pair, "raft_ca_file": ca_file}
    started = started_shards(directory, 1, 1, 1, has_sqs=True, admin_token=ADMIN, **files)
    yield started
    logs = started.logs()
    started.close()
    assert "request_failed" not in logs


@pytest.fixture(scope="module")
def admin(shards):
    with Client(shards.node().url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as client:
        yield client


def keys_of(shards, name, *roles):
    with Client(shards.node().url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as admin:
        keys = admin.create_token(name, roles).keys
    return keys.access_key_id, keys.secret_access_key


def clients_of(shards, name, *roles):
    keys = keys_of(shards, name, *roles)
    return [sqs_client(sqs_url(shards.node(each)), keys=keys) for each in NAMES]


@pytest.fixture(scope="module")
def clients(shards):
    """One client for each shard."""
    return clients_of(shards, "owner", "admin")


def home(queue):
    return queue.get_queue_attributes()["ResponseMetadata"]["HTTPHeaders"]["falconq-shard"]


def apart(client, *, fifo=False):
    """Returns two new queues in different shards."""
    first = Queue(client, fifo=fifo)
    return first, next(queue for _ in NAMES if home(queue := Queue(client, fifo=fifo)) != home(first))


def test_every_shard_serves_every_queue_and_lists_them_all(clients):
    queues = [Queue(client, f"all-{number}") for number, client in enumerate(clients)]
    assert {home(queue) for queue in queues} == set(NAMES)
    for client in clients:
        for queue in queues:
            queue.client = client
            queue.send("x" * 200_000)
            queue.delete(*queue.receive())
        page = client.list_queues(QueueNamePrefix="all-", MaxResults=2)
        rest = client.list_queues(QueueNamePrefix="all-", MaxResults=2, NextToken=page["NextToken"])
        assert [url.rpartition("/")[2] for url in page["QueueUrls"] + rest["QueueUrls"]] == ["all-0", "all-1", "all-2"]
        with refused(NO_QUEUE):
            client.send_message(QueueUrl="missing", MessageBody="m")


def test_a_relayed_long_poll_gets_the_next_message(clients):
    queue = Queue(clients[0], ReceiveMessageWaitTimeSeconds=20)
    other = clients[(NAMES.index(home(queue)) + 1) % len(NAMES)]
    with ThreadPoolExecutor() as threads:
        receiving = threads.submit(other.receive_message, QueueUrl=queue.url)
        queue.send("late")
        assert receiving.result()["Messages"][0]["Body"] == "late"


def assert_dead_letters_arrive(source, target):
    assert home(source) == home(target)
    source.send("poison", group="g")
    while source.receive(VisibilityTimeout=0):
        pass
    assert "poison" in target.bodies(WaitTimeSeconds=20)
    assert target.list_dead_letter_source_queues()["queueUrls"][0].endswith(source.name)


def test_a_new_queue_is_placed_beside_its_dead_letter_queue(clients):
    for client in clients:
        target = Queue(client)
        target.send("its own")
        assert_dead_letters_arrive(Queue(client, RedrivePolicy=target.as_target()), target)


@pytest.mark.parametrize("fifo", [False, True])
@pytest.mark.parametrize("used", ["neither", "source", "target"])
def test_queues_of_two_shards_are_joined_and_keep_their_settings(clients, used, fifo):
    source, target = apart(clients[1], fifo=fifo)
    for queue in (source, target):
        queue.set(VisibilityTimeout=77)
        queue.tag_queue(Tags={"name": queue.name})
    if used != "neither":
        (queue := source if used == "source" else target).send("earlier", group="g")
        queue.delete(*queue.receive())
    before = target.attributes()
    source.set(RedrivePolicy=target.as_target())
    assert target.attributes() == before
    assert [queue.list_queue_tags()["Tags"]["name"] for queue in (source, target)] == [source.name, target.name]
    assert source.attributes()["VisibilityTimeout"] == "77"
    assert_dead_letters_arrive(source, target)


def test_queues_that_have_both_held_messages_are_not_joined_and_the_error_says_why(clients):
    source, target = apart(clients[2])
    source.send()
    target.send()
    with refused(INVALID) as caught:
        source.set(RedrivePolicy=target.as_target())
    assert f"The queues {source.name} and {target.name} live in different shards" in str(caught.value)
    assert ".next" not in str(caught.value)


def test_a_refused_redrive_policy_moves_no_queue(clients):
    source, target = apart(clients[0])
    target.set(RedriveAllowPolicy='{"redrivePermission": "denyAll"}')
    homes = home(source), home(target)
    with refused(INVALID) as caught:
        source.set(RedrivePolicy=target.as_target())
    assert "does not allow" in str(caught.value)
    assert (home(source), home(target)) == homes


def test_a_move_task_moves_its_destination_into_its_shard(clients):
    target, destination = apart(clients[0])
    Queue(clients[0], RedrivePolicy=target.as_target())
    target.send("back")
    clients[2].start_message_move_task(SourceArn=target.arn, DestinationArn=destination.arn)
    assert destination.bodies(WaitTimeSeconds=20) == ["back"]


def test_the_home_checks_roles_and_revocations(shards, admin, clients):
    mine, theirs = Queue(clients[0], "mine"), Queue(clients[0], "theirs")
    limited = clients_of(shards, "limited", "publish:mine")
    for client in limited:
        client.send_message(QueueUrl=mine.url, MessageBody="m")
        assert len(client.list_queues()["QueueUrls"]) == 1
        with pytest.raises(client.exceptions.ClientError, match="lacks"):
            client.send_message(QueueUrl=theirs.url, MessageBody="m")
    admin.revoke_token("limited")
    for client in limited:
        with pytest.raises(client.exceptions.ClientError, match="valid token"):
            client.send_message(QueueUrl=mine.url, MessageBody="m")


async def test_the_shard_address_needs_a_certificate_the_secret_and_the_right_shard(shards):
    settings = shards.node("shard-1").settings
    tls = Tls(TlsFiles(settings["raft_cert_file"], settings["raft_key_file"], settings["raft_ca_file"]), lambda: 0)
    anonymous = ssl.create_default_context(cafile=settings["raft_ca_file"])
    anonymous.check_hostname = False

    async def connect(context=tls.client, secret=SECRET, shard="shard-1", cluster_id=""):
        buffer, link = memoryview(bytearray(BUFFER_BYTES)), Link(Contact(settings["shard_address"]))
        await link.open(
            Dialler(
                secret=secret.encode(),
                tls=context,
                timeout_ms=60_000,
                decrypted=buffer,
                responses=ResponseBudget(1 << 20),
            ),
            shard,
            cluster_id,
        )
        link.close()

    await connect()
    for mistake, reason in (
        ({"secret": "another"}, "cluster_secret differs"),
        ({"shard": "shard-2"}, "another shard"),
        ({"cluster_id": "another"}, "another cluster"),
        ({"context": lambda: anonymous}, None),
    ):
        with pytest.raises(OSError, match=reason):
            await connect(**mistake)
    await asyncio.sleep(0)


async def test_a_shard_that_has_missed_a_token_does_not_report_its_key_as_unknown(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1, has_sqs=True, admin_token=ADMIN) as shards:
        await shards.place(mine="shard-1")
        queue = Queue(sqs_client(sqs_url(shards.node()), keys=keys_of(shards, "owner", "admin")), "mine")
        shards.node("shard-1").kill()
        keys = keys_of(shards, "app", "publish:mine")
        shards.node().kill()
        shards["shard-1"].start()
        await shards["shard-1"].wait_ready()
        sqs = sqs_client(sqs_url(shards.node("shard-1")), keys=keys)

        async def is_accepted():
            try:
                await asyncio.to_thread(sqs.send_message, QueueUrl=queue.url, MessageBody="m")
            except ClientError as error:
                if error.response["Error"]["Code"] != "ServiceUnavailable":
                    raise
                return False
            return True

        assert not await is_accepted()
        shards["shard-0"].start()
        await until("the shard has copied the token", is_accepted)
