"""A request that waits gets nothing once its token is no longer valid, and leaves the messages to others."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import count

import pytest
import urllib3

from falconq_cluster.client import Client, Handlers, Queue
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.issuer import ISSUER, Issuer

ADMIN = "the-admin-token-of-these-tests"
SECRET = "card-4242"
LIFE_S = 3
WAIT_MS = 20_000
ROLES = ["publish", "consume"]
NUMBERS = count()
EVENTS = {"Accept": "text/event-stream"}


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer") / "keys.json")


@pytest.fixture(scope="module")
def node(tmp_path_factory, issuer):
    settings = {"jwt_issuer": ISSUER, "jwt_keys": issuer.file, "jwt_roles": "sub=app -> publish consume"}
    settings |= {"admin_token": ADMIN, "sqs_address": sqs_address()}
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, **settings) as started:
        yield started


@pytest.fixture
def admin(node):
    with Client(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def new_topic(admin):
    name = f"t{next(NUMBERS)}"
    admin.put_topic(name, {"leaseMs": "1h", "keepOutcomeMs": "1h"})
    admin.put_consumer(name, "c")
    return name


def send(node, token, method, path, body=None, headers=None):
    """Returns the status and the whole body, also of a stream."""
    headers = {"Authorization": f"Bearer {token}", **(headers or {})}
    options = {"json": body, "headers": headers, "retries": False, "timeout": DEADLINE_SECONDS}
    response = urllib3.PoolManager().request(method, node.url + path, **options)
    return response.status, response.data.decode()


def wait_for_end(node, token):
    wait_for("the token is refused", lambda: send(node, token, "GET", "/v1/topics")[0] == 401)


@pytest.fixture(params=["stored", "web"])
def brief_token(request, admin, issuer):
    """Returns a function that makes a token which soon expires."""
    if request.param == "web":
        return lambda: issuer.token(int(time.time() * 1000) + 999, seconds=LIFE_S)
    return lambda: admin.create_token(f"brief-{next(NUMBERS)}", ROLES, ttl_ms=LIFE_S * 1000).token


def reads_of_messages(topic):
    own = f"/v1/topics/{topic}"
    wait = {"waitMs": WAIT_MS}
    return {
        "pull": ("POST", f"{own}/consumers/c/pull", wait),
        "autoCommit": ("POST", f"{own}/consumers/c/pull", wait | {"autoCommit": True}),
        "topics": ("POST", "/v1/pull", wait | {"topics": [topic], "consumer": "c"}),
        "consume": ("POST", f"/topic/{topic}/consume?consumerID=c&waitMs={WAIT_MS}"),
        "events": ("GET", f"{own}/consumers/c/events"),
        "stream's poll": ("GET", f"{own}/stream?offset=now&live=long-poll"),
        "stream's events": ("GET", f"{own}/stream?offset=now&live=sse"),
    }


def assert_is_untouched(admin, topic, kind):
    jobs = admin.pull(topic, "c")
    assert [(job.message, job.delivery_count) for job in jobs] == [(SECRET, 1)], kind


def test_a_wait_for_messages_ends_without_an_error_when_its_token_expires(node, admin, brief_token):
    topics = {kind: new_topic(admin) for kind in reads_of_messages("")}
    token = brief_token()
    with ThreadPoolExecutor(len(topics)) as threads:
        waits = {kind: threads.submit(send, node, token, *reads_of_messages(topics[kind])[kind]) for kind in topics}
        wait_for_end(node, token)
        for topic in topics.values():
            admin.publish(topic, SECRET)
    for kind, topic in topics.items():
        status, text = waits[kind].result()
        assert (status in (200, 204), SECRET in text) == (True, False), (kind, status, text)
        assert_is_untouched(admin, topic, kind)


def test_a_wait_for_a_job_ends_without_its_result_when_its_token_expires(node, admin, brief_token):
    topic = new_topic(admin)
    own = f"/v1/topics/{topic}"
    job = admin.publish(topic, 1, unique_key="doc").id
    paths = (f"messages/{job}?", f"messages/{job}/steps?", f"messages/{job}/steps/progress?", "unique?key=doc&")
    requests = [("GET", f"{own}/{path}waitMs={WAIT_MS}") for path in paths]
    requests.append(("POST", f"{own}/messages:wait", {"message": 2}))
    token = brief_token()
    with ThreadPoolExecutor(len(requests)) as threads:
        waits = [threads.submit(send, node, token, *each) for each in requests]
        wait_for_end(node, token)
        for each in admin.pull(topic, "c", count=2):
            each.ack(result=SECRET)
    assert [(status, SECRET in text) for status, text in (each.result() for each in waits)] == [(200, False)] * 5


def test_an_sqs_receive_ends_without_messages_when_its_token_expires(node, admin):
    def client_of(token):
        return sqs_client(sqs_url(node), keys=(token.keys.access_key_id, token.keys.secret_access_key))

    lasting = client_of(admin.create_token("lasting", ["admin"]))
    queue = lasting.create_queue(QueueName="mails")["QueueUrl"]
    token = admin.create_token("brief", ROLES, ttl_ms=2 * LIFE_S * 1000)
    brief = client_of(token)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(brief.receive_message, QueueUrl=queue, WaitTimeSeconds=20)
        wait_for_end(node, token.token)
        lasting.send_message(QueueUrl=queue, MessageBody=SECRET)
    assert "Messages" not in waiting.result()
    [message] = lasting.receive_message(QueueUrl=queue, AttributeNames=["All"])["Messages"]
    assert message["Attributes"]["ApproximateReceiveCount"] == "1"


def test_the_event_stream_of_a_revoked_token_takes_no_message(node, admin):
    topic = new_topic(admin)
    token = admin.create_token("reader", ROLES).token
    url = f"{node.url}/v1/topics/{topic}/consumers/c/events"
    headers = {"Authorization": f"Bearer {token}"}
    with urllib3.request("GET", url, headers=headers, preload_content=False, timeout=DEADLINE_SECONDS) as stream:
        stream.read1()
        admin.revoke_token("reader")
        admin.publish(topic, SECRET)
        assert SECRET not in stream.read().decode()
    assert_is_untouched(admin, topic, "events")


@pytest.mark.parametrize("path", ["events", "overview"])
def test_a_stream_of_the_clusters_state_shows_nothing_to_a_revoked_token(node, admin, path):
    token = admin.create_token(f"watcher-{path}", ROLES).token
    url = f"{node.url}/v1/cluster/{path}"
    headers = {"Authorization": f"Bearer {token}", **EVENTS}
    with urllib3.request("GET", url, headers=headers, preload_content=False, timeout=DEADLINE_SECONDS) as stream:
        stream.read1()
        admin.revoke_token(f"watcher-{path}")
        admin.put_topic(topic := f"a-later-{path}")
        admin.publish(topic, 1)
        admin.purge_topic(topic)
        assert topic not in stream.read().decode()


def test_a_worker_and_a_wait_outlast_tokens_that_are_renewed_just_before_they_expire(node, admin):
    tokens = []

    def renewed():
        if not tokens or datetime.fromisoformat(tokens[-1].expires_at).timestamp() - time.time() < 1.5:
            tokens.append(admin.create_token(f"renewed-{next(NUMBERS)}", ROLES, ttl_ms=LIFE_S * 1000))
        return tokens[-1].token

    doubles = Queue("doubles", int, int)
    handlers = Handlers()
    handlers.on(doubles)(lambda job: 2 * job.message)
    job = doubles.publish(admin, 21, delay_ms=(LIFE_S + 1) * 1000).id
    with Client(node.url, token=renewed, timeout_s=DEADLINE_SECONDS) as client, ThreadPoolExecutor() as threads:
        [worker] = handlers.workers(client)
        running = threads.submit(worker.run)
        try:
            assert doubles.wait(client, job).result == 42
        finally:
            worker.stop()
        running.result()
