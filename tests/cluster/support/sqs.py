"""SQS clients for tests. Each has an explicit endpoint on loopback and dummy credentials."""

import os
import shutil
import tempfile
from contextlib import contextmanager
from functools import cache
from itertools import count
from pathlib import Path

import boto3
import botocore.session
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from botocore.loaders import create_loader

from tests.cluster.support.processes import free_ports
from tests.deploy.tools import leave_out

DEBIAN_CLI = Path("/usr/bin/aws")
QUERY_MODEL = Path("/usr/lib/python3/dist-packages/awscli/botocore/data/sqs/2012-11-05/service-2.json")
"""Debian's AWS CLI has Amazon's description of the Query protocol."""
ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "NO_PROXY": "127.0.0.1",
    "no_proxy": "127.0.0.1",
}
NO_QUEUE = "AWS.SimpleQueueService.NonExistentQueue"
INVALID = "InvalidParameterValue"

_numbers = count()


def environment():
    """Returns the environment for a program that is an SQS client."""
    return {name: value for name, value in os.environ.items() if not name.startswith("AWS_")} | ENVIRONMENT


def sqs_address():
    return f"127.0.0.1:{free_ports(1)[0]}"


def sqs_url(node):
    return f"http://{node.settings['sqs_address']}"


def open_endpoints(cluster):
    """Gives each node of a cluster that has not started an SQS address."""
    for node in cluster.nodes.values():
        node.settings["sqs_address"] = sqs_address()


@cache
def _loader(protocol):
    """Clients of one protocol share a loader, because reading Amazon's models is most of the cost of a client."""
    return create_loader()


def sqs_client(url, protocol="json", *, keys=("test", "test"), region="us-east-1", tries=1, verify=None):
    """Returns a boto3 client that leaves all validation to the server."""
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as models:
        for name, value in ENVIRONMENT.items():
            patch.setenv(name, value)
        session = botocore.session.Session()
        session.register_component("data_loader", _loader(protocol))
        if protocol == "query":
            if not QUERY_MODEL.exists():
                leave_out("the Query protocol's model is not installed (Debian: awscli)")
            (folder := Path(models, "sqs", "2012-11-05")).mkdir(parents=True)
            shutil.copy(QUERY_MODEL, folder)
            session.get_component("data_loader").search_paths.insert(0, models)
        retries = {"total_max_attempts": tries, "mode": "standard"}
        client = boto3.Session(*keys, region_name=region, botocore_session=session).client(
            "sqs", endpoint_url=url, verify=verify, config=Config(parameter_validation=False, retries=retries)
        )
    assert client.meta.service_model.protocol == protocol
    return client


@contextmanager
def refused(code, status=400):
    with pytest.raises(ClientError) as caught:
        yield caught
    response = caught.value.response
    assert (response["Error"]["Code"], response["ResponseMetadata"]["HTTPStatusCode"]) == (code, status), response


class Queue:
    """A new queue. Any action of the client can be called on it without the URL."""

    def __init__(self, client, name=None, *, fifo=False, **attributes):
        self.client = client
        self.name = name or f"q{next(_numbers)}{'.fifo' if fifo else ''}"
        self.arn = f"arn:aws:sqs:us-east-1:000000000000:{self.name}"
        given = {name: str(value) for name, value in attributes.items()} | ({"FifoQueue": "true"} if fifo else {})
        self.url = client.create_queue(QueueName=self.name, Attributes=given)["QueueUrl"]

    def __getattr__(self, action):
        return lambda **parameters: getattr(self.client, action)(QueueUrl=self.url, **parameters)

    def send(self, body="m", group=None, **parameters):
        if group is not None:
            parameters["MessageGroupId"] = group
        if self.name.endswith(".fifo"):
            parameters.setdefault("MessageDeduplicationId", body)
        return self.send_message(MessageBody=body, **parameters)

    def receive(self, most=10, **parameters):
        everything = {"AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        return self.receive_message(MaxNumberOfMessages=most, **everything | parameters).get("Messages", [])

    def bodies(self, most=10, **parameters):
        return [message["Body"] for message in self.receive(most, **parameters)]

    def delete(self, message):
        self.delete_message(ReceiptHandle=message["ReceiptHandle"])

    def hide(self, message, seconds):
        self.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=seconds)

    def attributes(self, *names):
        return self.get_queue_attributes(AttributeNames=list(names or ["All"])).get("Attributes", {})

    def set(self, **attributes):
        self.set_queue_attributes(Attributes={name: str(value) for name, value in attributes.items()})

    def counts(self):
        """Returns the numbers of visible, hidden and delayed messages."""
        shown = self.attributes()
        return tuple(int(shown[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed"))

    def as_target(self, receives=1):
        """Returns a redrive policy that names this queue."""
        return f'{{"deadLetterTargetArn": "{self.arn}", "maxReceiveCount": {receives}}}'
