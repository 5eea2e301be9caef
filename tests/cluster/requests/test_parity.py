"""A request has the same result on every path: through the lane or aiohttp, at its topic's home or relayed.

One script runs on each path, with a topic and a token of its own. Everything that a client or an operator can observe
is written into a transcript, and the transcripts must be equal.
"""

import asyncio
import json
import re
import threading
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import count
from secrets import token_hex

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from falconq_cluster.client import Client
from tests.cluster.support.shards import FIRST, started_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.collector import running_collector

ADMIN = "an-admin-token-only-for-these-tests"
HOME = "shard-1"
PULL_BYTES_MAX, SLOW_MS = 65_536, 200
TO_AIOHTTP = {"TE": "trailers"}
PATHS = {
    "lane": (HOME, {}),
    "aiohttp": (HOME, TO_AIOHTTP),
    "relayed lane": (FIRST, {}),
    "relayed aiohttp": (FIRST, TO_AIOHTTP),
}
VARYING = re.compile(
    r"\d{4}-\d\d-\d\dT[\d:.]+Z|[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f]{32}|(?<=\"ReceiptHandle\":\")[^\"]+"
    r"|(?<=\"id\":\")\d+(?=\.\d+\")|(?<=\"currentId\":\")\d+|(?<=messages/)\d+"
    r"|(?<=\"jobId\":\")\d+|(?<=the id )\d+|(?<=\"index\":)\d+|(?<=\"version\":\")[^\"]+"
    r"|(?<=\"durationMs\":)\d+"
)
"""Times, durations, nonces and log indexes differ between any two runs."""
COMPARED_HEADERS = ("Content-Type", "Retry-After", "WWW-Authenticate", "Allow", "FalconQ-Reason", "x-amzn-query-error")
LOGGED_FIELDS = ("event", "request", "topic", "code", "caller", "address", "status")

_numbers = count(100)


@pytest.fixture(scope="module")
def collector():
    loop, stack = asyncio.new_event_loop(), AsyncExitStack()
    running = loop.run_until_complete(stack.enter_async_context(running_collector()))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield running
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.run_until_complete(stack.aclose())
    loop.close()


@pytest.fixture(scope="module")
def shards(tmp_path_factory, collector):
    limits = {"pull_bytes_max": PULL_BYTES_MAX, "slow_request_ms": SLOW_MS, "refusal_lines_max": 0}
    traces = {"traces_url": collector.url, "traces_ratio": 0}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        patch.setenv("OTEL_SERVICE_NAME", "queues")
        directory = tmp_path_factory.mktemp("parity")
        started = started_shards(
            directory, 1, 1, has_sqs=True, admin_token=ADMIN, http_hosts="queue.example", **limits, **traces
        )
    yield started
    logs = started.logs()
    started.close()
    assert "request_failed" not in logs
    assert "request_not_traced" not in logs


def as_admin(node, method, path, body=None):
    connection = HTTPConnection("127.0.0.1", node.http_port, timeout=DEADLINE_SECONDS)
    headers = {"Authorization": f"Bearer {ADMIN}", "Content-Type": "application/json"}
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    assert response.status < 300, text
    return text


def new_topic(shards, home=HOME, name=None):
    name = name or f"t{next(_numbers)}"
    as_admin(shards.node(), "PUT", f"/v1/families/{name}", {"shard": home})
    return name


@dataclass
class Step:
    """One request, and what could be observed of it."""

    name: str
    trace: str
    status: int
    headers: dict
    text: str
    events: list

    @property
    def body(self):
        return json.loads(self.text)


class Path:
    """A client that takes one path. Its token may have one request in progress, and two messages in flight."""

    def __init__(self, shards, name):
        self.shards, self.steps = shards, []
        asked, self._headers = PATHS[name]
        self.node = shards.node(asked)
        self.topic = new_topic(shards)
        with Client(shards.node().url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as admin:
            granted = [f"publish:{self.topic}", f"manage:{self.topic}", f"consume:{self.topic}*"]
            self.token = admin.create_token(self.topic, granted, quotas={"requests": 1, "inFlight": 2})

    def send(self, status, name, port, method, target, body, headers):
        trace = token_hex(16)
        usual = {"Host": "localhost", "traceparent": f"00-{trace}-{'1' * 16}-01", "tracestate": "vendor=1"}
        headers = usual | self._headers | headers
        logs = [self.shards.node(each).log for each in (FIRST, HOME)]
        sizes = [log.stat().st_size for log in logs]
        connection = HTTPConnection("127.0.0.1", port, timeout=DEADLINE_SECONDS)
        connection.request(method, target, body, {key: value for key, value in headers.items() if value})
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        assert response.status == status, (name, text)
        lines = [line for log, size in zip(logs, sizes, strict=True) for line in log.read_bytes()[size:].splitlines()]
        shown = {name: response.getheader(name) for name in COMPARED_HEADERS}
        self.steps.append(Step(name, trace, response.status, shown, text, list(map(json.loads, lines))))
        return self.steps[-1]

    def native(self, status, name, method, target, body=None, **headers):
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        usual = {"Authorization": f"Bearer {self.token.token}", "Content-Type": "application/json" if data else ""}
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return self.send(
            status, name, self.node.http_port, method, target.replace("@", self.topic), data, usual | named
        )

    def sqs(self, status, name, action, *, secret=None, origin="", **parameters):
        address = self.node.settings["sqs_address"]
        if action != "CreateQueue":
            parameters.setdefault("QueueUrl", f"http://sqs/000000000000/{self.topic}")
        headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"}
        request = AWSRequest("POST", "http://localhost/", headers, json.dumps(parameters).encode())
        keys = Credentials(self.token.keys.access_key_id, secret or self.token.keys.secret_access_key)
        SigV4Auth(keys, "sqs", "us-east-1").add_auth(request)
        signed = dict(request.headers) | {"Origin": origin}
        return self.send(status, name, int(address.rpartition(":")[2]), "POST", "/", request.data, signed)

    def plain(self, text):
        return VARYING.sub("*", text.replace(self.topic, "@"))

    def transcript(self, collector):
        """Returns what must be equal on all paths. Of a relayed request's two spans, the innermost is compared."""
        lines = []
        for step in self.steps:
            span = served_span(collector, step)
            attributes = span.attributes | {"messaging.message.id": "messaging.message.id" in span.attributes}
            children = sorted(each.name for each in collector.spans if each.parent == span.id)
            logged = [each for each in step.events if "request" in each and each["event"] != "request_slow"]
            events = [{name: each.get(name) for name in LOGGED_FIELDS} for each in logged]
            observed = step.status, step.headers, step.text, events, span.name, sorted(attributes.items()), children
            lines += [f"{step.name}: {self.plain(str(each))}" for each in observed]
        return lines


def spans_of(collector, step):
    return [span for span in collector.spans if span.trace == step.trace and "http.route" in span.attributes]


def served_span(collector, step):
    """Returns the span of the node that made the response. A relay's span begins earlier."""
    return max(spans_of(collector, step), key=lambda span: ("/" in span.node, span.began_ns))


def wait_for_spans(collector, path):
    """A node exports its spans in order, so those of one more request show that all have arrived."""
    for name in (FIRST, HOME):
        last = path.send(200, "", path.shards.node(name).http_port, "GET", "/livez", None, {})
        path.steps.pop()
        wait_for("the spans have arrived", lambda last=last: spans_of(collector, last))


def counted(shards):
    """Returns the requests that both nodes together have counted, by route and status."""
    counts = Counter()
    for name in (FIRST, HOME):
        text = as_admin(shards.node(name), "GET", "/metrics")
        for labels, value in re.findall(r"^falconq_http_requests_total\{(.*)\} (\S+)$", text, re.MULTILINE):
            named = dict(re.findall(r'(\w+)="([^"]*)"', labels))
            if named["route"] != "/metrics":
                counts[named["route"], named["status"]] += int(float(value))
    return counts


def native_script(path):
    messages, worker = "/v1/topics/@/messages", "/v1/topics/@/consumers/c"
    path.native(201, "create", "PUT", "/v1/topics/@", {"leaseMs": 600_000})
    path.native(201, "publish", "POST", messages, {"message": 1})
    path.native(200, "basic publish", "POST", "/topic/@/publish", {"message": 2})
    path.native(201, "keyed publish", "POST", messages, {"message": 3}, Idempotency_Key="k")
    path.native(200, "its retry", "POST", messages, {"message": 3}, Idempotency_Key="k")
    path.native(422, "reused key", "POST", messages, {"message": 4}, Idempotency_Key="k")
    faulty = [{"message": 5}, {"message": 6, "priority": "none"}]
    path.native(400, "strict batch", "POST", f"{messages}:batch", faulty)
    path.native(200, "lenient batch", "POST", f"{messages}:batch", faulty, Prefer="handling=lenient")
    path.native(400, "bad JSON", "POST", messages, b"{")
    path.native(400, "unknown header", "POST", messages, {"message": 1}, FalconQ_Typo="1")
    path.native(400, "unknown parameter", "POST", f"{messages}?typo=1", {"message": 1})
    path.native(403, "foreign page", "POST", messages, {"message": 1}, Origin="https://example.org")
    path.native(403, "unknown host", "POST", messages, {"message": 1}, Host="example.org")
    path.native(401, "no token", "POST", messages, {"message": 1}, Authorization="")
    path.native(401, "wrong token", "POST", f"{worker}/pull", Authorization="Bearer wrong")
    path.native(403, "no role", "POST", "/v1/topics/other/messages", {"message": 1})
    leases = path.native(200, "pull up to the quota", "POST", f"{worker}/pull", {"max": 3}).body["leases"]
    path.native(429, "pull at the quota", "POST", f"{worker}/pull")
    (pulled,) = path.native(200, "ack and pull", "POST", f"{worker}/pull", {"ack": leases}).body["leases"]
    path.native(200, "ack", "POST", f"{worker}/ack", {"ack": [pulled]})
    path.native(409, "ack again", "POST", f"{worker}/ack", {"ack": [pulled]})
    path.native(400, "wait too long", "POST", f"{worker}/pull", {"waitMs": 10**9})
    path.native(200, "pull topics", "POST", "/v1/pull", {"topics": [path.topic], "consumer": "c"})
    path.native(204, "empty pull", "POST", f"{worker}/pull", {"waitMs": 1})
    job = (
        f"{messages}/"
        + path.native(201, "kept publish", "POST", messages, {"message": 7, "keepOutcomeMs": 600_000}).body["id"]
    )
    path.native(200, "wait in vain", "GET", f"{job}?waitMs=1")
    (lease,) = path.native(200, "kept pull", "POST", f"{worker}/pull").body["leases"]
    path.native(200, "complete", "POST", f"{worker}/ack", {"complete": [{"id": lease, "result": 8}]})
    path.native(200, "wait", "GET", f"{job}?waitMs=1000")
    path.native(200, "consume", "GET", "/topic/@/consume?consumerID=other")
    path.native(404, "missing consumer", "GET", "/v1/topics/@/consumers/missing")
    path.native(200, "delete", "DELETE", "/v1/topics/@")


def sqs_script(path):
    path.sqs(200, "create", "CreateQueue", QueueName=path.topic)
    path.sqs(200, "send", "SendMessage", MessageBody="a")
    path.sqs(200, "batch", "SendMessageBatch", Entries=[{"Id": name, "MessageBody": name} for name in "bc"])
    path.sqs(400, "bad parameter", "SendMessage", MessageBody="a", DelaySeconds=-1)
    path.sqs(403, "foreign page", "SendMessage", MessageBody="a", origin="https://example.org")
    path.sqs(403, "wrong signature", "SendMessage", MessageBody="a", secret="wrong")
    path.sqs(403, "no role", "SendMessage", MessageBody="a", QueueUrl="http://sqs/000000000000/other")
    path.sqs(400, "unknown action", "Frobnicate")
    first, second = path.sqs(200, "receive up to the quota", "ReceiveMessage", MaxNumberOfMessages=3).body["Messages"]
    path.sqs(200, "delete", "DeleteMessage", ReceiptHandle=first["ReceiptHandle"])
    path.sqs(200, "hide", "ChangeMessageVisibility", ReceiptHandle=second["ReceiptHandle"], VisibilityTimeout=600)
    path.sqs(404, "bad handle", "DeleteMessage", ReceiptHandle="x")
    path.sqs(200, "receive", "ReceiveMessage")
    path.sqs(200, "delete the queue", "DeleteQueue")


@pytest.mark.parametrize("script", [native_script, sqs_script])
def test_every_path_gives_the_same_responses_charges_log_events_spans_and_counts(shards, collector, script):
    transcripts, counts = {}, {}
    for name in PATHS:
        path = Path(shards, name)
        before = counted(shards)
        script(path)
        counts[name] = counted(shards) - before
        wait_for_spans(collector, path)
        transcripts[name] = path.transcript(collector)
    for name in PATHS:
        for line, expected in zip(transcripts[name], transcripts["lane"], strict=True):
            assert line == expected, f"{name}\n{line}\n{expected}"
        assert counts[name] == counts["lane"], name
    assert counts["lane"].total() == len(path.steps)


@pytest.mark.parametrize("name", ["lane", "relayed lane"])
def test_an_idle_long_poll_is_not_logged_as_slow(shards, name):
    path, wait_ms = Path(shards, name), 2 * SLOW_MS
    path.sqs(200, "", "CreateQueue", QueueName=path.topic)
    both = {"topics": [path.topic, new_topic(shards, FIRST, f"{path.topic}-near")], "consumer": "c", "waitMs": wait_ms}
    polls = [
        path.native(204, "pull", "POST", "/v1/topics/@/consumers/c/pull", {"waitMs": wait_ms}),
        path.native(200, "consume", "GET", f"/topic/@/consume?consumerID=d&waitMs={wait_ms}"),
        path.native(200, "one shard", "POST", "/v1/pull", both | {"topics": [path.topic]}),
        path.native(200, "two shards", "POST", "/v1/pull", both),
        path.sqs(200, "receive", "ReceiveMessage", WaitTimeSeconds=1),
    ]
    assert [poll.name for poll in polls if any(each["event"] == "request_slow" for each in poll.events)] == []


@pytest.mark.parametrize("bytes_max", [10_000_000, 45_000])
def test_a_pull_over_two_shards_has_the_byte_limit_of_a_pull_over_one(shards, bytes_max):
    def pulled_count(*homes):
        topics = [new_topic(shards, home) for home in homes]
        for topic in topics:
            as_admin(shards.node(), "POST", f"/v1/topics/{topic}/messages:batch", [{"message": "x" * 1000}] * 40)
        pull = {"topics": topics, "consumer": "c", "max": 400, "maxBytes": bytes_max}
        return len(json.loads(as_admin(shards.node(), "POST", "/v1/pull", pull))["deliveries"])

    assert 40 < pulled_count(FIRST, HOME) == pulled_count(HOME, HOME) < 80


@pytest.mark.parametrize("name", ["relayed lane", "relayed aiohttp"])
def test_the_span_of_the_home_is_a_child_of_the_relay_and_both_name_their_shard(shards, collector, name):
    path = Path(shards, name)
    for _ in range(2):  # The lane relays a publish without a task once there is an idle link.
        path.native(201, "", "POST", "/v1/topics/@/messages", {"message": 1})
    wait_for_spans(collector, path)
    for step in path.steps:
        relay, home = sorted(spans_of(collector, step), key=lambda span: span.node)
        assert (relay.node, relay.parent, home.node, home.parent) == ("n1", "1" * 16, f"{HOME}/n1", relay.id)
        for span in (relay, home):
            assert (span.service, span.state, span.attributes["url.scheme"]) == ("queues", "vendor=1", "http")


@pytest.mark.parametrize("name", ["lane", "relayed lane"])
def test_the_trace_of_an_sqs_message_goes_on_to_its_deletion(shards, collector, name):
    path = Path(shards, name)
    path.sqs(200, "", "CreateQueue", QueueName=path.topic)
    sent = path.sqs(200, "", "SendMessage", MessageBody="a")
    (message,) = path.sqs(200, "", "ReceiveMessage", MessageAttributeNames=["All"]).body["Messages"]
    deleted = path.sqs(200, "", "DeleteMessage", ReceiptHandle=message["ReceiptHandle"])
    wait_for_spans(collector, path)
    assert collector.tree(sent.trace, "1" * 16)[-2:] == [f"deliver {path.topic}", f"  ack {path.topic}"]
    for span in (served_span(collector, sent), *collector.named(f"deliver {path.topic}")):
        assert span.attributes["messaging.message.id"] == sent.body["MessageId"] == message["MessageId"]
    assert served_span(collector, deleted).attributes["messaging.operation.type"] == "settle"
    assert message["MessageAttributes"]["traceparent"]["StringValue"] == f"00-{sent.trace}-{'1' * 16}-01"
