"""The loads for an SQS endpoint. Their requests have the headers that boto3 sends."""

import json
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from urllib.request import Request, urlopen

from bench.load import REQUEST_S, post, wrk
from bench.servers import CONNECTIONS, WORKERS, Load, texts

SQS_SEND, SQS_RECEIVE = "SQS SendMessage, 64 connections", "SQS ReceiveMessage, then DeleteMessage, 32 workers"
HEADERS = {
    "Accept-Encoding": "identity",
    "Content-Type": "application/x-amz-json-1.0",
    "x-amzn-query-mode": "true",
    "User-Agent": "Boto3/1.40.0 md/Botocore#1.40.0 ua/2.1 os/linux lang/python#3.12 cfg/retry-mode#legacy",
    "X-Amz-Date": "20300101T000000Z",
    "Authorization": "AWS4-HMAC-SHA256 Credential=any/20300101/us-east-1/sqs/aws4_request, "
    f"SignedHeaders=content-type;host;x-amz-date;x-amz-target;x-amzn-query-mode, Signature={'0' * 64}",
    "amz-sdk-invocation-id": "00000000-0000-4000-8000-@@@@@@@@@@@@",
    "amz-sdk-request": "attempt=1",
}


class SqsLoads:
    """Sends to a new queue, and receives what was sent."""

    def __init__(self, url: str, directory: Path) -> None:
        """Raises: OSError if the endpoint is not ready."""
        self._url, self._directory = f"{url}/", directory
        self._waiting_count = 0
        headers = HEADERS | {"X-Amz-Target": "AmazonSQS.CreateQueue"}
        with urlopen(Request(self._url, b'{"QueueName": "sqs-bench"}', headers), timeout=REQUEST_S) as response:
            self._queue = {"QueueUrl": json.load(response)["QueueUrl"]}

    def works(self) -> dict[str, Callable[[float], Load]]:
        return {SQS_SEND: self.send, SQS_RECEIVE: self.receive}

    def send(self, seconds: float) -> Load:
        bodies = [json.dumps(self._queue | {"MessageBody": text}) for text in texts(CONNECTIONS)]
        headers = HEADERS | {"X-Amz-Target": "AmazonSQS.SendMessage"}
        done = post(self._url, bodies, headers, self._directory, seconds, connections=CONNECTIONS)
        self._waiting_count += done.count
        return done

    def fill(self, count: float) -> None:
        while self._waiting_count < count:
            self.send(1)

    def receive(self, seconds: float) -> Load:
        """Takes two requests for each message."""
        take = ("/", "AmazonSQS.ReceiveMessage", json.dumps(self._queue))
        settle = ("/", "AmazonSQS.DeleteMessage", json.dumps(self._queue | {"ReceiptHandle": "%s"}))
        arguments = ('"ReceiptHandle": ?"([^"]+)"', *take, *settle, *chain(*HEADERS.items()))
        done = wrk(self._url, seconds, "settle.lua", *arguments, connections=WORKERS)
        self._waiting_count -= done.count
        return done
