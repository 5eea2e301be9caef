"""Redis: a stream on a master with two replicas, and sentinels that choose the next master."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence

from bench.peers.servers import MEMBERS, TAKEN
from bench.peers.wires import Taker, Wired, dial
from tests.cluster.processes import free_ports

WAIT_MS = "5000"
DOWN_MS = 1000
"""Sentinels take a master for dead after this time; each installation chooses it."""
ENTRY = re.compile(rb"\r\n(\d{13}-\d+)\r\n\*2\r\n")


def command(*words: str) -> bytes:
    """Words of ASCII."""
    return "\r\n".join([f"*{len(words)}", *(f"${len(word)}\r\n{word}" for word in words), ""]).encode()


class RedisWire(Taker):
    """The protocol of Redis. WAIT, behind the publishes, answers how many replicas have them."""

    acknowledgement = (b"\n:1\r", b"\n:2\r")
    is_answered_once = True

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        self._taken: list[str] = []

    def call(self, *words: str) -> str:
        self.socket.sendall(command(*words))
        return self.socket.recv(1 << 16).decode()

    def publishes(self, messages: Sequence[str]) -> bytes:
        added = (command("XADD", "bench", "*", "m", message) for message in messages)
        return b"".join((*added, command("WAIT", "1", WAIT_MS)))

    def begin(self) -> None:
        self.call("XGROUP", "CREATE", "bench", "takers", "0")
        self.socket.sendall(self._more())

    def _more(self) -> bytes:
        return command("XREADGROUP", "GROUP", "takers", "one", "COUNT", str(TAKEN), "STREAMS", "bench", ">")

    def take(self, data: bytes) -> int:
        data = self._tail + data
        found, end = [], 0
        for entry in ENTRY.finditer(data):
            found.append(entry[1].decode())
            end = entry.end()
        self._tail = data[end:]
        self._taken += found
        if len(self._taken) >= TAKEN:
            self.socket.sendall(command("XACK", "bench", "takers", *self._taken) + self._more())
            self._taken.clear()
        return len(found)


class Redis(Wired):
    """Three servers and three sentinels."""

    title, program = "Redis stream + WAIT", "redis-server"
    acknowledged = "synced on the master, in the memory of a replica; no majority is asked"

    def start(self) -> None:
        ports = free_ports(2 * len(MEMBERS))
        self._ports, self._sentinels = ports[: len(MEMBERS)], ports[len(MEMBERS) :]
        for member in MEMBERS:
            home = self.directory / str(member)
            home.mkdir()
            (home / "redis.conf").write_text(
                f"port {self._ports[member]}\nbind 127.0.0.1\ndir {home}\nappendonly yes\nappendfsync always\n"
                'save ""\nrepl-diskless-sync-delay 0\n' + (f"replicaof 127.0.0.1 {self._ports[0]}\n" if member else "")
            )
            (home / "sentinel.conf").write_text(
                f"port {self._sentinels[member]}\nbind 127.0.0.1\ndir {home}\n"
                f"sentinel monitor bench 127.0.0.1 {self._ports[0]} 2\n"
                f"sentinel down-after-milliseconds bench {DOWN_MS}\n"
            )
            self.spawn(str(member), "redis-server", str(home / "redis.conf"))
        self.until("both replicas", lambda: self.connect(0).call("WAIT", "2", WAIT_MS) == ":2\r\n")
        for member in MEMBERS:
            self.spawn(f"sentinel {member}", "redis-server", f"{member}/sentinel.conf", "--sentinel")

    def connect(self, member: int) -> RedisWire:
        return RedisWire(dial(self._ports[member]))

    def fail_over(self) -> float:
        for port in self._sentinels:
            self.until("what sentinels know", lambda port=port: self._is_informed(port))
        return super().fail_over()

    @staticmethod
    def _is_informed(port: int) -> bool:
        said = RedisWire(dial(port)).call("SENTINEL", "MASTER", "bench")
        return all(re.search(rf"{name}\r\n\$1\r\n2\r\n", said) for name in ("num-slaves", "num-other-sentinels"))
