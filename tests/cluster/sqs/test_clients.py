"""Unchanged SQS clients against one cluster of three nodes."""

import json
import shutil
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from threading import Event

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from falconq_cluster.client import Client
from tests.clients.tools import HERE, modules_with
from tests.cluster.support.harness import Cluster
from tests.cluster.support.nginx import nginx
from tests.cluster.support.sqs import (
    DEBIAN_CLI,
    NO_QUEUE,
    Queue,
    environment,
    open_endpoints,
    refused,
    sqs_client,
    sqs_url,
)
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import leave_out

ROOT = Path(__file__).parents[3]
KILLS = 3
PROXY = "location / { proxy_pass http://falconq; proxy_set_header Host $http_host; }"


def leader_when_ready(nodes):
    for node in nodes:
        with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
            client.topics(fresh=True)
            leader = client.cluster().leader
    return next((node for node in nodes if node.name == leader), nodes[0])


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("sqs"), None)
    open_endpoints(cluster)
    cluster.start()
    try:
        leader_when_ready(cluster.running)
        yield cluster.running
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def clients(nodes):
    return [sqs_client(sqs_url(node), tries=5) for node in nodes]


def output_of(*command, **variables):
    done = subprocess.run(
        command, env=environment() | variables, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout


def test_a_queue_created_through_one_node_is_usable_through_another_at_once(clients):
    for turn in range(9):
        first, second, third = (clients[(turn + step) % 3] for step in range(3))
        url = Queue(first, "shared.fifo", fifo=True).url
        second.send_message(QueueUrl=url, MessageBody="a", MessageGroupId="g", MessageDeduplicationId="a")
        (message,) = third.receive_message(QueueUrl=url)["Messages"]
        first.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
        second.set_queue_attributes(QueueUrl=url, Attributes={"ContentBasedDeduplication": "true"})
        third.send_message(QueueUrl=url, MessageBody="b", MessageGroupId="g")
        shown = first.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
        assert (shown["ApproximateNumberOfMessages"], shown["ContentBasedDeduplication"]) == ("1", "true")
        second.delete_queue(QueueUrl=url)
        with refused(NO_QUEUE):
            third.send_message(QueueUrl=url, MessageBody="c", MessageGroupId="g")


def test_debians_aws_cli_works_with_the_query_protocol(nodes, clients):
    if not DEBIAN_CLI.exists():
        leave_out("the AWS CLI is not installed (Debian: awscli)")

    def aws(node, *words):
        return json.loads(output_of(DEBIAN_CLI, "--endpoint-url", sqs_url(node), "sqs", *words) or "{}")

    url = aws(nodes[0], "create-queue", "--queue-name", "cli", "--attributes", "VisibilityTimeout=600")["QueueUrl"]
    sent = aws(nodes[1], "send-message", "--queue-url", "cli", "--message-body", "<hello & ü>")
    (message,) = aws(nodes[2], "receive-message", "--queue-url", url)["Messages"]
    assert (message["Body"], message["MessageId"]) == ("<hello & ü>", sent["MessageId"])
    aws(nodes[0], "delete-message", "--queue-url", url, "--receipt-handle", message["ReceiptHandle"])
    assert Queue(clients[1], "cli").counts() == (0, 0, 0)


def test_the_javascript_sdk_works_with_sqs_consumer(nodes, clients, tmp_path):
    (tmp_path / "node_modules").symlink_to(modules_with("sqs-consumer"))
    program = shutil.copy(HERE / "sqs_consumer.mjs", tmp_path)
    assert json.loads(output_of("node", program, sqs_url(nodes[1]))) == {
        "handled": [["one", "1"], ["fails once", "2"], ["<ü😀>", "1"]],
        "error": "QueueDoesNotExist",
    }
    assert Queue(clients[0], "javascript").counts() == (0, 0, 0)


def test_celery_works_with_its_own_sqs_transport(nodes, clients, tmp_path):
    results, log, module = tmp_path / "results", tmp_path / "worker.log", "tests.cluster.support.sqs_tasks"
    results.mkdir()
    output_of(sys.executable, "-m", module, SQS_ADDRESS=nodes[0].settings["sqs_address"])
    variables = environment() | {"SQS_ADDRESS": nodes[2].settings["sqs_address"], "RESULTS": str(results)}
    command = [sys.executable, "-m", "celery", "-A", module, "worker", "--concurrency", "1"]
    queue = Queue(clients[1], "celery")
    with (
        log.open("wb") as output,
        subprocess.Popen(command, env=variables, cwd=ROOT, stdout=output, stderr=output) as worker,
    ):
        try:
            wait_for("all tasks have run", lambda: len(list(results.iterdir())) == 12 or worker.poll() is not None)
            assert {path.name for path in results.iterdir()} == {f"{n}.{n * n}" for n in range(12)}, log.read_text()
            wait_for("all tasks are acknowledged", lambda: queue.counts() == (0, 0, 0))
        finally:
            worker.terminate()


class Traffic:
    """Senders that retry each message until it is acknowledged, and receivers that delete what they get."""

    def __init__(self, client):
        self.standard = Queue(client, VisibilityTimeout=2)
        self.fifo = Queue(client, fifo=True, VisibilityTimeout=2)
        self.sent = defaultdict(list)
        self.received = defaultdict(list)
        """Both hold (body, message id), by queue and group."""
        self.stops_sending, self.stops_receiving = Event(), Event()

    def send(self, queue, group):
        numbers = count()
        body = str(next(numbers))
        while not self.stops_sending.wait(0.01):
            extra = {"MessageDeduplicationId": f"{group}.{body}"} if queue is self.fifo else {}
            with suppress(BotoCoreError, ClientError):
                self.sent[queue, group].append((body, queue.send(body, group, **extra)["MessageId"]))
                body = str(next(numbers))

    def receive(self, queue):
        while not self.stops_receiving.is_set():
            with suppress(BotoCoreError, ClientError):
                messages = queue.receive(WaitTimeSeconds=1)
                for each in messages:
                    group = each["Attributes"]["MessageGroupId"]
                    self.received[queue, group].append((each["Body"], each["MessageId"]))
                if messages:
                    entries = [{"Id": str(n), "ReceiptHandle": m["ReceiptHandle"]} for n, m in enumerate(messages)]
                    queue.delete_message_batch(Entries=entries)

    def goes_on(self):
        before = {key: len(self.sent[key]) for key in self.senders}
        wait_for("all senders go on", lambda: all(len(self.sent[key]) > done + 10 for key, done in before.items()))

    @property
    def senders(self):
        return [(self.standard, "a"), (self.fifo, "a"), (self.fifo, "b")]


def test_boto3_behind_nginx_loses_nothing_and_keeps_the_order_while_leaders_are_killed(nodes, tmp_path):
    with nginx(tmp_path, map(sqs_url, nodes), PROXY) as url, ThreadPoolExecutor(6) as pool:
        traffic = Traffic(sqs_client(url, tries=3))
        queues = (traffic.standard, traffic.fifo)
        senders = [pool.submit(traffic.send, *each) for each in traffic.senders]
        receivers = [pool.submit(traffic.receive, queue) for queue in (*queues, traffic.fifo)]
        try:
            for _ in range(KILLS):
                traffic.goes_on()
                leader = leader_when_ready(nodes)
                leader.kill()
                traffic.goes_on()
                leader.start()
            traffic.stops_sending.set()
            for sender in senders:
                sender.result()
            leader_when_ready(nodes)
            wait_for("the queues are empty", lambda: all(queue.counts() == (0, 0, 0) for queue in queues))
        finally:
            traffic.stops_sending.set()
            traffic.stops_receiving.set()
        for receiver in receivers:
            receiver.result()
    for (queue, group), sent in traffic.sent.items():
        received = traffic.received[queue, group]
        assert set(sent) <= set(received), "a confirmed message is lost"
        if queue is traffic.fifo:
            # A receive whose response or deletion was lost is retried, but no message is skipped or stored twice.
            assert list(dict.fromkeys(received))[: len(sent)] == sent
            assert len({body for body, _ in received}) == len(set(received))
            assert all(int(later) <= int(earlier) + 1 for (earlier, _), (later, _) in pairwise(received))
    print(f"{sum(map(len, traffic.sent.values()))} messages, {sum(map(len, traffic.received.values()))} deliveries")
