"""The handshake: two members prove that they share the secret before they exchange frames.

Rules:
- Each MAC is HMAC-SHA256 over the role and every message so far, so it cannot be replayed, reflected or used for
  another connection.
- The acceptor proves nothing before the dialler has proven itself.
- During a change of the secret the acceptor accepts two, and answers with the dialler's.
- Only TLS protects the frames after `Ready`; without it, the network between members is trusted.

    dialler                                   acceptor
       | -- Greeting(names, nonce) ---------->   |  checks the version, the members and its own name
       | <-- Challenge(nonce) ----------------   |
       | -- Proof(hello, mac) --------------->   |  the dialler has the secret; the acceptor checks its hello
       | <-- Welcome(hello, mac) -------------   |  the acceptor has the secret and accepts the connection
       | -- Ready() ------------------------->   |  the dialler still wants it: from now on both use it
"""

import hashlib
import hmac
import secrets
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

import msgspec

from falconq_cluster.common.addresses import NAME_PATTERN
from falconq_cluster.server.raft.frames import PROTOCOL_VERSION, FrameError, Hello, decode_frame, encode_frame

Channel = Literal["main", "bulk"]

HANDSHAKE_BYTES_MAX = 64 * 1024
"""Limit for the bytes buffered for an unproven peer; a hello with a hundred members is below 10 KiB."""

SECRET_DIFFERS = "the shared secret differs: give all nodes the same (FALCONQ_CLUSTER_SECRET, or its file)"  # noqa: S105 (a message)  # nosec B105

_MAGIC = "falconq-peer"
_NONCE_BYTES = 32
_REASON_CHARS_MAX = 300


class HandshakeError(Exception):
    """The connection must not be used; `reason` says why."""

    def __init__(self, reason: str, *, is_from_peer: bool = False, reply: bytes = b"") -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_from_peer = is_from_peer
        """Whether the peer refused; then it needs no refusal in return."""
        self.reply = reply or encode_refusal(reason)
        """The message for the peer, unless the peer refused."""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="kind"):
    pass


class _Greeting(_Message, frozen=True, tag=1):
    magic: str
    version: int
    channel: str
    dialler: str
    target: str
    nonce: bytes


class _Challenge(_Message, frozen=True, tag=2):
    nonce: bytes


class _Proof(_Message, frozen=True, tag=3):
    hello: bytes
    mac: bytes


class _Welcome(_Message, frozen=True, tag=4):
    hello: bytes
    mac: bytes


class _Ready(_Message, frozen=True, tag=5):
    pass


class _Refusal(_Message, frozen=True, tag=6):
    reason: str
    hello: bytes = b""
    mac: bytes = b""
    """Only from an acceptor to a dialler that has proven itself: the hello may show the dialler that it must stop."""


_AnyMessage = _Greeting | _Challenge | _Proof | _Welcome | _Ready | _Refusal
_decoder: msgspec.msgpack.Decoder[_AnyMessage] = msgspec.msgpack.Decoder(_AnyMessage)


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """This node's part in every handshake."""

    node_id: str
    secrets: Sequence[bytes]
    """The first is this node's proof; the others are also accepted from peers, while the secret is being changed."""
    members: Collection[str]
    """The other members."""
    hello: Callable[[], Hello]
    """Returns this node's current hello."""
    check_hello: Callable[[Hello], str | None]
    """The reason to refuse a member with this hello, or None."""

    def may_be_new(self, name: str) -> bool:
        """Whether an unknown node may continue the handshake, in which it can show that it was added as a member.

        It needs the secret: a certificate alone may be that of a removed node, or of any host of the same authority.
        """
        return all(self.secrets) and NAME_PATTERN.fullmatch(name) is not None


class Referee(Protocol):
    """Decides which of several connections to a peer is kept; each result is a reason to close this one, or None."""

    def may_prove(self) -> str | None:
        """Asked by the dialler after the challenge, before it proves itself."""

    def may_take(self) -> str | None:
        """Asked by the dialler after the welcome, before both sides use the connection."""


class Handshake(Protocol):
    """One side of one handshake."""

    peer: str
    """The peer's name. For an acceptor it is "" until the greeting, and unproven until `hello` is set."""
    channel: Channel
    hello: Hello | None
    """The peer's hello, once it has proven itself."""
    is_done: bool
    """Whether the connection now carries frames."""

    def open(self) -> bytes | None:
        """The first message, if this side sends it."""

    def receive(self, message: bytes) -> bytes | None:
        """The reply to a message, or None. Raises: HandshakeError."""


class DiallerHandshake:
    """The side that opened the connection, to a peer that it knows by name."""

    def __init__(self, identity: PeerIdentity, referee: Referee, *, peer: str, channel: Channel) -> None:
        self.peer = peer
        self.channel: Channel = channel
        self.hello: Hello | None = None
        self.is_done = False
        self._identity = identity
        self._referee = referee
        self._transcript = _Transcript(identity.secrets[:1])
        self._has_proven = False

    def open(self) -> bytes | None:
        nonce = secrets.token_bytes(_NONCE_BYTES)
        greeting = _Greeting(_MAGIC, PROTOCOL_VERSION, self.channel, self._identity.node_id, self.peer, nonce)
        return self._transcript.add(msgspec.msgpack.encode(greeting))

    def receive(self, message: bytes) -> bytes | None:
        """Accepts a Challenge, then a Welcome; a Refusal at any time."""
        match _decode(message):
            case _Challenge(nonce) if not self._has_proven and len(nonce) == _NONCE_BYTES:
                _obey(self._referee.may_prove())
                self._transcript.add(message)
                self._has_proven = True
                hello = self._transcript.add(encode_frame(self._identity.hello()))
                return msgspec.msgpack.encode(_Proof(hello, self._transcript.mac("dialler")))
            case _Welcome(hello, mac) if self._has_proven and not self.is_done:
                self._transcript.add(hello)
                self._transcript.check(mac, "acceptor")
                theirs = _read_hello(hello, self.peer)
                _obey(self._identity.check_hello(theirs))
                self.hello = theirs
                _obey(self._referee.may_take())
                self.is_done = True
                return msgspec.msgpack.encode(_Ready())
            case _Refusal(reason, hello, mac):
                if hello and self._has_proven and not self.is_done:
                    self._transcript.add(hello)
                    self._transcript.check(mac, "refuser")
                    # The connection stays refused, but `check_hello` stops this node if the hello shows that it must.
                    self._identity.check_hello(_read_hello(hello, self.peer))
                raise _refused_by_peer(reason)
            case other:
                raise HandshakeError(f"{type(other).__name__[1:]} came out of turn")


class AcceptorHandshake:
    """The side that accepted the connection, from a dialler that is unknown until its greeting."""

    def __init__(self, identity: PeerIdentity, may_welcome: Callable[[str, Channel], str | None]) -> None:
        """`may_welcome` returns a reason to close the connection of a proven peer, or None."""
        self.peer = ""
        self.channel: Channel = "main"
        self.hello: Hello | None = None
        self.is_done = False
        self._identity = identity
        self._may_welcome = may_welcome
        self._transcript = _Transcript(identity.secrets)

    def open(self) -> bytes | None:
        return None

    def receive(self, message: bytes) -> bytes | None:
        """Accepts a Greeting, a Proof, then Ready. A refusal after the Proof also carries this node's proven hello."""
        match _decode(message):
            case _Greeting() as greeting if not self.peer:
                self._check_greeting(greeting)
                self._transcript.add(message)
                challenge = msgspec.msgpack.encode(_Challenge(secrets.token_bytes(_NONCE_BYTES)))
                return self._transcript.add(challenge)
            case _Proof(hello, mac) if self.peer and self.hello is None:
                self._transcript.add(hello)
                self._transcript.check(mac, "dialler")
                theirs = _read_hello(hello, self.peer)
                # This node may have been down while the dialler was added; `check_hello` knows whose record is newer.
                is_added = theirs.changes is not None and self.peer in theirs.changes.addresses
                if self.peer not in self._identity.members and not is_added:
                    raise _no_member(self.peer)
                refusal = self._identity.check_hello(theirs)
                own_hello = self._transcript.add(encode_frame(self._identity.hello()))
                if refusal is not None:
                    shown = _Refusal(refusal[:_REASON_CHARS_MAX], own_hello, self._transcript.mac("refuser"))
                    raise HandshakeError(refusal, reply=msgspec.msgpack.encode(shown))
                self.hello = theirs
                _obey(self._may_welcome(self.peer, self.channel))
                return msgspec.msgpack.encode(_Welcome(own_hello, self._transcript.mac("acceptor")))
            case _Ready() if self.hello is not None and not self.is_done:
                self.is_done = True
                return None
            case _Refusal(reason):
                raise _refused_by_peer(reason)
            case other:
                raise HandshakeError(f"{type(other).__name__[1:]} came out of turn")

    def _check_greeting(self, greeting: _Greeting) -> None:
        own = self._identity.node_id
        if greeting.magic != _MAGIC or len(greeting.nonce) != _NONCE_BYTES:
            raise HandshakeError("the greeting is not one of a FalconQ member")
        if greeting.version != PROTOCOL_VERSION:
            raise HandshakeError(f"protocol version {greeting.version} is not ours, {PROTOCOL_VERSION}")
        if greeting.dialler == own:
            raise HandshakeError(f"the dialler has this node's own name, {own!r}: check the members' addresses")
        if greeting.dialler not in self._identity.members and not self._identity.may_be_new(greeting.dialler):
            raise _no_member(greeting.dialler)
        if greeting.target != own:
            raise HandshakeError(f"{greeting.target[:64]!r} was dialled, this is {own!r}: check the members' addresses")
        match greeting.channel:
            case "main" | "bulk" as channel:
                self.channel = channel
            case other:
                raise HandshakeError(f"there is no channel {other[:16]!r}")
        self.peer = greeting.dialler


def encode_refusal(reason: str) -> bytes:
    """The message that ends a handshake, with its reason."""
    return msgspec.msgpack.encode(_Refusal(reason[:_REASON_CHARS_MAX]))


class _Transcript:
    """A running MAC of all messages, one for each secret that the peer may have."""

    def __init__(self, secrets: Sequence[bytes]) -> None:
        start = f"{_MAGIC} {PROTOCOL_VERSION}".encode()
        self._macs = [hmac.new(secret, start, hashlib.sha256) for secret in secrets]

    def add(self, part: bytes) -> bytes:
        """Add and return the part; its length goes first, so that different transcripts never have the same bytes."""
        for mac in self._macs:
            mac.update(len(part).to_bytes(4, "big"))
            mac.update(part)
        return part

    def mac(self, role: str) -> bytes:
        """Proof that `role` has the secret and saw the same messages."""
        return _branch(self._macs[0], role)

    def check(self, mac: bytes, role: str) -> None:
        """Check the peer's MAC, in constant time, and keep only the secret that it used. Raises: HandshakeError."""
        self._macs = [known for known in self._macs if hmac.compare_digest(mac, _branch(known, role))]
        if not self._macs:
            raise HandshakeError(SECRET_DIFFERS)


def _branch(mac: hmac.HMAC, role: str) -> bytes:
    branch = mac.copy()
    branch.update(role.encode())
    return branch.digest()


def _decode(message: bytes) -> _AnyMessage:
    try:
        return _decoder.decode(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise HandshakeError("the bytes are no handshake of a FalconQ member") from error


def _no_member(name: str) -> HandshakeError:
    return HandshakeError(f"{name[:64]!r} is not a member")


def _refused_by_peer(reason: str) -> HandshakeError:
    return HandshakeError(reason[:_REASON_CHARS_MAX], is_from_peer=True)


def _read_hello(data: bytes, peer: str) -> Hello:
    try:
        hello = decode_frame(data)
    except FrameError as error:
        raise HandshakeError(f"the hello is invalid: {error}") from error
    if not isinstance(hello, Hello):
        raise HandshakeError(f"the hello is a {type(hello).__name__}")
    if hello.node != peer:
        raise HandshakeError(f"the hello of {peer!r} says {hello.node[:64]!r}")
    return hello


def _obey(refusal: str | None) -> None:
    if refusal is not None:
        raise HandshakeError(refusal)
