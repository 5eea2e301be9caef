"""The SQS endpoint with tokens and TLS: key pairs, roles, quotas and revocation."""

import json
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import trustme

from falconq_cluster.client import Client
from falconq_cluster.client.errors import Forbidden
from falconq_cluster.server.gateway.declarations import COMPACT
from falconq_cluster.server.machine.format.records import pack_record
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.sqs import Queue, refused, sqs_address, sqs_client
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

ADMIN = "an-admin-token-only-for-these-tests"


class Secured:
    """A node that requires TLS and tokens."""

    def __init__(self, directory):
        authority = trustme.CA()
        self.ca_file, pair = directory / "ca.pem", directory / "node.pem"
        authority.cert_pem.write_to_path(self.ca_file)
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pair)
        settings = {"admin_token": ADMIN, "http_cert_file": pair, "http_key_file": pair, "sqs_address": sqs_address()}
        self.node = Node("n1", directory, *free_ports(1), 0, settings=settings | {"refusal_lines_max": 0})
        self.url, self.sqs_url = self.node.url.replace("http", "https"), f"https://{settings['sqs_address']}"
        self.admin = Client(self.url, token=ADMIN, ca_file=self.ca_file, timeout_s=DEADLINE_SECONDS)

    def client(self, keys, protocol="json"):
        return sqs_client(self.sqs_url, protocol, keys=keys, verify=str(self.ca_file))

    def client_of(self, name, *roles, protocol="json", **options):
        pair = self.admin.create_token(name, roles, **options).keys
        return self.client((pair.access_key_id, pair.secret_access_key), protocol)

    def command(self, *words):
        variables = node_environment({"url": self.url, "token": ADMIN, "ca_file": self.ca_file})
        command = [sys.executable, "-m", "falconq_cluster", *words]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=True)

    def events(self, name):
        return [
            event for line in self.node.log.read_text().splitlines() if (event := json.loads(line))["event"] == name
        ]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    made = Secured(tmp_path_factory.mktemp("sqs"))
    made.node.start()
    try:
        with made.admin:
            made.admin.topics(fresh=True)
            yield made
    finally:
        made.node.kill()


@pytest.fixture(scope="module")
def owner(secured):
    return secured.client_of("owner", "admin")


def test_the_command_line_prints_a_key_pair_that_works(secured):
    created = secured.command("token", "create", "printed", "--role", "admin")
    assert created.stdout.startswith("fq_")
    assert len(created.stdout.split()) == 1
    variables = secured.command("token", "keys", "printed").stdout
    assert variables in created.stderr
    keys = [line.partition("=")[2] for line in variables.splitlines()]
    queue = Queue(secured.client(keys, "query"))
    queue.send("signed ü+ /")
    assert queue.url.startswith("https://")
    assert queue.receive()[0]["Attributes"]["SenderId"] == "printed"
    assert keys[1] not in secured.node.log.read_text()


def test_other_credentials_are_refused_and_logged(secured, owner):
    token = secured.admin.create_token("guessed", ["admin"]).token
    for secret in (token, sha256(token.encode()).hexdigest()):
        with refused("SignatureDoesNotMatch", 403):
            secured.client(("guessed", secret)).list_queues()
    with refused("InvalidClientTokenId", 403):
        secured.client(("nobody", "nothing")).list_queues()
    context = ssl.create_default_context(cafile=secured.ca_file)
    with pytest.raises(HTTPError) as caught, urlopen(f"{secured.sqs_url}/?Action=ListQueues", context=context):
        pass
    with caught.value as response:
        assert (response.status, b"MissingAuthenticationToken" in response.read()) == (403, True)
    assert [event["code"] for event in secured.events("access_refused")[-4:]] == ["unauthenticated"] * 4


def test_a_presigned_url_works(secured, owner):
    queue, signer = Queue(owner), secured.client_of("presigner", "publish", protocol="query")
    url = signer.generate_presigned_url("send_message", {"QueueUrl": queue.url, "MessageBody": "a b+ü"}, 60, "GET")
    with urlopen(url, context=ssl.create_default_context(cafile=secured.ca_file)) as response:
        assert response.status == 200
    assert queue.bodies() == ["a b+ü"]


def test_roles_decide_which_actions_are_allowed(secured, owner):
    mine, other = Queue(owner, "mine"), Queue(owner, "other")
    sender = secured.client_of("sender", "publish:mine*")
    worker = secured.client_of("worker", "consume:mine")
    manager = secured.client_of("manager", "manage:mine*")
    assert sender.create_queue(QueueName="mine")["QueueUrl"] == mine.url
    assert worker.list_queues()["QueueUrls"] == [mine.url]
    sender.send_message(QueueUrl=mine.url, MessageBody="m")
    assert len(worker.receive_message(QueueUrl=mine.url)["Messages"]) == 1
    manager.create_queue(QueueName="mine-too")
    for action in (
        lambda: sender.create_queue(QueueName="mine-new"),
        lambda: sender.receive_message(QueueUrl=mine.url),
        lambda: sender.send_message(QueueUrl=other.url, MessageBody="m"),
        lambda: sender.get_queue_url(QueueName="other"),
        lambda: worker.send_message(QueueUrl=mine.url, MessageBody="m"),
        lambda: worker.purge_queue(QueueUrl=mine.url),
        lambda: manager.set_queue_attributes(QueueUrl=mine.url, Attributes={"RedrivePolicy": other.as_target()}),
    ):
        with refused("AccessDenied", 403):
            action()
    assert (mine.counts(), other.counts()) == ((0, 1, 0), (0, 0, 0))
    assert (secured.events("access_refused")[-1]["caller"], secured.events("access_refused")[-1]["topic"]) == (
        "manager",
        "other",
    )
    audited = [
        (event["request"], event["topic"], event["caller"]) for event in secured.events("administrative_request")
    ]
    assert ("sqsCreateQueue", "mine-too", "manager") in audited


def test_no_move_lets_a_token_read_or_fill_a_topic_beyond_its_roles(secured, owner):
    secured.admin.publish("payroll", "secret")
    reader = secured.client_of("ci-reader", "manage", "consume:ci-*")
    writer = secured.client_of("ci-writer", "manage", "publish:ci-*")
    payroll, out = Queue(reader, "payroll"), Queue(reader, "ci-out")
    Queue(reader, "helper", RedrivePolicy=payroll.as_target())
    Queue(writer, "ci-in", RedrivePolicy=out.as_target())
    for action in (
        lambda: reader.start_message_move_task(SourceArn=payroll.arn, DestinationArn=out.arn),
        lambda: payroll.set(RedrivePolicy=out.as_target()),
        lambda: writer.start_message_move_task(SourceArn=out.arn, DestinationArn=payroll.arn),
        lambda: Queue(writer, "ci-new", RedrivePolicy=payroll.as_target()),
    ):
        with refused("AccessDenied", 403):
            action()
    assert (out.bodies(), Queue(owner, "payroll").bodies()) == ([], ["secret"])


def test_a_token_with_roles_for_both_ends_moves_messages(secured, owner):
    client = secured.client_of("shop", "manage:shop-*", "consume:shop-*", "publish:shop-*", "publish:elsewhere")
    dead = Queue(client, "shop-dead")
    queue = Queue(client, "shop-jobs", RedrivePolicy=dead.as_target(), VisibilityTimeout=0)
    queue.send("failing")
    assert (queue.bodies(), queue.bodies()) == (["failing"], [])
    secured.client_of("shop-operator", "manage:shop-dead").start_message_move_task(SourceArn=dead.arn)
    assert queue.bodies(WaitTimeSeconds=20) == ["failing"]


async def test_a_publisher_of_dead_letters_reaches_no_source_queue(secured, owner):
    dead = Queue(owner, "billing-dead")
    billing = Queue(owner, "billing", RedrivePolicy=dead.as_target())
    forger = secured.admin.create_token("forger", [f"{role}:billing-dead" for role in ("publish", "manage")])
    with Client(secured.url, token=forger.token, ca_file=secured.ca_file) as native:
        native.publish(dead.name, "forged", headers={"falconq-dead-topic": "billing", "sqs:id": "1"})
    with refused("AccessDenied", 403):
        secured.client((forger.keys.access_key_id, forger.keys.secret_access_key)).start_message_move_task(
            SourceArn=dead.arn
        )
    owner.start_message_move_task(SourceArn=dead.arn)

    async def final_status():
        status = owner.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]["Status"]
        return status != "RUNNING" and status

    assert (await until("the task has ended", final_status), billing.counts()) == ("FAILED", (0, 0, 0))
    (message,) = dead.receive()
    assert "DeadLetterQueueSourceArn" not in message["Attributes"]


def test_a_publisher_of_native_dead_letters_cannot_redrive_them(secured):
    secured.admin.publish("orders", "failing")
    secured.admin.pull("orders", "c")[0].reject("broken")
    forger = secured.admin.create_token("native-forger", ["manage:orders", "publish:orders.dead"])
    with Client(secured.url, token=forger.token, ca_file=secured.ca_file) as native, pytest.raises(Forbidden):
        native.redrive("orders")
    worker = secured.admin.create_token("native-worker", ["manage:orders", "publish:invoices"])
    with Client(secured.url, token=worker.token, ca_file=secured.ca_file) as native:
        native.redrive("orders")
    assert [each.message for each in secured.admin.pull("orders", "c", wait_ms=20_000)] == ["failing"]


def test_a_native_publisher_sets_no_system_attribute(secured, owner):
    queue, headers = Queue(owner), b'{"\\u0073qs:sender":"boss","sqs:id":"mine","sqs:receives":"7","own":"kept"}'
    one = b'{"message":"m","headers":%b}' % headers
    context = ssl.create_default_context(cafile=secured.ca_file)
    for route, content_type, body in (
        ("messages", "application/json", one),
        ("messages:batch", "application/json", b"[%b]" % one),
        ("messages:batch", "application/x-ndjson", one),
        ("messages:batch", COMPACT, pack_record(b'"m"', "key", headers)),
    ):
        sent = {"Authorization": f"Bearer {ADMIN}", "Content-Type": content_type}
        urlopen(Request(f"{secured.url}/v1/topics/{queue.name}/{route}", body, sent), context=context).close()
        (message,) = queue.receive()
        system = message["Attributes"]
        assert (system["SenderId"], system["ApproximateReceiveCount"]) == ("000000000000", "1")
        assert message["MessageId"] != "mine"
        assert (message["Body"], list(message["MessageAttributes"])) == ("m", ["own"])


def test_a_quota_throttles_a_send_and_empties_a_receive(secured, owner):
    queue = Queue(owner, "limited")
    limited = secured.client_of("limited", "consume:limited", quotas={"inFlight": 1})
    queue.send()
    queue.send()
    assert len(limited.receive_message(QueueUrl=queue.url, MaxNumberOfMessages=10)["Messages"]) == 1
    assert "Messages" not in limited.receive_message(QueueUrl=queue.url)
    full = secured.client_of("full", "publish:limited", quotas={"storedBytes": 1})
    with refused("RequestThrottled", 403):
        full.send_message_batch(QueueUrl=queue.url, Entries=[{"Id": "a", "MessageBody": "m"}])


def test_a_revoked_token_gets_no_message_even_from_a_waiting_long_poll(secured, owner):
    queue, worker = Queue(owner), secured.client_of("revoked", "consume")
    with ThreadPoolExecutor(1) as pool:
        poll = pool.submit(worker.receive_message, QueueUrl=queue.url, WaitTimeSeconds=20)
        queue.counts()
        secured.admin.revoke_token("revoked")
        queue.send()
        with refused("InvalidClientTokenId", 403):
            poll.result()
    assert queue.counts() == (1, 0, 0)
