"""The doors of the network: requests, tokens, TLS, and what nodes say to each other."""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from falconq_cluster.common.addresses import Address
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.jwt import WebTokens
from falconq_cluster.server.config.jwt import WebTokenSettings, read_rules
from falconq_cluster.server.gateway.http.lane import LaneConnection
from falconq_cluster.server.raft.frames import Forward, Vote, encode_frame
from falconq_cluster.server.raft.transport.connection import TransportLimits
from falconq_cluster.server.tls import Tls
from tests.certificates import Authority
from tests.fuzz.bytes.mutations import Mutator
from tests.fuzz.bytes.opened import Opened
from tests.issuer import ISSUER, Issuer
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.observed_broker import ObservedBroker
from tests.unit.server.gateway.rig import make_gateway
from tests.unit.server.hostile.attacks import ANSWER, PROBE, SECRET, request
from tests.unit.server.hostile.peers import Acceptor, Line, framed, identity
from tests.unit.server.raft.transport_rig import make_hello

PUBLISH, MESSAGES = "/topic/t/publish", "/v1/topics/t/messages"
REQUESTS = (
    request("POST", PUBLISH, body=b'{"message": {"a": [1, 2.5]}, "priority": "high"}') + PROBE,
    request("POST", PUBLISH, body=b'{"message": "a"}') * 2 + PROBE,
    request("POST", MESSAGES, b"Idempotency-Key: k", body=b'{"message": 1, "delayMs": 5, "headers": {"a": "b"}}'),
    request("POST", f"{MESSAGES}:batch", body=b'[{"message": 1}, {"message": "b"}]') + PROBE,
    request("POST", PUBLISH, b"Transfer-Encoding: chunked") + b'd\r\n{"message":1}\r\n0\r\n\r\n' + PROBE,
    request("GET", "/topic/t/consume?consumerID=c&batch=10") + PROBE,
    request("GET", "/topics/t/partitions", b"Origin: http://localhost", b"Sec-Fetch-Site: same-origin") + PROBE,
    request("DELETE", "/v1/topics/orders%2e/consumers/c") + PROBE,
)
BEGINS = re.compile(rb"(?=(?:GET|POST|DELETE) /)")
HTTP_WORDS = (
    *(
        b"\r\n",
        b"\r\n\r\n",
        b"\n",
        b"\r",
        b": ",
        b" ",
        b",",
        b"%00",
        b"%2f",
        b"/../",
        b"?",
        b"#",
        b"[" * 100,
        b"\\u0000",
    ),
    *(b"Content-Length: 13\r\n", b"Transfer-Encoding: chunked\r\n", b"Connection: close\r\n", b"Host: evil\r\n"),
    *(b"Upgrade: h2c\r\n", b"Expect: 100-continue\r\n", b"0\r\n\r\n", b"HTTP/1.0", b"1e999", b"9" * 30, PROBE),
)
TURNS_MAX = 500
"""Of the loop, after which a request should be answered."""


class _Way:
    """A gateway whose connections are in memory."""

    def __init__(self, *, has_lane: bool) -> None:
        self.service = ObservedBroker()
        self.service.add_topic("t")
        self.gateway = make_gateway(self.service, SetStatus(), has_lane=has_lane)

    async def answer(self, data: bytes) -> tuple[list[bytes], bool, list[type]]:
        """The statuses of the answers, whether the connection is closed, and what the broker is asked."""
        assert self.gateway._server is not None
        self.service.requests.clear()
        connection, line = self.gateway._server(), Line()
        connection.connection_made(line)
        for piece in filter(None, BEGINS.split(data)):
            # Of bytes that come at once, aiohttp refuses all if it can't read the last ones.
            connection.data_received(piece)
            await settled()
        if isinstance(connection, LaneConnection):
            connection.let_go()  # Else it waits a second for the rest of a body.
        await settled()
        found = ANSWER.findall(line.written), line.is_closed, [type(each) for each in self.service.requests]
        connection.connection_lost(None)
        await settled()
        return found


async def settled() -> None:
    """Returns when the loop has nothing more to do at once."""
    ready = asyncio.get_running_loop()._ready  # type: ignore[attr-defined]
    for _ in range(TURNS_MAX):
        await asyncio.sleep(0)
        if not ready:
            return


def _has_served_before_refusal(lane, other) -> bool:
    """Whether the lane has only served sound requests that arrived with the bytes for which aiohttp refuses all."""
    (answers, is_closed, served), (other_answers, is_other_closed, other_served) = lane, other
    both_refuse = is_closed and is_other_closed and answers[-1:] == other_answers[-1:] == [b"400"]
    before = other_answers[:-1]
    return both_refuse and answers[: len(before)] == before and served[: len(other_served)] == other_served


@asynccontextmanager
async def requests() -> AsyncIterator[Opened]:
    """Requests to two gateways, one of which has the lane."""
    ways: list[_Way] = []

    async def close() -> None:
        while ways:
            await ways.pop().gateway.drain(0)

    async def start() -> None:
        ways.extend((_Way(has_lane=True), _Way(has_lane=False)))
        for way in ways:
            await way.gateway.start(Address("127.0.0.1", 0))

    async def try_one(mutator: Mutator) -> None:
        data = mutator.made()
        lane, other = [await way.answer(data) for way in ways]
        assert lane == other or _has_served_before_refusal(lane, other), f"the lane: {lane}, aiohttp: {other}"
        assert b"500" not in lane[0], "an internal error"
        if lane[2] != other[2]:  # Only one broker has served a request, so the two would now respond differently.
            await close()
            await start()

    try:
        await start()
        yield Opened(REQUESTS, HTTP_WORDS, try_one)
    finally:
        await close()


@asynccontextmanager
async def tokens() -> AsyncIterator[Opened]:
    """An admin token, and a web token that its issuer signed."""
    with TemporaryDirectory() as directory:
        issuer = Issuer(Path(directory) / "keys.json")
        settings = WebTokenSettings(ISSUER, "falconq", str(issuer.file), read_rules("sub=app -> publish"))
        clock = ManualClock()
        gateway = make_gateway(
            ObservedBroker(), SetStatus(), admin_tokens=[SECRET], web_tokens=WebTokens(settings, clock)
        )
        access = gateway.access
        web = issuer.token(access._now_ms())
        golden = [f"Bearer {SECRET}".encode(), f"Bearer {web}".encode()]

        async def try_one(mutator: Mutator) -> None:
            value = mutator.made().decode(errors="surrogateescape")
            headers = {"Authorization": value}
            try:
                caller = access.caller(headers) or await access._look_further(headers)
            except FalconQError as error:
                if error.code.code == "unauthenticated":
                    return
                raise
            secret = value[7:].strip()
            # Base64 has several ways to write the last bits of a signature; what is signed has one.
            is_own = secret == SECRET or secret.rpartition(".")[0] == web.rpartition(".")[0]
            assert caller is None or is_own, f"accepted as {caller.name}"

        yield Opened(golden, (b".", b"=", b" ", b",", b"Bearer ", b"eyJ", b"\xff", b"\0"), try_one)


SIGNED_EVERY = 100
"""Signing an answer costs fifty times as much as reading a hello. Of this many cases, one hello is answered and one
second message is damaged; the other hellos are refused once they are parsed."""


@asynccontextmanager
async def tls() -> AsyncIterator[Opened]:
    """Handshakes between nodes with certificates, of which the first or the second message of the caller is damaged."""
    with TemporaryDirectory() as directory:
        authority = Authority()
        ours, theirs, reading = (Tls(authority.write(Path(directory) / name, name), lambda: 0) for name in "abc")
        reading.server().sni_callback = lambda *_: ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE
        hello = _Caller(theirs.client()).say()

        async def try_one(mutator: Mutator) -> None:
            heard, written = ssl.MemoryBIO(), ssl.MemoryBIO()
            kind = mutator.below(SIGNED_EVERY)
            node = (reading if kind > 1 else ours).server().wrap_bio(heard, written, server_side=True)
            if kind:
                heard.write(mutator.made())
                assert not _advance(node), "connected by one message"
                return
            caller = _Caller(theirs.client())
            heard.write(caller.say())
            _advance(node)
            sent = caller.say(written.read())
            damaged = mutator.damaged(sent)
            heard.write(damaged)
            assert not _advance(node) or sent in damaged or damaged in sent, "connected"

        yield Opened([hello], (b"\x16\x03\x01", b"\x15\x03\x03\x00\x02", b"\x00\x00", b"\xff\xff"), try_one)


class _Caller:
    """Who connects with a certificate."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._heard, self._said = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._side = context.wrap_bio(self._heard, self._said)

    def say(self, heard: bytes = b"") -> bytes:
        self._heard.write(heard)
        _advance(self._side)
        return self._said.read()


def _advance(side: ssl.SSLObject) -> bool:
    """Whether the handshake is done."""
    try:
        side.do_handshake()
    except ssl.SSLError:  # Also SSLWantReadError.
        return False
    return True


LIMITS = TransportLimits(frame_bytes_max=100_000)
PACK_WORDS = (b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x91" * 2000, b"\xc1", b"\xa2\xff\xfe", bytes(4))


REFUSAL = 6
"""The kind of message with which a node ends a handshake."""


@asynccontextmanager
async def handshakes() -> AsyncIterator[Opened]:
    """The greeting or the proof of a member, damaged."""
    caller = identity("a")

    async def try_one(mutator: Mutator) -> None:
        node = Acceptor(LIMITS)
        step = mutator.below(2)
        said = node.meet(caller, step)[step]
        damaged = mutator.damaged(said)
        node.receive(framed(damaged))
        answer = node.line.take()
        if step == 1 and answer and damaged != said:
            assert msgspec.msgpack.decode(answer)[0] == REFUSAL, "a changed proof was welcomed"
        node.lose()

    yield Opened([b""], PACK_WORDS, try_one)


@asynccontextmanager
async def frames() -> AsyncIterator[Opened]:
    """What a member sends once it has proven itself."""
    some = (make_hello("a"), Vote(4), Forward(1, 2, b"command"))
    golden = [b"".join(framed(encode_frame(frame)) for frame in some), framed(encode_frame(some[0]))]
    node = Acceptor(LIMITS)
    node.meet(identity("a"), 3)
    proven = node.connection.handshake

    async def try_one(mutator: Mutator) -> None:
        nonlocal node
        if node.connection.is_over:
            node.lose()
            node = Acceptor(LIMITS, proven)
        node.receive(mutator.made())
        assert not node.connection.is_over or node.connection.end_reason != "a frame could not be handled"
        node.connection._received.clear()
        node.frames.clear()

    yield Opened(golden, PACK_WORDS, try_one)
    node.lose()
