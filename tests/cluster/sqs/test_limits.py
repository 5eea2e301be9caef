"""SQS workers that reach temporary limits, or whose node restarts."""

import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from importlib.metadata import version
from pathlib import Path
from urllib.parse import quote
from urllib.request import Request, urlopen

import pytest
from celery import Celery

from falconq_cluster.client import Client
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import ENVIRONMENT, Queue, environment, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ROOT = Path(__file__).parents[3]
ADMIN = "an-admin-token-only-for-these-tests"
TASKS = "tests.cluster.support.sqs_tasks"
RESULTS = {f"{n}.{n * n}" for n in range(12)}


class Server:
    """A node with tokens and an SQS endpoint."""

    def __init__(self, node, admin):
        self.node, self.admin = node, admin
        self.owner_keys = self.keys_of("owner", "admin")
        self.owner = self.client(self.owner_keys)

    def keys_of(self, name, *roles, **quotas):
        pair = self.admin.create_token(name, roles, quotas=quotas or None).keys
        return pair.access_key_id, pair.secret_access_key

    def client(self, keys, protocol="json"):
        return sqs_client(sqs_url(self.node), protocol, keys=keys)

    def metric(self, name):
        with urlopen(Request(f"{self.node.url}/metrics", headers={"Authorization": f"Bearer {ADMIN}"})) as response:
            found = re.search(rf"^{re.escape(name)}[,{{]\S* (\S+)$", response.read().decode(), re.MULTILINE)
        return float(found[1]) if found else 0

    def refusals(self, quota):
        return self.metric(f'falconq_quota_refusals_total{{quota="{quota}"')

    def wait_for_polls(self, count):
        wait_for(f"{count} polls wait", lambda: self.metric("falconq_broker_waiting_polls") == count)


@contextmanager
def serving(directory, **settings):
    with (
        single_node(directory, token=ADMIN, admin_token=ADMIN, sqs_address=sqs_address(), **settings) as node,
        Client(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as admin,
    ):
        yield Server(node, admin)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("sqs"), polls_per_topic_max=1) as made:
        yield made


class Worker:
    """A Celery worker with late acknowledgements, on Celery's own SQS transport."""

    def __init__(self, server, keys, directory, **variables):
        self._server, self._keys, self._variables = server, keys, variables
        self._results, self._log = directory / "results", directory / "worker.log"
        self._results.mkdir()

    def _reaching(self, keys):
        login = ":".join(quote(key, safe="") for key in keys)
        return {"SQS_ADDRESS": self._server.node.settings["sqs_address"], "SQS_LOGIN": login}

    def __enter__(self):
        variables = environment() | self._reaching(self._keys) | {"RESULTS": str(self._results)} | self._variables
        command = [sys.executable, "-m", "celery", "-A", TASKS, "worker", "--concurrency", "1"]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, env=variables, cwd=ROOT, stdout=log, stderr=log, start_new_session=True
            )
        return self

    def __exit__(self, *_):
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    @property
    def log(self):
        return self._log.read_text()

    def wait_for(self, what, is_true):
        wait_for(what, lambda: is_true() or self._process.poll() is not None)
        assert self._process.poll() is None, self.log

    def runs_new_tasks(self):
        login = self._reaching(self._server.owner_keys)
        url = f"sqs://{login['SQS_LOGIN']}@{login['SQS_ADDRESS']}"
        with pytest.MonkeyPatch.context() as patch:
            for name, value in ENVIRONMENT.items():
                patch.setenv(name, value)
            with Celery(broker=url, set_as_current=False) as app:
                app.conf.broker_transport_options = {"is_secure": False, "region": "us-east-1"}
                for number in range(len(RESULTS)):
                    app.send_task("square", (number,))
        self.wait_for("all tasks have run", lambda: {path.name for path in self._results.iterdir()} == RESULTS)


def limited_keys(server, queue, whose):
    """Returns the keys of a worker for which one message of the queue may be in flight."""
    if whose == "topic":
        server.admin.put_topic(queue.name, {"quotas": {"inFlight": 1}})
    quotas = {"inFlight": 1} if whose == "token" else {}
    return server.keys_of(f"worker-{queue.name}", f"consume:{queue.name}", f"publish:{queue.name}", **quotas)


@pytest.mark.parametrize("whose", ["topic", "token", "cluster"])
def test_a_receive_at_the_in_flight_limit_waits_and_gets_its_message_after_a_deletion(request, tmp_path, whose):
    node = serving(tmp_path, held_max=1) if whose == "cluster" else nullcontext(request.getfixturevalue("server"))
    with node as server, ThreadPoolExecutor(1) as pool:
        queue, before = Queue(server.owner), server.refusals("inFlight")
        worker = server.client(limited_keys(server, queue, whose))
        queue.send("first")
        queue.send("second")
        (first,) = worker.receive_message(QueueUrl=queue.url, MaxNumberOfMessages=10)["Messages"]
        assert "Messages" not in worker.receive_message(QueueUrl=queue.url, WaitTimeSeconds=1)
        assert server.refusals("inFlight") - before == (whose != "cluster")
        poll = pool.submit(worker.receive_message, QueueUrl=queue.url, WaitTimeSeconds=20)
        server.wait_for_polls(1)
        queue.delete(first)
        assert [message["Body"] for message in poll.result()["Messages"]] == ["second"]


def test_a_receive_uses_the_quota_that_a_deletion_in_another_queue_has_freed(server):
    one, other = Queue(server.owner, "pair-one"), Queue(server.owner, "pair-other")
    worker = server.client(server.keys_of("pair", "consume:pair-*", inFlight=1))
    one.send()
    other.send("waited")
    (held,) = worker.receive_message(QueueUrl=one.url)["Messages"]
    with ThreadPoolExecutor(1) as pool:
        poll = pool.submit(worker.receive_message, QueueUrl=other.url, WaitTimeSeconds=20)
        server.wait_for_polls(1)
        one.delete(held)
        assert [message["Body"] for message in poll.result()["Messages"]] == ["waited"]


@pytest.mark.parametrize(
    ("settings", "protocol"),
    [
        ({"polls_max": 1}, "json"),
        ({"token_polls_max": 1}, "json"),
        ({"token_requests_max": 1}, "query"),
        ({"token_connections_max": 1}, "json"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else value,
)
def test_a_receive_beyond_a_limit_on_requests_is_empty(tmp_path, settings, protocol):
    with serving(tmp_path, **settings) as server, ThreadPoolExecutor(1) as pool:
        queue, keys = Queue(server.owner), server.keys_of("worker", "consume")
        poll = pool.submit(server.client(keys).receive_message, QueueUrl=queue.url, WaitTimeSeconds=20)
        server.wait_for_polls(1)
        response = server.client(keys, protocol).receive_message(QueueUrl=queue.url, WaitTimeSeconds=20)
        assert "Messages" not in response
        assert "retry-after" in response["ResponseMetadata"]["HTTPHeaders"]
        queue.send()
        assert len(poll.result()["Messages"]) == 1


@pytest.mark.parametrize("whose", ["topic", "token"])
def test_a_celery_worker_runs_all_tasks_at_a_quota_of_messages_in_flight(tmp_path, whose):
    with serving(tmp_path) as server:
        queue = Queue(server.owner, "celery", VisibilityTimeout=600)
        keys = limited_keys(server, queue, whose)
        queue.send()
        (held,) = queue.receive()
        with Worker(server, keys, tmp_path) as worker, ThreadPoolExecutor(1) as pool:
            running = pool.submit(worker.runs_new_tasks)
            worker.wait_for("a receive has found no room", lambda: server.refusals("inFlight"))
            queue.delete(held)
            running.result()


def test_a_celery_worker_survives_the_limits_on_long_polls_and_requests(server, tmp_path):
    queue, other = Queue(server.owner, "celery"), Queue(server.owner)
    keys = server.keys_of("crowded", "consume", "publish", requests=2)
    with Worker(server, keys, tmp_path) as worker, ThreadPoolExecutor(2) as pool:
        server.wait_for_polls(1)
        for quota, queues, client in (
            ("longPolls", [queue], server.owner),
            ("requests", [other, Queue(server.owner)], server.client(keys)),
        ):
            before = server.refusals(quota)

            def crowd(crowded, quota=quota, client=client, before=before):
                while server.refusals(quota) < before + 3:
                    client.receive_message(QueueUrl=crowded.url, WaitTimeSeconds=2)

            list(pool.map(crowd, queues))
        worker.runs_new_tasks()


def repair_of_the_page():
    (block,) = re.findall(r"^from kombu[^`]+", (ROOT / "docs/clients/sqs.md").read_text(), re.MULTILINE)
    return block


def restart_under(worker, server):
    worker.wait_for("the worker polls", lambda: server.metric("falconq_broker_waiting_polls"))
    server.node.kill()
    server.node.start()
    server.admin.topics(fresh=True)


def test_a_celery_worker_with_the_documented_workaround_continues_after_its_node_was_killed(tmp_path):
    with serving(tmp_path) as server, Worker(server, server.owner_keys, tmp_path, SETUP=repair_of_the_page()) as worker:
        restart_under(worker, server)
        worker.runs_new_tasks()


@pytest.mark.skipif(version("kombu") != "5.7.0", reason="docs/clients/sqs.md warns of this version of kombu")
def test_without_the_workaround_kombu_fails_as_documented(tmp_path):
    error = "'list' object has no attribute 'get'"
    assert error in Path(ROOT, "docs/clients/sqs.md").read_text()
    with serving(tmp_path) as server, Worker(server, server.owner_keys, tmp_path) as worker:
        restart_under(worker, server)
        wait_for("the worker logs the error", lambda: error in worker.log)
