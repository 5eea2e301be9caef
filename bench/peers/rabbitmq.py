"""RabbitMQ: a quorum queue on three nodes, with publisher confirms."""

import json
import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from bench.load import celery_works
from bench.servers import MEMBERS, MESSAGE_BYTES, TAKEN, Load
from bench.wires import Taker, Wired, dial, received
from tests.cluster.support.processes import free_ports

QUEUE, CONSUMER = b"\x05bench", b"\x03tag"
METHOD, HEADER, BODY = 1, 2, 3
ACK = 60 << 16 | 80
HEAD = struct.Struct(">BHI")
PROPERTIES = struct.pack(">HHQHB", 60, 0, MESSAGE_BYTES, 1 << 12, 2)
"""Of a message: its class, weight and size, and that it is durable."""
PREFETCH = 3 * TAKEN


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return HEAD.pack(kind, channel, len(payload)) + payload + b"\xce"


def method(channel: int, group: int, number: int, arguments: bytes = b"") -> bytes:
    return frame(METHOD, channel, struct.pack(">HH", group, number) + arguments)


def frame_bytes(data: bytes) -> int | None:
    """Size of the first frame, as soon as it is known."""
    return HEAD.size + HEAD.unpack_from(data)[2] + 1 if len(data) >= HEAD.size else None


class RabbitWire(Taker):
    """AMQP 0-9-1 with one channel."""

    acknowledgement = (struct.pack(">HH", 60, 60) + CONSUMER,)
    """Deliveries are counted by this method frame. Confirms are parsed instead, because one may cover many messages.
    Its header would not do, because it grows when a message that the last turn has left is redelivered."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        self._confirmed = self._taken = 0
        self._call(b"AMQP\x00\x00\x09\x01")
        login = b"\x00\x00\x00\x00\x05PLAIN" + struct.pack(">I", 12) + b"\0guest\0guest" + b"\x05en_US"
        tune = self._call(method(0, 10, 11, login))
        limits = tune[HEAD.size + 4 : HEAD.size + 10]
        self.socket.sendall(method(0, 10, 31, limits + b"\x00\x00"))
        self._call(method(0, 10, 40, b"\x01/\x00\x00"))
        self._call(method(1, 20, 10, b"\x00"))
        self._call(method(1, 85, 10, b"\x00"))

    def _call(self, data: bytes) -> bytes:
        """The frame that answers."""
        self.socket.sendall(data)
        while (size := frame_bytes(self._tail)) is None or len(self._tail) < size:
            self._tail += received(self)
        answer, self._tail = self._tail[:size], self._tail[size:]
        return answer

    def declare(self) -> None:
        """A durable quorum queue, led by the node of this connection."""
        kind = b"\x0cx-queue-typeS" + struct.pack(">I", 6) + b"quorum"
        self._call(method(1, 50, 10, b"\x00\x00" + QUEUE + b"\x02" + struct.pack(">I", len(kind)) + kind))

    def publishes(self, messages: Sequence[str]) -> bytes:
        head = method(1, 60, 40, b"\x00\x00\x00" + QUEUE + b"\x00") + frame(HEADER, 1, PROPERTIES)
        return b"".join(head + frame(BODY, 1, message.encode()) for message in messages)

    def acknowledgements(self, data: bytes) -> int:
        data, place, before = self._tail + data, 0, self._confirmed
        size = HEAD.size + 14
        while len(data) - place >= size:
            number, tag, is_multiple = struct.unpack_from(">IQB", data, place + HEAD.size)
            if number != ACK:
                raise ConnectionError(f"instead of a confirm came {data[place : place + 100]!r}")
            self._confirmed += tag - self._confirmed if is_multiple else 1
            place += size
        self._tail = data[place:]
        return self._confirmed - before

    def begin(self) -> None:
        self._call(method(1, 60, 10, struct.pack(">IHB", 0, PREFETCH, 0)))
        self.socket.sendall(method(1, 60, 20, b"\x00\x00" + QUEUE + CONSUMER + b"\x00\x00\x00\x00\x00"))

    def take(self, data: bytes) -> int:
        count = self.count(data, self.acknowledgement)
        hundreds = (self._taken + count) // TAKEN
        if hundreds > self._taken // TAKEN:
            self.socket.sendall(method(1, 60, 80, struct.pack(">QB", hundreds * TAKEN, 1)))
        self._taken += count
        return count


class Rabbit(Wired):
    """Three nodes that find each other, with a port mapper of their own."""

    program = "rabbitmq-server"

    @property
    def _scripts(self) -> Path:
        """The folder of the real scripts. Those on the path are wrappers, and Debian's change the user."""
        wrapper = Path(shutil.which(self.program) or "").resolve()
        debian = Path("/usr/lib/rabbitmq/bin")
        return (debian / self.program).resolve().parent if wrapper.is_relative_to("/usr") else wrapper.parent

    def release(self) -> str:
        """Reads the version from a file name, because RabbitMQ's commands would leave a port mapper behind."""
        return next(self._scripts.parent.glob("plugins/rabbit-*")).name.removeprefix("rabbit-").removesuffix(".ez")

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        return {**super().works(), **celery_works(f"amqp://127.0.0.1:{self._ports[self.leader]}//", self.directory)}

    def start(self) -> None:
        mapper, *ports = free_ports(1 + 2 * len(MEMBERS))
        self._ports, between = ports[: len(MEMBERS)], ports[len(MEMBERS) :]
        self._environment = {"HOME": str(self.directory), "ERL_EPMD_PORT": str(mapper), "ERL_EPMD_ADDRESS": "127.0.0.1"}
        cookie = self.directory / ".erlang.cookie"
        cookie.write_text("FORMEASURINGALONE")
        cookie.chmod(0o400)
        self.spawn("mapper", "epmd", "-port", str(mapper), "-address", "127.0.0.1")
        for member in MEMBERS:
            self._start(member, between[member])
        for member in MEMBERS:
            self.until(f"node {member}", lambda member=member: self.connect(member))  # It listens once it has joined.
        self.until("the queue", lambda: self.connect(self.leader).declare() is None)
        self.until("its members", self._is_whole)

    def _start(self, member: int, port: int) -> None:
        home = self.directory / str(member)
        home.mkdir()
        known = (f"cluster_formation.classic_config.nodes.{each + 1} = r{each}@localhost\n" for each in MEMBERS)
        (home / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{self._ports[member]}\n"
            "cluster_formation.peer_discovery_backend = classic_config\n" + "".join(known)
        )
        (home / "plugins").write_text("[].")
        settings = {
            "NODENAME": f"r{member}@localhost",
            "DIST_PORT": str(port),
            "MNESIA_BASE": str(home),
            "LOG_BASE": str(home),
            "CONFIG_FILE": str(home / "rabbitmq.conf"),
            "CONF_ENV_FILE": os.devnull,
            "ENABLED_PLUGINS_FILE": str(home / "plugins"),
            "PID_FILE": str(home / "pid"),
            "SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            # With both, the start script becomes the server instead of waiting for it.
            "ALLOW_INPUT": "1",
            "SERVER_START_ARGS": "-noinput",
        }
        named = {f"RABBITMQ_{name}": value for name, value in settings.items()}
        self.spawn(str(member), str(self._scripts / self.program), **self._environment, **named)

    def connect(self, member: int) -> RabbitWire:
        return RabbitWire(dial(self._ports[member]))

    def _control(self, *words: str) -> str:
        command = [str(self._scripts / "rabbitmqctl"), "--node", "r0@localhost", "--quiet", *words]
        done = subprocess.run(command, env=os.environ | self._environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise OSError(done.stdout + done.stderr)
        return done.stdout.strip()

    def _is_whole(self) -> bool:
        [queue] = json.loads(self._control("list_queues", "leader", "online", "--formatter", "json"))
        return queue["leader"] == f"r{self.leader}@localhost" and len(queue["online"]) == len(MEMBERS)
