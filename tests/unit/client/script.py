"""A cluster that answers by a script: what the client's core asks for, and in which order, is all that a test sees."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from falconq_cluster.client.connections.exchange import Broken, Call, Pause, Probe, Reply, Send
from falconq_cluster.client.connections.homes import Homes
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.connections.retries import exchange
from falconq_cluster.common.errors import ERROR_CODES

LOST: Reply | Broken = Broken("the connection broke", was_sent=True)
SILENCE: Reply | Broken = Broken("timed out", was_sent=True, is_silence=True)
REFUSED: Reply | Broken = Broken("nobody listens", was_sent=False)


def reply(body: object = None, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Reply:
    """A response of a node."""
    data = b"" if body is None else json.dumps(body).encode()
    return Reply(status, {"falconq-node": "n1", "content-length": str(len(data)), **(headers or {})}, data)


def problem(code: str, *, details: dict[str, Any] | None = None, headers: Mapping[str, str] | None = None) -> Reply:
    kind = ERROR_CODES[code]
    body = {"code": code, "title": kind.title, "detail": code, "retryable": kind.is_retryable, "details": details or {}}
    return reply(body, status=kind.status, headers=headers)


class Script:
    """Nodes a, b and c; time passes only in pauses and while a node is silent."""

    def __init__(self) -> None:
        self.time = 100.0
        self.nodes = Nodes("http://a,http://b,http://c", now=lambda: self.time, chance=lambda: 0.0)
        self.homes = Homes(self.nodes)
        self.asked: list[str] = []
        self.sent: list[Send] = []
        self.pauses: list[float] = []
        self.probed: list[str] = []
        self.silent: set[str] = set()
        """The nodes that respond to no probe of their life."""

    def probe(self, probe: Probe) -> Reply | Broken:
        self.probed.append(name := probe.node.url.removeprefix("http://"))
        if name in self.silent:
            self.time += probe.timeout_s
            return SILENCE
        probe.node.health.heard(name, self.time, 0.0, is_probe=True)
        return reply({})

    def play[T](self, call: Call[T], answers: Iterable[Reply | Broken], *, timeout_s: float = 30.0) -> T:
        """The call's result when nodes answer so, one after the other."""
        actions = exchange(call, self.nodes, self.homes, timeout_s=timeout_s)
        action = next(actions)
        left = iter(answers)
        while True:
            answer = None
            if isinstance(action, Pause):
                self.pauses.append(action.seconds)
                self.time += action.seconds
            elif isinstance(action, Probe):
                answer = self.probe(action)
            else:
                self.asked.append(action.node.url.removeprefix("http://"))
                self.sent.append(action)
                answer = next(left)
                if answer is LOST or answer is SILENCE:
                    self.time += action.timeout_s
            try:
                action = actions.send(answer)
            except StopIteration as end:
                assert next(left, None) is None, "the script goes on"
                return end.value  # type: ignore[no-any-return]


def delivery(number: int) -> dict[str, Any]:
    message = {"id": f"{number}.0", "message": number, "priority": "low", "offset": number, "partitionID": 0}
    return message | {"timestamp": "-", "lease": {"id": str(number), "expiresAt": "-"}}
