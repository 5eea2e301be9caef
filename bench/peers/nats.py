"""NATS JetStream: a stream with three replicas, in files."""

import json
import re
import secrets
import socket
from collections.abc import Sequence
from typing import Any

from bench.servers import MEMBERS, TAKEN
from bench.wires import Taker, Wired, dial
from tests.cluster.support.processes import free_ports

REPLY = re.compile(rb" (\$JS\.ACK\.\S+) \d+\r\n")
AHEAD = 2
"""Requests for messages that wait at the server while others are handled."""


class NatsWire(Taker):
    """The text protocol of NATS, with the JSON of JetStream in it."""

    acknowledgement = (b'"seq":',)

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        self._inbox = f"_INBOX.{secrets.token_hex(8)}"
        self._taken = 0
        hello = f'CONNECT {{"verbose":false,"pedantic":false,"headers":true}}\r\nSUB {self._inbox} 1\r\nPING\r\n'
        self.socket.sendall(hello.encode())
        self._until(b"PONG\r\n")

    def _until(self, end: bytes) -> bytes:
        data = b""
        while end not in data:
            data += self.socket.recv(1 << 16)
        return data

    def frame(self, subject: str, text: str) -> bytes:
        return f"PUB {subject} {self._inbox} {len(text)}\r\n{text}\r\n".encode()

    def call(self, subject: str, **arguments: Any) -> dict[str, Any]:
        """The answer of JetStream's own interface. Raises: ValueError if it refuses."""
        self.socket.sendall(self.frame(f"$JS.API.{subject}", json.dumps(arguments)))
        said = self._until(b"}\r\n")
        answer: dict[str, Any] = json.loads(said[said.index(b"{") :])
        if "error" in answer:
            raise ValueError(answer["error"])
        return answer

    def publishes(self, messages: Sequence[str]) -> bytes:
        return b"".join(self.frame("bench", message) for message in messages)

    def begin(self) -> None:
        config = {"durable_name": "taker", "ack_policy": "all", "max_ack_pending": 10 * TAKEN}
        self.call("CONSUMER.DURABLE.CREATE.bench.taker", stream_name="bench", config=config)
        self.socket.sendall(self._more() * AHEAD)

    def _more(self) -> bytes:
        return self.frame("$JS.API.CONSUMER.MSG.NEXT.bench.taker", json.dumps({"batch": TAKEN}))

    def take(self, data: bytes) -> int:
        data = self._tail + data
        replies, end = [], 0
        for found in REPLY.finditer(data):
            replies.append(found[1].decode())
            end = found.end()
        self._tail = data[end:]
        for place, reply in enumerate(replies, self._taken + 1):
            if place % TAKEN == 0:
                self.socket.sendall(self.frame(reply, "+ACK") + self._more())
        self._taken += len(replies)
        return len(replies)


class Nats(Wired):
    """Three servers with JetStream."""

    program, version = "nats-server", ("-v",)
    settings = "max_file: 16G"

    def start(self) -> None:
        ports = free_ports(2 * len(MEMBERS))
        self._ports, cluster = ports[: len(MEMBERS)], ports[len(MEMBERS) :]
        routes = ", ".join(f"nats-route://127.0.0.1:{port}" for port in cluster)
        for member in MEMBERS:
            file = self.directory / f"{member}.conf"
            file.write_text(
                f"server_name: n{member}\nlisten: 127.0.0.1:{self._ports[member]}\n"
                f'jetstream {{ store_dir: "{self.directory / str(member)}", {self.settings} }}\n'
                f"cluster {{ name: bench, listen: 127.0.0.1:{cluster[member]}, routes: [{routes}] }}\n"
            )
            self.spawn(str(member), "nats-server", "-c", str(file))
        self.until("the stream", self._make)
        self.leader = self.until("its leader", self._leader)

    def connect(self, member: int) -> NatsWire:
        return NatsWire(dial(self._ports[member]))

    def _make(self) -> bool:
        wire = self.connect(0)
        wire.socket.settimeout(5)
        wire.call("STREAM.CREATE.bench", name="bench", subjects=["bench"], num_replicas=len(MEMBERS), storage="file")
        return True

    def _leader(self) -> int | None:
        cluster = self.connect(0).call("STREAM.INFO.bench")["cluster"]
        is_whole = all(replica["current"] for replica in cluster["replicas"])
        return int(cluster["leader"][1:]) if is_whole else None


class SyncingNats(Nats):
    """The same servers, which sync before they acknowledge, as ours do."""

    settings = f"{Nats.settings}, sync_interval: always"
