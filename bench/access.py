"""What tokens and TLS cost on connections that are kept: python -m bench.access.

What lives here: figures of docs/security.md. First the check of a token alone, within this process; then requests to
four nodes that differ in nothing but tokens and TLS.
Rules: user CPU time, not time on a clock, so that others on the machine count little; the nodes take turns, over
connections that stay open. The requests are publishes that are refused for a field that there is not: what the log and
the disk cost varies more than what is measured. The share is of a publish that is accepted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import socket
import ssl
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.request import urlopen

from multidict import CIMultiDict

from falconq_cluster.auth.jwt import WebTokens
from falconq_cluster.broker.quotas.usage import Usage, Usages
from falconq_cluster.clock import Clock, LoopClock
from falconq_cluster.config.jwt import WebTokenSettings, read_rules
from falconq_cluster.gateway.http.access import Access
from falconq_cluster.gateway.http.heads import Head
from falconq_cluster.gateway.routes.basic import PUBLISH
from falconq_cluster.machine.settings import NO_QUOTAS
from falconq_cluster.raft.log_time import LogTime
from tests.certificates import Authority
from tests.cluster.processes import Node, free_ports
from tests.issuer import ISSUER, Issuer
from tests.unit.gateway.set_tokens import SetTokens

SECRET = "a-token-of-this-measurement"
ROLES = "sub=app -> publish"
CHECKS = 100_000
ACCEPTED = json.dumps({"message": "x" * 256})
REFUSED = json.dumps({"message": "x" * 256, "colour": "red"})
CONNECTIONS = 16
REFUSED_ROUNDS, ACCEPTED_ROUNDS = 300, 60
READY_SECONDS = 60
TICKS = os.sysconf("SC_CLK_TCK")


class Timed(SetTokens):
    """Tokens that expire by a leader's clock, as on a node."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._time = LogTime(clock)
        self._time.heard(self.time_ms, 1, 1)

    def now_ms(self) -> int:
        return self._time.lead_ms()


@dataclass
class Connection:
    """Where the request comes from."""

    address: str = ""
    usage: Usage | None = None
    owner: Usage | None = None

    def dismiss(self) -> None:
        """It has no socket."""


def cpu_us(work: Callable[[], object]) -> float:
    """CPU time of one call, the least of nine runs; there are no system calls in it."""
    runs = []
    for _ in range(9):
        before = time.thread_time()
        for _ in range(CHECKS):
            work()
        runs.append((time.thread_time() - before) / CHECKS * 1e6)
    return min(runs)


async def checks(issuer: Issuer) -> None:
    """Prints what the check of a token takes, without a request around it."""
    clock = LoopClock(asyncio.get_running_loop())
    tokens = Timed(clock)
    web_tokens = WebTokens(WebTokenSettings(ISSUER, "falconq", str(issuer.file), read_rules(ROLES)), clock)
    web_token = issuer.token(tokens.time_ms)

    def head(secret: str) -> Head:
        headers = CIMultiDict({"Host": "h", "Authorization": f"Bearer {secret}"})
        return Head("POST", None, PUBLISH, {"topic": "bench"}, "", headers, 0, is_plain=True)  # type: ignore[arg-type]

    own, other = head(SECRET), head(web_token)
    usages = Usages(NO_QUOTAS, 10_000, clock.monotonic_ms, len)

    def let_through(access: Access, asked: Head) -> bool:
        connection = Connection()
        try:
            return access.let_through(asked, connection) is not None
        finally:
            usages.end(connection)

    off = Access(tokens, (), None, clock.wall_ms, usages)
    assert let_through(off, own)
    none_us = cpu_us(partial(let_through, off, own))
    tokens.give(SECRET, "publish", ttl_ms=10**12)
    on = Access(tokens, (), web_tokens, clock.wall_ms, usages)
    assert on.is_on
    # As after its first request.
    caller = await web_tokens.caller(web_token, tokens.time_ms)
    on._remember(other.headers["Authorization"], caller, "web token 'app'")  # noqa: SLF001
    for name, asked in (("a token", own), ("a web token", other)):
        assert let_through(on, asked)
        print(f"{name}, known: {cpu_us(partial(let_through, on, asked)) - none_us:.2f} us")
    before = time.thread_time()
    for _ in range(1000):
        await web_tokens.caller(web_token, tokens.time_ms)
    print(f"a web token, verified: {(time.thread_time() - before) * 1000:.0f} us")


@dataclass
class Clients:
    """A node, and connections to it that stay open: no handshake is in the figures."""

    node: Node
    scheme: str
    token: str
    sockets: list[socket.socket] = field(default_factory=list)

    def wait_ready(self, trusted: ssl.SSLContext) -> None:
        until = time.monotonic() + READY_SECONDS
        while True:
            try:
                urlopen(f"{self.scheme}://127.0.0.1:{self.node.http_port}/readyz", timeout=5, context=trusted).close()
                break
            except OSError:
                if time.monotonic() > until:
                    raise
                time.sleep(0.2)

    def connect(self, trusted: ssl.SSLContext) -> None:
        self.wait_ready(trusted)
        for _ in range(CONNECTIONS):
            made = socket.create_connection(("127.0.0.1", self.node.http_port), timeout=READY_SECONDS)
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            is_secure = self.scheme == "https"
            self.sockets.append(trusted.wrap_socket(made, server_hostname="127.0.0.1") if is_secure else made)

    def publish(self, body: str, status: bytes, rounds: int) -> float:
        """Microseconds of the node's user CPU time for each request; each connection has one at a time."""
        head = "POST /topic/bench/publish HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        head += f"Authorization: Bearer {self.token}\r\n" if self.token else ""
        request = f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()
        before = node_user_s(self.node)
        for _ in range(rounds):
            for each in self.sockets:
                each.sendall(request)
            for each in self.sockets:
                answer = read_answer(each)
                assert answer.startswith(b"HTTP/1.1 " + status), answer
        return (node_user_s(self.node) - before) / rounds / CONNECTIONS * 1e6


def read_answer(connection: socket.socket) -> bytes:
    data = b""
    while True:
        data += connection.recv(65_536)
        head, end, body = data.partition(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        if end and length and len(body) == int(length[1]):
            return data


def nodes_in(directory: Path, issuer: Issuer) -> dict[str, Clients]:
    """Name -> a node and its clients, which are not connected so far."""
    files = Authority().write(directory / "tls", "127.0.0.1")
    web = {"jwt_issuer": ISSUER, "jwt_keys": issuer.file, "jwt_roles": ROLES}
    web_token = issuer.token(time.time_ns() // 1_000_000, seconds=86_400)
    settings: dict[str, tuple[dict[str, object], str, str]] = {
        "neither": ({}, "http", ""),
        "a token": ({"admin_token": SECRET}, "http", SECRET),
        "a web token": (web, "http", web_token),
        "TLS": ({"http_cert_file": files.cert_file, "http_key_file": files.key_file}, "https", ""),
    }
    made = {}
    for name, (own, scheme, token) in settings.items():
        port, raft_port = free_ports(2)
        node = Node(f"n{port}", directory, port, raft_port, settings={"log_level": "warning", **own})
        made[name] = Clients(node, scheme, token)
    return made


def node_user_s(node: Node) -> float:
    """User CPU time of all its threads so far."""
    assert node.process is not None
    stat = Path(f"/proc/{node.process.pid}/stat").read_text()
    return int(stat.rpartition(")")[2].split()[11]) / TICKS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=12)
    runs = parser.parse_args().runs
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f} before")
    with tempfile.TemporaryDirectory(prefix="falconq-bench-") as folder:
        issuer = Issuer(Path(folder) / "keys.json")
        asyncio.run(checks(issuer))
        nodes = nodes_in(Path(folder), issuer)
        trusted = ssl.create_default_context(cafile=Path(folder) / "tls/ca.crt")
        took: dict[str, list[float]] = {name: [] for name in nodes}
        accepted = []
        try:
            for clients in nodes.values():
                clients.node.start()
            for clients in nodes.values():
                clients.connect(trusted)
                clients.publish(ACCEPTED, b"200", 10)
            for _ in range(runs):
                for name, clients in nodes.items():
                    took[name].append(clients.publish(REFUSED, b"400", REFUSED_ROUNDS))
                accepted.append(nodes["neither"].publish(ACCEPTED, b"200", ACCEPTED_ROUNDS))
        finally:
            for clients in nodes.values():
                clients.node.kill()
    accepted_us = statistics.median(accepted)
    print(f"an accepted publish with neither: {accepted_us:.0f} us\n")
    print("| requests with | user CPU | more than with neither | of an accepted publish |\n|---|---:|---:|---:|")
    middle = {name: statistics.median(figures) for name, figures in took.items()}
    for name, figure in middle.items():
        more = figure - middle["neither"]
        print(f"| {name} | {figure:.0f} us | {more:+.0f} us | {more / accepted_us:+.0%} |")
    print(f"load average {os.getloadavg()[0]:.1f} after")


if __name__ == "__main__":
    main()
