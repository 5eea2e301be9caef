"""Damaged SQS requests in both protocols, served by the real endpoint, broker and machine, and damaged signatures."""

import asyncio
import json
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace
from xml.etree import ElementTree as ET

from multidict import CIMultiDict

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.sqs.endpoint import SqsEndpoint, SqsSettings
from falconq_cluster.server.sqs.names import TaskHandle, page_token, receipt_handle
from falconq_cluster.server.sqs.protocol.errors import AwsError
from falconq_cluster.server.sqs.requests import VOCABULARY
from tests.fuzz.bytes.opened import Opened
from tests.unit.server.broker.service_rig import Rig
from tests.unit.server.sqs.signing import read_signature, signed

CASES_PER_NODE = 500
"""A new node starts after this many cases, because damaged requests that are still valid fill or delete the queues."""
ARN = "arn:aws:sqs:us-east-1:000000000000:"
ATTRIBUTES = {
    "text": {"DataType": "String.x", "StringValue": "<ü>\r"},
    "number": {"DataType": "Number", "StringValue": "-1.5e3"},
    "bytes": {"DataType": "Binary", "BinaryValue": "AAEC"},
}
MESSAGE = {"MessageBody": "a&b 😀", "MessageAttributes": ATTRIBUTES, "MessageGroupId": "g"}
HANDLE = {"ReceiptHandle": receipt_handle(1, 0, 0, bytes(16), "1.0"), "VisibilityTimeout": 5}
SETTINGS = {
    "DelaySeconds": "0",
    "Policy": '{"Statement":[{"Sid":"old"}]}',
    "RedrivePolicy": json.dumps({"deadLetterTargetArn": ARN + "dead", "maxReceiveCount": "1"}),
    "RedriveAllowPolicy": json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": [ARN + "a"]}),
}
REQUESTS = (
    ("CreateQueue", {"QueueName": "dead", "tags": {"k": "v"}}),
    ("CreateQueue", {"QueueName": "q", "Attributes": SETTINGS}),
    ("CreateQueue", {"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true", "ContentBasedDeduplication": "true"}}),
    ("SendMessage", {"QueueUrl": "http://h/1/q", "DelaySeconds": 0, **MESSAGE}),
    ("SendMessageBatch", {"QueueUrl": "q.fifo", "Entries": [{"Id": "a", **MESSAGE}, {"Id": "b", **MESSAGE}]}),
    ("ReceiveMessage", {"QueueUrl": "q", "AttributeNames": ["All"], "MessageAttributeNames": [".*"]}),
    ("ReceiveMessage", {"QueueUrl": "q.fifo", "MessageAttributeNames": ["All"], "VisibilityTimeout": 0}),
    ("DeleteMessageBatch", {"QueueUrl": "q", "Entries": [{"Id": "a", **HANDLE}]}),
    ("ChangeMessageVisibility", {"QueueUrl": "q", **HANDLE}),
    ("SetQueueAttributes", {"QueueUrl": "q", "Attributes": SETTINGS}),
    ("GetQueueAttributes", {"QueueUrl": "q", "AttributeNames": ["All", "Policy"]}),
    ("TagQueue", {"QueueUrl": "q", "Tags": {"a": "<b>"}}),
    ("ListQueueTags", {"QueueUrl": "q"}),
    ("AddPermission", {"QueueUrl": "q", "Label": "l", "AWSAccountIds": ["1" * 12], "Actions": ["*"]}),
    ("RemovePermission", {"QueueUrl": "q", "Label": "l"}),
    ("ListQueues", {"QueueNamePrefix": "q", "MaxResults": 1, "NextToken": page_token("a")}),
    ("StartMessageMoveTask", {"SourceArn": ARN + "dead", "DestinationArn": ARN + "q"}),
    ("CancelMessageMoveTask", {"TaskHandle": TaskHandle("t", ARN + "dead").text()}),
)
JSON_WORDS = (b"\\ud800", b"\\u0000", b"\\uffff", b"null", b"[]", b"{}", b'"":', b"1e999", b"9" * 30, b'\\"', b"true")
QUERY_WORDS = (b"%ED%A0%80", b"%00", b"%EF%BF%BF", b"%", b"&", b"=", b".1", b".member", b".Value", b"9" * 30, b"%22")


def _fields(name, value, action):
    """Yields a parameter as the Query protocol spells it."""
    member, prefix = name.rpartition(".")[2], name.rpartition(".")[0] + "." * ("." in name)
    if member in VOCABULARY.keys:
        value = [{VOCABULARY.keys[member]: key, "Value": item} for key, item in value.items()]
    if isinstance(value, list):
        for number, item in enumerate(value, 1):
            yield from _fields(f"{prefix}{VOCABULARY.item(member, action)}.{number}", item, action)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _fields(f"{name}.{key}".lstrip("."), item, action)
    else:
        yield f"{name}={str(value).replace('&', '%26')}"


def as_form(action, parameters):
    return "&".join([f"Action={action}", *_fields("", parameters, action)]).encode()


def as_json(action, parameters):
    """The action comes first, on a line of its own."""
    return f"{action}\n{json.dumps(parameters)}".encode()


async def _one_shard(_prefix, _after):
    return None


class _Node:
    """The endpoint of a one-node cluster, without HTTP."""

    def __init__(self):
        self._rig = Rig("n1")
        cluster = self._rig.cluster
        self._engine = cluster["n1"].engine
        settings = SqsSettings(
            url="", has_tls=False, secrets=(), body_bytes_max=1 << 23, long_poll_ms_max=0, heavy_requests_max=8
        )
        self._endpoint = SqsEndpoint(
            settings,
            service=self._rig.services["n1"],
            queues=QueueService(self._engine, asyncio.get_running_loop()),
            access=SimpleNamespace(is_on=False),
            tokens=None,
            all_shards=_one_shard,
            clock=cluster.clock,
        )

    def _contents(self):
        views = self._engine.views()
        return [(views.topic(name), views.sqs.queue(name).row) for name in views.topics()]

    async def request(self, data, *, is_json):
        """Returns the status of the response, which must be well-formed."""
        headers = CIMultiDict(Host="localhost")
        if is_json:
            action, _, data = data.partition(b"\n")
            headers["X-Amz-Target"] = "AmazonSQS." + action.decode(errors="surrogateescape")

        async def body():
            return data

        before, connection = self._contents(), SimpleNamespace(hop=None, wait=None)
        request = SimpleNamespace(
            connection=connection, method="POST", route=self._endpoint.route, body=body, has_whole_body=False
        )
        request.raw_path, request.query, request.all_headers = "/", "", headers
        request.started_ns, request.deadline_ms = 0, self._rig.deadline_ms
        exchange = self._endpoint.exchange(request)
        try:
            await exchange.identify()
            task = asyncio.ensure_future(exchange.run())
            for _ in range(100):
                await asyncio.sleep(0)
                if task.done():
                    break
                self._rig.cluster.settle()
            response = task.result()
        except FalconQError as error:
            response = exchange.failure(error, Response(b""))
        assert response.status < 500, response
        assert response.status == 200 or self._contents() == before, f"a refusal has changed something: {response}"
        (json.loads if is_json else ET.fromstring)(response.body)
        return response.status


@asynccontextmanager
async def _requests(encode, words):
    golden, cases, node = [encode(*request) for request in REQUESTS], count(), None

    async def try_one(mutator):
        nonlocal node
        if next(cases) % CASES_PER_NODE == 0:
            node = _Node()
            statuses = [await node.request(data, is_json=encode is as_json) for data in golden]
            assert statuses.count(200) == len(golden) - 2, statuses  # The two handles are from another cluster.
        await node.request(mutator.made(), is_json=encode is as_json)

    yield Opened(golden, words, try_one)


def json_requests():
    return _requests(as_json, JSON_WORDS)


def query_requests():
    return _requests(as_form, QUERY_WORDS)


@asynccontextmanager
async def signatures():
    request = signed("/a?b=c")
    names = ("Authorization", "X-Amz-Date", "X-Amz-Target")
    parts = (request["path"], request["query"], *(request["headers"][name] for name in names))
    valid = read_signature(**request)

    async def try_one(mutator):
        path, query, *values = [*mutator.made().decode(errors="surrogateescape").split("\n"), "", "", "", ""]
        headers = request["headers"].copy()
        headers.update(zip(names, values, strict=False))
        try:
            signature = read_signature(**request | {"path": path, "query": query, "headers": headers})
        except AwsError:
            return
        if signature.is_made_with("secret"):
            assert (signature.string_to_sign, values[2].strip()) == (valid.string_to_sign, parts[-1])

    yield Opened(["\n".join(parts).encode()], (b",", b"=", b";", b"/", b"%", b"X-Amz-Algorithm="), try_one)
