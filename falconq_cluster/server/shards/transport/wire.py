"""The protocol of the shard address, where nodes of other shards connect.

    dialler                                  acceptor
       | <-- nonce ----------------------------- |
       | --- HELLO(nonce, shard, cluster, mac) -> |   the dialler has the secret, and names whom it wants
       | <-- verdict, mac ---------------------- |   the acceptor has the secret, and is that shard
       | --- REQUEST(hop, HTTP) or CALL(call) --> |   one at a time
       | <-- HTTP response --------------------- |

The relay's metadata (`Hop`) is sent separately from the HTTP request. So the home reads the client's own bytes, and no
client can forge the metadata.
"""

import hmac
import re
import struct
from enum import IntEnum

import msgspec

from falconq_cluster.server.broker.api.response import Response

NONCE_BYTES = MAC_BYTES = 32
HELLO_BYTES_MAX = 1024
FRAME_BYTES_MAX = 32 * 1024 * 1024
FRAME = struct.Struct("<BII")
"""A frame begins with its kind and the sizes of its two parts: MessagePack, then plain bytes."""
CALL_TYPE = "application/vnd.msgpack"

RESPONSE_HEAD = re.compile(
    r"HTTP/1\.1 (\d{3})[^\r]*\r\n(?:Content-Type: ([^\r]*)\r\n)?(?:Content-Length: (\d+)\r\n)?"
    r"(Transfer-Encoding: chunked\r\n)?FalconQ-Hop: (\d+) (\d+) ([0-3])\r\n((?:[^\r]+\r\n)*?)"
    r"(X-Accel-Buffering: no\r\n)?(Connection: close\r\n)?Date: [^\r]*\r\n\r\n"
)
"""Every response of `gateway/http/wire.py` has this form. Only a stream has `X-Accel-Buffering`."""


class Kind(IntEnum):
    HELLO = 1
    REQUEST = 2
    CALL = 3
    HURRY = 4
    """Asks the receiver to end the current long poll early, for example because the sender is stopping."""


class Verdict(IntEnum):
    ACCEPTED = 0
    OTHER_SECRET = 1
    OTHER_SHARD = 2


class Hello(msgspec.Struct, frozen=True, array_like=True):
    nonce: bytes
    shard: str
    cluster_id: str
    """The cluster id that the receiver must have. It is empty if any group with the shard's name will do."""


class Relayed(Response, frozen=True, gc=False, kw_only=True):
    """The response of another node."""

    lines: str
    """The header lines that are passed on to the client."""
    position: int
    """The number (position) of the latest directory change that the responding node has."""
    moved_position: int
    """The number of the latest directory change on that node that altered a shard or moved a family."""
    placement: int
    """A value of `Placement`."""


def frame(kind: Kind, described: object = None, data: bytes = b"") -> bytes:
    meta = msgspec.msgpack.encode(described)
    return b"".join((FRAME.pack(kind, len(meta), len(data)), meta, data))


def hop_line(position: int, moved_position: int, placement: int) -> str:
    """Returns the first header line of a response to another node."""
    return f"FalconQ-Hop: {position} {moved_position} {placement:d}\r\n"


def mac(secret: bytes, role: bytes, nonce: bytes, hello: Hello) -> bytes:
    """Returns the proof that one side (`role`) of this connection knows the secret.

    The prefix ensures that a MAC from Raft's handshake is never valid here.
    """
    return hmac.digest(secret, b"falconq-shard 1 " + role + nonce + msgspec.msgpack.encode(hello), "sha256")
