"""A node's end of a connection between members, without a socket: bytes in, bytes and an end out."""

import asyncio
from typing import Any

from falconq_cluster.server.raft.frames import Frame, Hello, encode_frame
from falconq_cluster.server.raft.transport.connection import PeerConnection, TransportLimits
from falconq_cluster.server.raft.transport.handshake import AcceptorHandshake, DiallerHandshake, Handshake, PeerIdentity
from tests.unit.server.raft.transport_rig import Willing, make_hello

OWN_SECRET = b"secret"


def identity(name: str, *, secret: bytes = OWN_SECRET, hello: Hello | None = None) -> PeerIdentity:
    """A member of the cluster c1, which has the members a, b and c."""

    def check_hello(theirs: Hello) -> str | None:
        return None if theirs.cluster_id == "c1" else f"cluster {theirs.cluster_id} is not ours"

    return PeerIdentity(name, [secret], {"a", "b", "c"} - {name}, lambda: hello or make_hello(name), check_hello)


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(4, "big") + message


class Line(asyncio.Transport):
    """What the node writes, and whether it has closed."""

    def __init__(self) -> None:
        super().__init__()
        self.written = b""
        self.is_closed = False

    def write(self, data: Any) -> None:
        self.written += data

    def take(self) -> bytes:
        """The last message that was written, without its length."""
        written, self.written = self.written, b""
        return written[4:]

    def close(self) -> None:
        self.is_closed = True

    abort = close

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        del name
        return default

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.is_closed

    def pause_reading(self) -> None:
        """All has arrived already."""

    resume_reading = pause_reading


class Acceptor:
    """The node `b`, which somebody has connected to. To be made in a loop."""

    def __init__(self, limits: TransportLimits, proven: Handshake | None = None) -> None:
        """With the handshake of a member that has proven itself already, there is no other one."""
        self.frames: list[Frame] = []
        self.is_authenticated = False
        self.line = Line()
        handshake = proven or AcceptorHandshake(identity("b"), lambda _peer, _channel: None)
        self.connection = PeerConnection(handshake, self, limits, asyncio.get_running_loop())
        self.connection.connection_made(self.line)

    def authenticated(self, connection: PeerConnection) -> None:
        del connection
        self.is_authenticated = True

    def frame_arriving(self, connection: PeerConnection) -> None:
        """Only whole frames matter here."""

    def frame_received(self, connection: PeerConnection, frame: Frame) -> None:
        del connection
        self.frames.append(frame)

    def ended(self, connection: PeerConnection, reason: str) -> None:
        """Nobody waits for it."""

    def receive(self, data: bytes) -> None:
        self.connection.data_received(data)

    def lose(self) -> None:
        self.connection.connection_lost(None)

    def meet(self, caller: PeerIdentity, steps: int) -> list[bytes]:
        """Takes so many of the three messages with which this caller dials; returns all that it has to say by then."""
        dialler = DiallerHandshake(caller, Willing(), peer="b", channel="main")
        said = [dialler.open() or b""]
        for _ in range(steps):
            self.receive(framed(said[-1]))
            if self.connection.is_over or len(said) == 3:
                break
            said.append(dialler.receive(self.line.take()) or b"")
        return said


def hello_bytes(name: str, cluster_id: str = "c1") -> bytes:
    return encode_frame(make_hello(name, cluster_id=cluster_id))
