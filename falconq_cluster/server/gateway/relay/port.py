"""The accepting side of the shard address. After the handshake, relayed requests are served like those of clients."""

import asyncio
import hmac
import secrets
from typing import Any

import msgspec
import structlog

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.gateway.http.connections import BoundedServer, Source
from falconq_cluster.server.gateway.http.heads import HEAD_BYTES_MAX
from falconq_cluster.server.gateway.http.lane import Lane, LaneConnection
from falconq_cluster.server.gateway.http.request_budget import UNCOUNTED_BYTES
from falconq_cluster.server.gateway.http.wire import encode_response
from falconq_cluster.server.machine.operations.homes import FAMILY_MOVING, WRONG_SHARD
from falconq_cluster.server.shards.service import Shards
from falconq_cluster.server.shards.transport.calls import Call, Failure
from falconq_cluster.server.shards.transport.hop import Hop, Placement
from falconq_cluster.server.shards.transport.wire import (
    CALL_TYPE,
    FRAME,
    FRAME_BYTES_MAX,
    HELLO_BYTES_MAX,
    MAC_BYTES,
    NONCE_BYTES,
    Hello,
    Kind,
    Verdict,
    mac,
)

log = structlog.get_logger(__name__)

_PLACEMENTS = {WRONG_SHARD: Placement.ELSEWHERE, FAMILY_MOVING: Placement.FENCED}
_hops = msgspec.msgpack.Decoder(Hop)
_calls: msgspec.msgpack.Decoder[Call] = msgspec.msgpack.Decoder(Call)


class ShardConnection(LaneConnection):
    """A connection from a node of any shard."""

    __slots__ = ("_buffer", "_call", "_counted_bytes", "_handshake", "_lanes", "_nonce", "_shards")

    def __init__(self, server: BoundedServer, lanes: tuple[Lane, Lane], shards: Shards, **kwargs: Any) -> None:
        """`lanes` has the lane for the native API, and then the one for SQS."""
        super().__init__(server, lanes[0], **kwargs)
        self._lanes = lanes
        self.source, self.hop = Source.SHARD, Hop()
        self._shards = shards
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._buffer = bytearray()
        self._counted_bytes = 0
        """The bytes of the incomplete frame that count toward the request budget."""
        self._handshake: asyncio.TimerHandle | None = None
        """The handshake's timeout. It is None once the connecting node has authenticated."""
        self._call: asyncio.Task[None] | None = None

    @property
    def address(self) -> str:
        """The IP address of the client whose request was relayed."""
        return "" if self.hop is None else self.hop.client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._handshake = self._loop.call_later(self._shards.settings.handshake_timeout_ms / 1000, self.force_close)
        self._write(self._nonce)

    def data_received(self, data: bytes) -> None:
        if not data:
            super().data_received(data)  # aiohttp passes empty data to resume its parser.
            return
        if self._handshake is None and (self.is_refused or len(self._buffer) + len(data) > UNCOUNTED_BYTES):
            self._request_bytes += len(data)
            self._counted_bytes += len(data)
            if not self._admits(data):
                return
        buffer = self._buffer
        buffer += data
        while len(buffer) >= FRAME.size and self.transport is not None:
            kind, meta_size, data_size = FRAME.unpack_from(buffer)
            middle = FRAME.size + meta_size
            end = middle + data_size
            if end > (FRAME_BYTES_MAX if self._handshake is None else HELLO_BYTES_MAX):
                self.force_close()
                return
            if len(buffer) < end:
                return
            with memoryview(buffer) as view:
                meta, data = buffer[FRAME.size : middle], bytes(view[middle:end])
            del buffer[:end]
            self._uncount_frame()
            try:
                self._frame_received(kind, meta, data)
            except msgspec.DecodeError:
                self.force_close()

    def _uncount_frame(self) -> None:
        if self._counted_bytes:
            self._request_bytes -= self._counted_bytes
            self._counted_bytes = 0
            self._end_request()

    def refuse(self, data: bytes = b"") -> None:
        """Drops the frame that is arriving.

        A relayed request is refused with a response, like a client's. For a call between shards, which is safe to
        retry, the connection is closed instead.
        """
        if self._counted_bytes:
            begun, self._buffer, self._counted_bytes = self._buffer + data, bytearray(), 0
            kind, meta_size, _ = FRAME.unpack_from(begun)
            middle = FRAME.size + meta_size
            data = bytes(begun[middle : middle + HEAD_BYTES_MAX]) if kind == Kind.REQUEST else b""
            if data:
                self._begin_request(begun[FRAME.size : middle])
        super().refuse(data)

    def _begin_request(self, meta: bytearray) -> None:
        self.hop = hop = _hops.decode(meta)
        self.wait = Wait(hop.waited_ms, is_cut_short=hop.is_hurried)
        self._lane = self._lanes[hop.signer is not None]

    def _frame_received(self, kind: int, meta: bytearray, data: bytes) -> None:
        if self._handshake is not None:
            self._greet(msgspec.msgpack.decode(meta, type=Hello), data)
        elif kind == Kind.REQUEST:
            self._begin_request(meta)
            super().data_received(data)
        elif kind == Kind.CALL and self._call is None:
            self.wait = Wait()
            self._call = self._loop.create_task(self._serve_call(_calls.decode(meta)))
        elif kind == Kind.HURRY and self.wait is not None:
            self.wait.cut_short()
        else:
            self.force_close()

    def _greet(self, hello: Hello, proof: bytes) -> None:
        own, known = self._shards.local, self._shards.settings.secrets
        proven = (each for each in known if hmac.compare_digest(mac(each, b"dial", self._nonce, hello), proof))
        secret = next(proven, None)
        if secret is None or hello.shard != own.name or hello.cluster_id not in ("", own.state.cluster.cluster_id):
            self._write(bytes([Verdict.OTHER_SECRET if secret is None else Verdict.OTHER_SHARD]) + bytes(MAC_BYTES))
            self.force_close()
            return
        if self._handshake is not None:
            self._handshake.cancel()
        self._handshake = None
        self._write(bytes([Verdict.ACCEPTED]) + mac(secret, b"accept", self._nonce, hello))

    async def _serve_call(self, call: Call) -> None:
        status, placement = 200, Placement.HERE
        try:
            result = await self._shards.serve(call, self.wait)
        except FalconQError as error:
            result, status = Failure(error.code.code, error.message), error.code.status
            placement = _PLACEMENTS.get(error.code.code, placement)
            detached(error)
        except Exception as error:  # Any bug becomes a 500.
            log.error("request_failed", method="CALL", route=type(call).__name__, exc_info=error)
            result, status = Failure("internal", "internal error; the log of the other shard has the details"), 500
        response = Response(msgspec.msgpack.encode(result), status, CALL_TYPE)
        self._call = None
        self._write(b"".join(encode_response(response, self._shards.hop_line(placement))))

    def _write(self, data: bytes) -> None:
        if self.transport is not None:
            self.transport.write(data)

    def eof_received(self) -> bool:  # type: ignore[override]  # As in the base class.
        """Closes at once and cancels the work. The other node closes only if its client is gone or has timed out."""
        return False

    def _process_keepalive(self) -> None:
        """Does nothing, because only the node that opened them closes idle connections.

        If this side closed one, a request that was just sent would have an unknown outcome.
        """

    def connection_lost(self, exc: BaseException | None) -> None:
        for pending in (self._handshake, self._call):
            if pending is not None:
                pending.cancel()
        self._call = None  # The task keeps its exception, whose traceback refers to this connection.
        self._buffer = bytearray()
        super().connection_lost(exc)
