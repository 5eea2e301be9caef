"""What reads bytes of others, each with valid inputs and a promise that no damage to them may break."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from tests.fuzz.bytes.files import backups, journals, snapshots
from tests.fuzz.bytes.network import frames, handshakes, requests, tls, tokens
from tests.fuzz.bytes.opened import Opened
from tests.fuzz.bytes.sqs import json_requests, query_requests, signatures


class Door(NamedTuple):
    open: Callable[[], AbstractAsyncContextManager[Opened]]
    promise: str


SQS_PROMISE = "the response is well-formed and never 500, and a refused request changes nothing"
DOORS = {
    "HTTP": Door(requests, "both ways that requests take answer the same, the broker is asked the same, and never 500"),
    "SQS in JSON": Door(json_requests, SQS_PROMISE),
    "SQS in Query": Door(query_requests, SQS_PROMISE),
    "AWS signatures": Door(signatures, "only the request that was signed is accepted, and a refusal is Amazon's"),
    "tokens": Door(tokens, "only the very token is accepted, and a refusal is 401"),
    "TLS handshakes": Door(tls, "nobody connects without a certificate of the authority; nothing but a TLS error"),
    "handshakes between nodes": Door(handshakes, "one changed byte, and the peer stays out"),
    "frames between nodes": Door(frames, "another frame, or the connection ends with a reason"),
    "journals": Door(journals, "refused with its place, or a log of entries that were written"),
    "snapshots": Door(snapshots, "given up, or the very store that was sent"),
    "backups": Door(backups, "refused with a sentence, or the very backup; also behind right checksums"),
}
