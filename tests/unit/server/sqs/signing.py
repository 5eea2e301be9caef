"""Signs requests as AWS clients do, and reads their signatures."""

from datetime import datetime
from hashlib import sha256
from urllib.parse import urlsplit

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from multidict import CIMultiDict

from falconq_cluster.server.sqs.protocol.signatures import read_claim

KEYS = Credentials("name", "secret")
TARGET = {"X-Amz-Target": "AmazonSQS.SendMessage", "X-Spaces": "  a   b "}


def read_signature(path, body, **head):
    return read_claim(**head).signature(path, sha256(body).hexdigest())


def signed(target="/", signer=None, headers=TARGET, body=b"{}"):
    """Returns the arguments of `read_signature` for a request that has just been signed."""
    request = AWSRequest("POST", f"http://127.0.0.1:9324{target}", dict(headers), body)
    (signer or SigV4Auth(KEYS, "sqs", "eu-west-1")).add_auth(request)
    url = urlsplit(request.url)
    return {
        "method": "POST",
        "path": url.path,
        "query": url.query,
        "headers": CIMultiDict([*request.headers.items(), ("Host", url.netloc)]),
        "body": body,
        "service": "sqs",
        "now_ms": int(datetime.fromisoformat(request.context["timestamp"]).timestamp()) * 1000,
    }
