"""Two shards with a request for each route of the router and each action of the SQS endpoint.

A route's request is made from the examples of its OpenAPI operation, so a new route needs no entry here unless its
examples name something that `prepare` lacks. A new SQS action needs its parameters in `_SQS_PARAMETERS`.
"""

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any
from urllib.parse import urlencode

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.gateway.declarations import Scope
from falconq_cluster.server.gateway.relay.lists import queue_names
from falconq_cluster.server.gateway.routes.openapi import document, each_operation
from falconq_cluster.server.shards.tokens import ShardTokens
from falconq_cluster.server.sqs.endpoint import SqsEndpoint, SqsSettings
from tests.sim.shards.groups import ADMIN, NO_RESPONSE, Groups
from tests.sim.shards.serving import Serving

HOME = "shard-1"
KEY_SECRET = "the secret of the SQS keys"
STREAM_S = 0.05
"""A client reads a stream for this long."""
ORDERS, BILLING = "/v1/topics/orders", "/v1/topics/orders/consumers/billing"
_QUEUE = {"QueueUrl": "orders_jobs"}
_DEAD_ARN = "arn:aws:sqs:us-east-1:000000000000:orders_dead"
_SETTLED = {"ReceiptHandle": "<receipt>", "VisibilityTimeout": 600}
_SQS_PARAMETERS: dict[str, dict[str, Any]] = {
    "SendMessage": _QUEUE | {"MessageBody": "m"},
    "SendMessageBatch": _QUEUE | {"Entries": [{"Id": "a", "MessageBody": "m"}]},
    "ReceiveMessage": _QUEUE | {"VisibilityTimeout": 0},
    "DeleteMessage": _QUEUE | _SETTLED,
    "DeleteMessageBatch": _QUEUE | {"Entries": [{"Id": "a"} | _SETTLED]},
    "ChangeMessageVisibility": _QUEUE | _SETTLED,
    "ChangeMessageVisibilityBatch": _QUEUE | {"Entries": [{"Id": "a"} | _SETTLED]},
    "GetQueueUrl": {"QueueName": "orders_jobs"},
    "GetQueueAttributes": _QUEUE | {"AttributeNames": ["All"]},
    "ListQueues": {},
    "ListQueueTags": _QUEUE,
    "ListDeadLetterSourceQueues": {"QueueUrl": "orders_dead"},
    "ListMessageMoveTasks": {"SourceArn": _DEAD_ARN},
    "CreateQueue": {"QueueName": "orders_dead"},
    "DeleteQueue": _QUEUE,
    "PurgeQueue": _QUEUE,
    "SetQueueAttributes": _QUEUE | {"Attributes": {"VisibilityTimeout": "60"}},
    "TagQueue": _QUEUE | {"Tags": {"team": "media"}},
    "UntagQueue": _QUEUE | {"TagKeys": ["team"]},
    "AddPermission": _QUEUE | {"Label": "new", "AWSAccountIds": ["111111111111"], "Actions": ["SendMessage"]},
    "RemovePermission": _QUEUE | {"Label": "old"},
    "StartMessageMoveTask": {"SourceArn": _DEAD_ARN},
    "CancelMessageMoveTask": {"TaskHandle": "unknown"},
}


@dataclass(frozen=True, slots=True)
class Sample:
    """A request. Words in angle brackets stand for what `prepare` has made."""

    name: str
    method: str
    target: str
    """The path and query, or the action of an SQS request."""
    body: Any = None
    headers: dict[str, str] = field(default_factory=dict)
    is_sqs: bool = False
    is_authorized: bool = True
    withholds_body: bool = False

    def refused(self) -> Iterator[Sample]:
        """Yields variants without credentials, for things that don't exist, and with an invalid body."""
        yield replace(self, is_authorized=False)
        target, body = (re.sub("orders|billing", "missing", each) for each in (self.target, json.dumps(self.body)))
        if self.method != "PUT":
            yield replace(self, target=target, body=json.loads(body))
        yield replace(self, body=[[1]])


def _sqs(action: str, parameters: dict[str, Any], name: str = "") -> Sample:
    return Sample(name or f"sqs{action}", "POST", action, parameters, is_sqs=True)


_OWN_WAYS = (
    Sample("a pull that waits", "POST", "/v1/topics/orders_idle/consumers/c/pull", {"waitMs": 50}),
    Sample("a consume that waits", "GET", "/topic/orders_idle/consume?consumerID=c&waitMs=50"),
    Sample("a stream that waits", "GET", "/v1/topics/orders_idle/consumers/s/events"),
    Sample("a wait for a job", "GET", f"{ORDERS}/messages/<delayed>?consumer=billing&waitMs=50"),
    Sample("a wait for a unique job", "GET", f"{ORDERS}/unique?key=doc-7&consumer=billing&waitMs=50"),
    Sample("a wait for unique keys", "POST", f"{ORDERS}/unique/lookup", {"keys": ["none"], "waitMs": 50}),
    Sample("a wait for steps", "GET", f"{ORDERS}/messages/<delayed>/steps?consumer=billing&waitMs=50"),
    Sample("a wait for a flow", "GET", f"{ORDERS}/messages/<delayed>/steps/progress?waitMs=50"),
    Sample("a wait at one shard", "POST", "/v1/pull", {"topics": ["orders_idle"], "consumer": "c", "waitMs": 50}),
    Sample(
        "a wait at two shards", "POST", "/v1/pull", {"topics": ["urgent", "orders_i*"], "consumer": "c", "waitMs": 50}
    ),
    Sample("a linearizable read", "GET", f"{ORDERS}?consistency=linearizable"),
    Sample("a publish with a key", "POST", f"{ORDERS}/messages", {"message": 1}, {"Idempotency-Key": "k"}),
    Sample("a compressed response", "GET", "/topic/orders_large/peek?offset=0", None, {"Accept-Encoding": "gzip"}),
    _sqs("ReceiveMessage", {"QueueUrl": "orders_dead", "WaitTimeSeconds": 1}, "an SQS receive that waits"),
)
"""Requests that wait in other places than the examples of their routes."""
_DEAD_LETTER_ROUTES = "redriveDeadLetter", "deleteDeadLetter", "deleteDeadLetters"
_BODIES = {
    "applyDeclaration": {"documents": [{"content": {"topics": {"orders": {"consumers": {"declared": {}}}}}}]},
    "putConsumer": {"leaseMs": 60_000},
    "createToken": {"name": "<new token>", "roles": ["metrics"]},
    "giveUpJobs": {"ids": ["<running>"], "reason": "none"},
    "cancelJobs": {"ids": ["<running>"]},
    "reopenQuestion": {"lease": "<question>", "error": "it is mistyped"},
    "placeFamily": {"shard": HOME},
    "moveFamilies": {"families": ["orders"], "force": True},
}


class EveryRequest:
    def __init__(self, groups: Groups) -> None:
        self.groups = groups
        self._endpoints: dict[str, SqsEndpoint] = {}
        self._numbers = count()
        self._words: dict[str, str] = {}
        self._token, self._keys = ADMIN, Credentials("", "")
        groups.key_secret, groups.on_serving = KEY_SECRET, self._add_endpoint

    def _add_endpoint(self, node: Serving) -> None:
        engine, shards, gateway = node.service._engine, node.shards, node.gateway
        settings = SqsSettings(
            url="",
            has_tls=False,
            secrets=[KEY_SECRET],
            body_bytes_max=1 << 20,
            long_poll_ms_max=20_000,
            heavy_requests_max=4,
        )
        endpoint = self._endpoints[node.name] = SqsEndpoint(
            settings,
            service=node.service,
            queues=QueueService(engine, node.loop),
            access=gateway.access,
            tokens=ShardTokens(engine, node.loop, shards.local, shards.peers),
            all_shards=partial(queue_names, shards.local, shards.peers),
            clock=engine.clock,
        )
        gateway.use_endpoint(endpoint)
        self.groups.world.listeners[self._port(node, is_sqs=True)] = node.loop, gateway.endpoint_connection

    def _port(self, node: Serving, *, is_sqs: bool) -> int:
        return self.groups._ports[node.name] + 1000 * is_sqs

    async def start(self, members: int) -> None:
        """Forms the shards. `nodes` then has their leaders: a request is local at one, and relayed at the other."""
        groups = self.groups
        await groups.form(members, members)
        self.nodes = [groups.serving[group.leader().name] for group in groups.groups.values()]
        for family in ("orders", "orders_idle", "orders_large", "orders_jobs", "orders_dead", "invoices"):
            await groups.until_ok("PUT", f"/v1/families/{family}", {"shard": HOME})
        quotas = {"inFlight": 1000, "rememberedKeys": 1000}
        made = await self._must("POST", "/v1/tokens", {"name": "tester", "roles": ["admin"], "quotas": quotas})
        self._token, self._keys = (
            made["token"],
            Credentials(made["keys"]["accessKeyId"], made["keys"]["secretAccessKey"]),
        )
        for path in ("urgent", "orders_idle"):
            await self._must("PUT", f"/v1/topics/{path}", {})
        await self._must("POST", "/v1/topics/orders_large/messages", {"message": "x" * 100_000})

    def samples(self) -> list[Sample]:
        routes = self.nodes[0].gateway.router.routes
        paths = document(routes)["paths"]
        return [
            *(
                _of_examples(method, route.pattern, paths[route.pattern][method.lower()], operation.scope)
                for route, method, operation in each_operation(routes)
                if method != "HEAD"
            ),
            *(_sqs(action, _SQS_PARAMETERS[action]) for action in self._endpoints[self.nodes[0].name].actions),
            *_OWN_WAYS,
        ]

    async def prepare(self, *, is_sqs: bool) -> None:
        """Makes all that the samples name, or makes it again."""
        await (self._prepare_queues() if is_sqs else self._prepare_topics())

    async def _prepare_topics(self) -> None:
        must, words = self._must, self._words
        await self.send(self.nodes[1], Sample("", "DELETE", ORDERS))
        words["<token>"], words["<new token>"] = f"t{next(self._numbers)}", f"t{next(self._numbers)}"
        await must("POST", "/v1/tokens", {"name": words["<token>"], "roles": ["metrics"]})
        await must("PUT", ORDERS, {"levels": ["low", "normal", "high"]})
        await must("PUT", f"{ORDERS}/schedules/nightly", {"cron": "@yearly", "message": 1})
        delayed = {"message": 1, "delayMs": 3_600_000, "keepOutcomeMs": 60_000}
        words["<delayed>"] = (await must("POST", f"{ORDERS}/messages", delayed))["id"]
        await must("POST", f"{ORDERS}/messages:batch", [{"message": 1}] * 3)
        await must("POST", f"{ORDERS}/messages", delayed | {"uniqueKey": "doc-7"})
        dead, running = (await must("POST", f"{BILLING}/pull", {"max": 2, "leaseMs": 3_600_000}))["deliveries"]
        await must("POST", f"{BILLING}/ack", {"reject": [{"id": dead["lease"]["id"]}]})
        words["<dead>"] = (await must("GET", f"{ORDERS}/dead-letters"))["deadLetters"][-1]["id"]
        words["<running>"], words["<lease>"] = running["id"], running["lease"]["id"]
        await self._prepare_question()

    async def _prepare_question(self) -> None:
        """Leases the step of a question that has its answer. Its priority takes it past the waiting job."""
        must, urgent = self._must, {"message": 1, "priority": "high"}
        first = (await must("POST", f"{ORDERS}/messages", urgent | {"keepOutcomeMs": 60_000}))["id"]
        await must("POST", f"{ORDERS}/messages/{first}/steps/answer", {"topic": "orders", "answer": 1})
        [job] = (await must("POST", f"{BILLING}/pull", {"max": 1, "leaseMs": 3_600_000}))["deliveries"]
        asking = {"topic": "orders", "messages": [urgent | {"delayMs": 3_600_000}], "questions": [""]}
        await must("POST", f"{BILLING}/forward", asking | {"ack": [job["lease"]["id"]]})
        [step] = (await must("POST", f"{BILLING}/pull", {"max": 1, "leaseMs": 3_600_000}))["deliveries"]
        self._words["<question>"] = step["lease"]["id"]

    async def _prepare_queues(self) -> None:
        policy = json.dumps({"deadLetterTargetArn": _DEAD_ARN, "maxReceiveCount": 1000})
        await self.send(self.nodes[1], _sqs("DeleteQueue", _QUEUE))
        for action, parameters in (
            ("CreateQueue", {"QueueName": "orders_dead"}),
            ("CreateQueue", {"QueueName": "orders_jobs", "Attributes": {"RedrivePolicy": policy}}),
            ("AddPermission", _SQS_PARAMETERS["AddPermission"] | {"Label": "old"}),
            ("SendMessageBatch", _QUEUE | {"Entries": [{"Id": name, "MessageBody": "m"} for name in "ab"]}),
            ("ReceiveMessage", _QUEUE | {"VisibilityTimeout": 600}),
        ):
            status, body = await self.send(self.nodes[1], _sqs(action, parameters))
            assert status == 200, body
        self._words["<receipt>"] = json.loads(body)["Messages"][0]["ReceiptHandle"]

    async def _must(self, method: str, path: str, body: object = None) -> Any:
        status, data = await self.send(self.nodes[1], Sample("", method, path, body))
        assert 200 <= status < 300, (method, path, data)
        return json.loads(data)

    async def send(self, node: Serving, sample: Sample) -> tuple[int, bytes]:
        """Returns the status and body of the response, or NO_RESPONSE."""
        reader, socket = await self.groups.connect(self._port(node, is_sqs=sample.is_sqs))
        try:
            socket.write(self._encoded(sample))
            head = await reader.readuntil(b"\r\n\r\n")
            status, length = int(head[9:12]), re.search(rb"Content-Length: (\d+)", head)
            assert status != 500, sample
            if length is None and status == 200:
                with suppress(TimeoutError):
                    async with asyncio.timeout(STREAM_S):
                        await reader.read()
            return status, await reader.readexactly(int(length[1]) if length else 0)
        except asyncio.IncompleteReadError:
            return NO_RESPONSE, b""
        finally:
            socket.close()

    def _encoded(self, sample: Sample) -> bytes:
        target, body = sample.target, "" if sample.body is None else json.dumps(sample.body)
        for word, value in self._words.items():
            target, body = target.replace(word, value), body.replace(word, value)
        headers = {"Host": "localhost", "Content-Type": "application/json"} | sample.headers
        if sample.is_sqs:
            headers |= {"X-Amz-Target": f"AmazonSQS.{target}", "Content-Type": "application/x-amz-json-1.0"}
            request = AWSRequest("POST", "http://localhost/", headers, body.encode())
            keys = self._keys if sample.is_authorized else Credentials(self._keys.access_key, "wrong")
            SigV4Auth(keys, "sqs", "us-east-1").add_auth(request)
            target, headers = "/", dict(request.headers)
        else:
            headers["Authorization"] = f"Bearer {self._token if sample.is_authorized else 'wrong'}"
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        length = len(body) + sample.withholds_body
        return f"{sample.method} {target} HTTP/1.1\r\n{lines}Content-Length: {length}\r\n\r\n{body}".encode()


def _of_examples(method: str, pattern: str, operation: dict[str, Any], scope: Scope) -> Sample:
    name, parameters = operation["operationId"], [each for each in operation["parameters"] if "example" in each]
    path, query = (
        {each["name"]: each["example"] for each in parameters if each["in"] == at} for at in ("path", "query")
    )
    if scope is Scope.SHARD:
        query["shard"] = HOME
    if "consumerID" in query:
        query["consumerID"] = "reader"  # A consumer with messages in flight can't consume.
    path["token"] = "<token>"
    if name.endswith("SqsQueue"):
        path["topic"] = "orders_dead"
    contents = operation.get("requestBody", {}).get("content", {}).values()
    body = _BODIES.get(name, next((each["example"] for each in contents if "example" in each), None))
    text = json.dumps([pattern.format(**path) + ("?" + urlencode(query) if query else ""), body])
    text = re.sub(r"0\.\d\.[0-9a-f]{32}", "<lease>", text).replace('Ms": 1000,', 'Ms": 50,')
    return Sample(
        name, method, *json.loads(text.replace("9.0", "<dead>" if name in _DEAD_LETTER_ROUTES else "<delayed>"))
    )
