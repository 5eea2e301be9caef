"""A token's quotas limit new work only: settlements pass them, and overlapping publishes don't overdraw them."""

import asyncio
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import pytest
import urllib3

from falconq_cluster.client import AsyncClient, Client
from tests.cluster.support.shards import running_shards
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, refused, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import wait_for

ADMIN = "the-admin-token-of-these-tests"
ROLES = "publish", "consume"
RATE = 5


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = {"admin_token": ADMIN, "sqs_address": sqs_address(), "long_poll_ms_max": 60_000}
    with single_node(tmp_path_factory.mktemp("quotas"), token=ADMIN, **settings) as running:
        yield running


@pytest.fixture
def admin(node):
    with Client(node.url, token=ADMIN) as client:
        yield client
        for token in client.tokens():
            client.revoke_token(token.name)
        while topics := client.topics(fresh=True):
            client.delete_topic(topics[-1].name)


def post(node, token, path, body):
    headers = {"Authorization": f"Bearer {token}"}
    with urllib3.PoolManager(retries=False, timeout=20) as pool:
        return pool.request("POST", f"{node.url}/v1/{path}", json=body, headers=headers)


@contextmanager
def waiting_pull(node, token):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(HTTPConnection("127.0.0.1", node.http_port)) as connection:
        connection.request("POST", "/v1/topics/idle/consumers/c/pull", '{"waitMs": 60000}', headers)
        yield


@contextmanager
def quota_used_up(node, admin, token):
    """Keeps one pull of the token waiting, which takes its only request or connection."""
    admin.put_topic("idle")
    with waiting_pull(node, token):
        wait_for("the pull has created its consumer", lambda: admin.consumers("idle", fresh=True))
        yield


def settle_in_every_way(node, admin, token):
    """Returns the responses, after checking that new work is refused and that all jobs have been settled."""
    admin.publish_batch("jobs", range(5))
    first, second, third, fourth, fifth = (each.lease.id for each in admin.pull("jobs", "c", count=5))
    own, wait = "topics/jobs/consumers/c", {"waitMs": 30_000}
    with quota_used_up(node, admin, token):
        responses = [
            post(node, token, f"{own}/ack", {"extend": [{"id": first, "leaseMs": 60_000}]}),
            post(node, token, f"{own}/ack", {"ack": [first], "reject": [{"id": second}]}),
            post(node, token, f"{own}/forward", {"ack": [third], "topic": "jobs.next", "messages": [{"message": 1}]}),
            post(node, token, f"{own}/pull", wait | {"ack": [fourth]}),
            post(node, token, "pull", wait | {"topics": ["jobs"], "consumer": "c", "ack": {"jobs": [fifth]}}),
        ]
        assert [each.status for each in responses] == [200, 200, 200, 204, 200]
        for path, body in (
            (f"{own}/pull", {"ack": []}),
            ("pull", {"topics": ["jobs"], "consumer": "c", "ack": {"jobs": []}}),
            ("topics/jobs/messages", {"message": 1}),
        ):
            assert post(node, token, path, body).json()["code"] == "quota_exceeded"
    assert admin.consumer("jobs", "c", fresh=True).in_flight == 0
    return responses


def test_the_quota_on_requests_refuses_no_settlement(node, admin):
    settle_in_every_way(node, admin, admin.create_token("worker", ROLES, quotas={"requests": 1}).token)


def test_the_limit_on_connections_refuses_no_settlement_and_closes_its_connection(tmp_path):
    settings = {"admin_token": ADMIN, "token_connections_max": 1, "long_poll_ms_max": 60_000}
    with single_node(tmp_path, token=ADMIN, **settings) as node, Client(node.url, token=ADMIN) as admin:
        responses = settle_in_every_way(node, admin, admin.create_token("worker", ROLES).token)
    assert [each.headers.get("Connection") for each in responses] == ["close"] * 5


async def test_the_quota_on_requests_refuses_no_relayed_settlement(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1, admin_token=ADMIN, long_poll_ms_max=60_000) as shards:
        await shards.place(jobs="shard-1")
        with Client(shards.node().url, token=ADMIN) as admin:
            token = admin.create_token("worker", ROLES, quotas={"requests": 1}).token
            await asyncio.to_thread(settle_in_every_way, shards.node(), admin, token)


def test_the_quota_on_requests_refuses_no_settlement_of_sqs(node, admin):
    def client_of(made):
        return sqs_client(sqs_url(node), keys=(made.keys.access_key_id, made.keys.secret_access_key))

    worker = admin.create_token("sqs-worker", [*ROLES, "manage"], quotas={"requests": 1})
    queue = Queue(client_of(worker))
    queue.send()
    [message] = queue.receive()
    with quota_used_up(node, admin, worker.token):
        with refused("RequestThrottled", 403):
            queue.send()
        queue.hide(message, 60)
        queue.delete(message)
    assert queue.counts() == (0, 0, 0)


def test_a_job_keeps_its_lease_while_waiting_requests_use_up_the_quota(node, admin):
    token, runs = admin.create_token("slow-worker", ROLES, quotas={"requests": 20}).token, []
    admin.put_topic("jobs", {"leaseMs": 3000, "keepOutcomeMs": "1h", "maxDeliveries": 1})
    admin.put_topic("idle")
    job = admin.publish("jobs", 1).id

    def handle(_):
        with ExitStack() as stack:
            for _ in range(60):
                stack.enter_context(waiting_pull(node, token))
            time.sleep(5)
            runs.append(post(node, token, "topics/idle/messages", {"message": 1}).status)

    with Client(node.url, token=token) as client:
        worker = client.worker("jobs", "c")
        worker.handler(handle)
        worker.drain()
    assert (runs, admin.job("jobs", job).status) == ([429], "acked")


@pytest.mark.parametrize("owner", ["token", "topic"])
@pytest.mark.parametrize(
    "quotas", [{"publishesPerSecond": RATE}, {"bytesPerSecond": RATE * 1000}], ids=["count", "bytes"]
)
async def test_overlapping_publishes_do_not_overdraw_a_rate(node, admin, owner, quotas):
    admin.put_topic("jobs", {"quotas": quotas} if owner == "topic" else {})
    token = admin.create_token(f"{owner}-{len(str(quotas))}", ROLES, quotas=quotas if owner == "token" else None).token
    began = time.monotonic()
    async with AsyncClient(node.url, token=token, timeout_s=2.5) as client:
        await asyncio.gather(*(client.publish("jobs", "x" * 1000) for _ in range(300)), return_exceptions=True)
    stored_count = admin.topic("jobs", fresh=True).stored_count
    assert 2 * RATE <= stored_count <= RATE * (time.monotonic() - began + 1) + 1
    following = post(node, token, "topics/jobs/messages", {"message": 1})
    assert following.status == 201 or following.json()["details"]["retryAfterMs"] <= 1000


def test_a_batch_that_a_program_has_chosen_is_accepted_whole(node, admin):
    admin.put_topic("jobs", {"quotas": {"publishesPerSecond": RATE}})
    assert len(admin.publish_batch("jobs", range(100))) == 100
