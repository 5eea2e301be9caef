"""Who connects as a member and is none, or was one and sends what no member sends: no frame of it is delivered."""

from collections.abc import AsyncIterator, Callable

import msgspec
import pytest

from falconq_cluster.server.raft.frames import PROTOCOL_VERSION, Vote, encode_frame
from falconq_cluster.server.raft.transport.connection import TransportLimits
from falconq_cluster.server.raft.transport.handshake import SECRET_DIFFERS, PeerIdentity
from tests.unit.server.hostile.peers import Acceptor, framed, hello_bytes, identity
from tests.unit.server.raft.transport_rig import make_hello

LIMITS = TransportLimits(frame_bytes_max=100_000)
NO_HANDSHAKE, NO_FRAME, ANNOUNCED = "no handshake of a FalconQ member", "not a frame", "is announced, the limit is"
DEEP = b"\x91" * 50_000


def packed(*parts: object) -> bytes:
    return framed(msgspec.msgpack.encode(parts))


def greeting(**changes: object) -> bytes:
    parts = {"magic": "falconq-peer", "version": PROTOCOL_VERSION, "channel": "main", "dialler": "a", "target": "b"}
    return packed(1, *(parts | {"nonce": bytes(32)} | changes).values())


@pytest.fixture
async def node() -> AsyncIterator[Acceptor]:
    acceptor = Acceptor(LIMITS)
    yield acceptor
    acceptor.lose()


STRANGERS = {
    "HTTP": (b"GET / HTTP/1.1\r\nHost: b\r\n\r\n", ANNOUNCED),
    "TLS": (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", ANNOUNCED),
    "4 GB": (b"\xff\xff\xff\xff", ANNOUNCED),
    "one byte more than a handshake has": ((65_537).to_bytes(4, "big"), ANNOUNCED),
    "arrays in each other": (framed(DEEP), NO_HANDSHAKE),
    "an array of 4 billion": (framed(b"\xdd\xff\xff\xff\xff\x01"), NO_HANDSHAKE),
    "text that is no UTF-8": (framed(b"\x97\x01\xa2\xff\xfe"), NO_HANDSHAKE),
    "a proof without a greeting": (packed(3, hello_bytes("a"), bytes(32)), "out of turn"),
    "the last message first": (packed(5), "out of turn"),
    "a frame before the handshake": (framed(encode_frame(Vote(4))), "out of turn"),
    "another protocol": (greeting(magic="other-peer"), "not one of a FalconQ member"),
    "another version": (greeting(version=99), "protocol version 99"),
    "a short nonce": (greeting(nonce=b"0"), "not one of a FalconQ member"),
    "the node's own name": (greeting(dialler="b"), "this node's own name"),
    "a name that no node can have": (greeting(dialler="mallory\n"), "is not a member"),
    "a name of 60 KB": (greeting(dialler="m" * 60_000), "is not a member"),
    "a greeting for another node": (greeting(target="c"), "was dialled"),
    "an unknown channel": (greeting(channel="admin"), "there is no channel"),
}


@pytest.mark.parametrize("what", STRANGERS)
def test_who_does_not_greet_as_a_member_is_refused(node: Acceptor, what: str) -> None:
    sent, stopped_by = STRANGERS[what]
    node.receive(sent)
    assert stopped_by in node.connection.end_reason
    assert node.line.is_closed
    assert (node.is_authenticated, node.frames) == (False, [])


def replayed(caller: PeerIdentity) -> bytes:
    """The proof that a member gave on another connection."""
    other = Acceptor(LIMITS)
    proof = other.meet(caller, 1)[1]
    other.lose()
    return framed(proof)


IMPOSTORS: dict[str, tuple[Callable[[], bytes], str]] = {
    "a proof of another connection": (lambda: replayed(identity("a")), SECRET_DIFFERS),
    "a proof by another secret": (lambda: replayed(identity("a", secret=b"guess")), SECRET_DIFFERS),
    "an empty proof": (lambda: packed(3, hello_bytes("a"), b""), SECRET_DIFFERS),
    "a proof of zeros": (lambda: packed(3, hello_bytes("a"), bytes(32)), SECRET_DIFFERS),
    "no proof": (lambda: packed(5), "out of turn"),
    "a second greeting": (greeting, "out of turn"),
    "a frame": (lambda: framed(encode_frame(Vote(4))), "out of turn"),
}


@pytest.mark.parametrize("what", IMPOSTORS)
async def test_who_greets_and_does_not_know_the_secret_is_refused(node: Acceptor, what: str) -> None:
    sent, stopped_by = IMPOSTORS[what]
    node.receive(greeting())
    node.receive(sent())
    assert stopped_by in node.connection.end_reason
    assert node.line.is_closed
    assert (node.is_authenticated, node.frames) == (False, [])


OUTSIDERS = {
    "a member of another cluster": (
        identity("a", hello=make_hello("a", cluster_id="c2")),
        "cluster c2 is not ours",
    ),
    "a member under another's name": (identity("a", hello=make_hello("c")), "the hello of 'a' says 'c'"),
    "a stranger who knows the secret": (identity("mallory"), "'mallory' is not a member"),
    "a stranger who guesses it": (identity("mallory", secret=b"guess"), SECRET_DIFFERS),
    "a member with another secret": (identity("a", secret=b"other"), SECRET_DIFFERS),
}


@pytest.mark.parametrize("what", OUTSIDERS)
def test_a_member_that_does_not_belong_here_is_refused(node: Acceptor, what: str) -> None:
    caller, stopped_by = OUTSIDERS[what]
    node.meet(caller, 3)
    assert stopped_by in node.connection.end_reason
    assert (node.is_authenticated, node.frames) == (False, [])


TRAITORS = {
    "a frame above the limit": ((100_001).to_bytes(4, "big"), ANNOUNCED),
    "a frame that is none": (framed(b"\xc1"), NO_FRAME),
    "a frame cut short": (framed(encode_frame(make_hello("a"))[:-3]), NO_FRAME),
    "a frame with bytes behind it": (framed(encode_frame(Vote(4)) + b"\0"), NO_FRAME),
    "a frame of an unknown kind": (packed(99), NO_FRAME),
    "arrays in each other": (framed(DEEP), NO_FRAME),
    "a handshake once more": (greeting(), NO_FRAME),
}


@pytest.mark.parametrize("what", TRAITORS)
def test_a_member_that_sends_no_frame_is_cut_off(node: Acceptor, what: str) -> None:
    sent, stopped_by = TRAITORS[what]
    node.meet(identity("a"), 3)
    node.receive(framed(encode_frame(Vote(4))))
    node.receive(sent + framed(encode_frame(Vote(5))))
    assert stopped_by in node.connection.end_reason
    assert node.line.is_closed
    assert node.frames == [Vote(4)]
