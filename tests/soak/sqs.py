"""A small asynchronous SQS client, which sends each request to a random node.

botocore only signs the requests. An SDK would hide the retries whose outcomes the checks must know.
"""

import json
from collections.abc import Collection
from dataclasses import replace
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree as ET

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.cluster.support.processes import Node
from tests.soak.world import UNAVAILABLE, Outcome, Token, World, until_answered, was_relayed

REGION = "us-east-1"
RELAYED = "relayed SQS request"
QUERY = "SQS Query protocol"
INVALID = "InvalidParameterValueException"


def arn_of(queue: str) -> str:
    return f"arn:aws:sqs:{REGION}:000000000000:{queue}"


def feature_of(action: str) -> str:
    return f"SQS {action}"


class Sqs:
    """Sends SQS requests with the key pair of one token."""

    def __init__(self, world: World, token: Token) -> None:
        self._world = world
        self._signer = SigV4Auth(Credentials(*token.keys), "sqs", REGION)

    async def request(
        self, action: str, *, allowed: Collection[str] = (), is_query: bool = False, **parameters: Any
    ) -> Outcome:
        """Sends one request. The body of an error has its code in `Code`, and is `ok` if that is in `allowed`.

        With `is_query`, the parameters must be flat, and the body has the text of each XML element by its name.
        """
        world, node = self._world, self._world.rng.choice(self._world.nodes)
        url, headers, data = self.signed(node, action, is_query=is_query, **parameters)
        outcome = await world.send("POST", url, data=data, headers=headers)
        if not outcome.status:
            return outcome
        body = _parse_xml(outcome.body) if is_query else _parse_json(outcome.body)
        if outcome.status < 300:
            kind = "ok"
            world.counts[feature_of(action)] += 1
            world.counts.update([QUERY] * is_query + [RELAYED] * was_relayed(node, outcome))
        elif body["Code"] in allowed:
            kind = "ok"
        elif body["Code"] == "RequestThrottled":
            kind = "refused"
        elif outcome.status == UNAVAILABLE:  # SQS has no separate status for an unknown outcome.
            kind = "unknown"
        else:
            kind = "error"
            world.fail("a valid request is not refused", f"{action} {data[:200]}: {outcome.status} {body}")
        return replace(outcome, kind=kind, body=body)

    def signed(
        self, node: Node, action: str, *, is_query: bool = False, **parameters: Any
    ) -> tuple[str, dict[str, str], str]:
        """Returns the URL, the headers and the body of a request to this node."""
        if is_query:
            data = urlencode({"Action": action, "Version": "2012-11-05", **parameters})
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
        else:
            data = json.dumps(parameters)
            headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"}
        request = AWSRequest("POST", f"http://{node.settings['sqs_address']}/", headers, data)
        self._signer.add_auth(request)
        return request.url, dict(request.headers), data

    async def retry(self, action: str, **arguments: Any) -> Outcome:
        """Retries an idempotent request until it is answered."""
        return await until_answered(lambda: self.request(action, **arguments))

    async def depth(self, queue: str) -> int:
        """Returns the number of visible, hidden and delayed messages."""
        names = [f"ApproximateNumberOfMessages{kind}" for kind in ("", "NotVisible", "Delayed")]
        outcome = await self.retry("GetQueueAttributes", QueueUrl=queue, AttributeNames=names)
        return sum(map(int, outcome.body["Attributes"].values()))


def _parse_json(raw: bytes) -> dict[str, Any]:
    body = json.loads(raw or b"{}")
    return body | {"Code": body["__type"].rpartition("#")[2]} if "__type" in body else body


def _parse_xml(raw: bytes) -> dict[str, Any]:
    return {element.tag.rpartition("}")[2]: element.text for element in ET.fromstring(raw).iter()}
