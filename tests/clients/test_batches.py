"""Workers in both languages keep an API's limits with full batches, and TypeScript's batches behave as Python's do."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import mean
from urllib.request import urlopen

import pytest

from falconq_cluster.client import Client, NewMessage
from tests.clients.tools import HERE, modules_with, run
from tests.clients.typescript import install
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

PROGRAMS = HERE / "batches"
CALLS_PER_S, CALLS_PER_CUSTOMER, CALL_S = 20, 2, 0.3
pytestmark = pytest.mark.slow


class Api(ThreadingHTTPServer):
    """It allows 20 calls a second, saves up at most one second of them, and serves two at a time for each customer."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Call)
        self.lock = threading.Lock()
        self.allowed_count, self.allowed_at = float(CALLS_PER_S), time.monotonic()
        self.running, self.peak = Counter(), 0
        self.batches, self.refusals = [], []

    def refusal_of(self, customers):
        now = time.monotonic()
        self.allowed_count = min(self.allowed_count + (now - self.allowed_at) * CALLS_PER_S, CALLS_PER_S)
        self.allowed_at = now
        if len(customers) > 1:
            return "several customers"
        if self.running[min(customers)] >= CALLS_PER_CUSTOMER:
            return "too many at a time"
        return "too many in a second" if self.allowed_count < 1 else None

    def serve(self, items):
        """Returns the status of one call."""
        customer = items[0][0]
        with self.lock:
            if refusal := self.refusal_of({key for key, _ in items}):
                self.refusals.append(refusal)
                return 429
            self.allowed_count -= 1
            self.running[customer] += 1
            self.peak = max(self.peak, self.running[customer])
        time.sleep(CALL_S)
        with self.lock:
            self.running[customer] -= 1
            self.batches.append([number for _, number in items])
        return 204


class Call(BaseHTTPRequestHandler):
    def do_POST(self):
        self.send_response(self.server.serve(json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def api():
    with Api() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    made = install(tmp_path_factory.mktemp("batches"))
    (made / "node_modules/zod").symlink_to(modules_with("zod") / "zod")
    shutil.copytree(PROGRAMS, made, dirs_exist_ok=True)
    return made


def worker_count(node, topic):
    with urlopen(f"{node.url}/v1/topics/{topic}/consumers/default/workers", timeout=DEADLINE_SECONDS) as response:
        return len(json.load(response)["workers"])


def work_off(request, node, api, worker, *, customer_count, job_count):
    """Lets two workers of this kind send all jobs to the API, each exactly once and without a refusal."""
    language, argument = worker.split()
    topic = f"{language}-{argument}"
    environment = os.environ | {
        "FALCONQ_URL": node.url,
        "API_URL": f"http://127.0.0.1:{api.server_port}",
        "QUEUE": topic,
    }
    if language == "python":
        command, folder = [sys.executable, "-B", "-m", "falconq_cluster", "worker", f"embedding:{argument}"], PROGRAMS
    else:
        command, folder = ["node", "embedding.mjs", argument], request.getfixturevalue("project")
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as client, ExitStack() as stack:
        client.put_topic(topic, {"maxInFlightPerKey": CALLS_PER_CUSTOMER})
        client.put_consumer(topic, {"rate": f"{CALLS_PER_S}/s", "batchSize": 64})
        for _ in range(2):
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment)).terminate)
        wait_for("both workers pull", lambda: worker_count(node, topic) == 2)
        client.publish_batch(topic, [NewMessage(n, partition_key=f"c{n % customer_count}") for n in range(job_count)])
        wait_for("all jobs are done", lambda: api.refusals or sum(map(len, api.batches)) >= job_count)
    assert api.refusals == []
    assert sorted(number for batch in api.batches for number in batch) == list(range(job_count))


@pytest.mark.parametrize("worker", ["python threads", "python tasks", "typescript 64"])
def test_two_workers_fill_their_batches_and_are_never_refused(request, node, api, worker, record_property):
    work_off(request, node, api, worker, customer_count=5, job_count=8_100)
    record_property("mean_batch", mean(map(len, api.batches)))
    assert mean(map(len, api.batches)) >= 60
    assert api.peak == CALLS_PER_CUSTOMER


@pytest.mark.parametrize(
    ("worker", "size"), [("python single", 1), ("python smaller", 8), ("typescript single", 1), ("typescript 8", 8)]
)
def test_a_handler_for_fewer_jobs_than_the_batch_size_keeps_the_limits_too(request, node, api, worker, size):
    work_off(request, node, api, worker, customer_count=2, job_count=12 * size)
    assert max(map(len, api.batches)) == size


@pytest.mark.parametrize(
    "case", re.findall(r"^  async (\w+)\(\)", (PROGRAMS / "behaviour.mjs").read_text(), re.MULTILINE)
)
def test_in_typescript(project, node, case):
    run(project, "node", "behaviour.mjs", node.url, case)
