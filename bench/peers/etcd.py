"""etcd: puts through its HTTP gateway. It is no queue, so nothing is consumed."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable, Mapping

from bench.peers.http import HttpWire, ask, post
from bench.peers.servers import BATCH, BATCH_CONNECTIONS, BATCHES, CONNECTIONS, MEMBERS, PUBLISH, Load, Servers, texts
from bench.peers.wires import dial, fail_over
from tests.cluster.processes import free_ports

PUT, TRANSACTION = "/v3/kv/put", "/v3/kv/txn"


def put(number: int, text: str) -> dict[str, str]:
    """As JSON of the gateway."""
    return {"key": b64encode(b"%012d" % number).decode(), "value": b64encode(text.encode()).decode()}


class Etcd(Servers):
    """Three members."""

    title, program = "etcd HTTP gateway", "etcd"
    acknowledged = "synced on a majority"

    def start(self) -> None:
        ports = free_ports(2 * len(MEMBERS))
        self._ports = ports[: len(MEMBERS)]
        between = [f"http://127.0.0.1:{port}" for port in ports[len(MEMBERS) :]]
        for member in MEMBERS:
            url = f"http://127.0.0.1:{self._ports[member]}"
            options = {
                "name": f"e{member}",
                "data-dir": str(self.directory / str(member)),
                "listen-client-urls": url,
                "advertise-client-urls": url,
                "listen-peer-urls": between[member],
                "initial-advertise-peer-urls": between[member],
                "initial-cluster": ",".join(f"e{each}={between[each]}" for each in MEMBERS),
                "quota-backend-bytes": str(8 << 30),
                "max-txn-ops": str(BATCH),
                "log-level": "error",
            }
            self.spawn(str(member), "etcd", *(f"--{name}={value}" for name, value in options.items()))
        for port in self._ports:
            self.until("each member", lambda port=port: ask(port, PUT, put(0, "here")))
        self._leader = self.until("the leader", self._find_leader)

    def _find_leader(self) -> int | None:
        for member, port in enumerate(self._ports):
            status = ask(port, "/v3/maintenance/status", {})
            if status["leader"] == status["header"]["member_id"]:
                return member
        return None

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        url = f"http://127.0.0.1:{self._ports[self._leader]}"
        made = [put(number, text) for number, text in enumerate(texts(BATCH_CONNECTIONS * BATCH))]
        single = [json.dumps(each) for each in made]
        batches = [
            json.dumps({"success": [{"requestPut": each} for each in made[first : first + BATCH]]})
            for first in range(0, len(made), BATCH)
        ]
        folder = self.directory
        return {
            PUBLISH: lambda seconds: post(url + PUT, single, folder, seconds, connections=CONNECTIONS, each=1),
            BATCHES: lambda seconds: post(
                url + TRANSACTION, batches, folder, seconds, connections=BATCH_CONNECTIONS, each=BATCH
            ),
        }

    def fail_over(self) -> float:
        def connect(member: int) -> HttpWire:
            return HttpWire(dial(self._ports[member]), PUT, lambda text: put(0, text))

        return fail_over(self, self._leader, connect)
