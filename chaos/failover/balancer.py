"""One address for all nodes, which behaves as a Kubernetes Service does.

As with kube-proxy, the kernel gives each new connection to a random ready node, and leaves open connections alone. The
probes have the timing of the `readinessProbe` in `k8s/falconq.yaml`.
"""

import asyncio
import time
from collections.abc import Sequence
from http import HTTPStatus

import aiohttp

from chaos.cluster.namespaces import CLIENT, SUBNET, Sandbox
from chaos.cluster.pods import HTTP

ADDRESS = f"{SUBNET}.100"
URL = f"http://{ADDRESS}:{HTTP}"
PERIOD_SECONDS, TIMEOUT_SECONDS, FAILURE_THRESHOLD = 2.0, 2.0, 2


class Balancer:
    """The balancer of these nodes, which are ready at first."""

    def __init__(self, sandbox: Sandbox, nodes: Sequence[str]) -> None:
        self._sandbox = sandbox
        self._ready = set(nodes)
        self._pinned: str | None = None
        self._lock = asyncio.Lock()
        self.drops: list[tuple[int, str]] = []
        """The time of each drop in nanoseconds, and its node."""

    async def pin(self, node: str | None) -> None:
        """Gives all new connections to this node, or with None to any that is ready."""
        self._pinned = node
        await self._write_rules()

    async def probe(self, node: str) -> None:
        """Drops the node and takes it back according to its readiness, until this is cancelled."""
        failure_count = 0
        while True:
            begin = time.monotonic()
            failure_count = 0 if await self.is_ready(node) else failure_count + 1
            if failure_count == FAILURE_THRESHOLD:
                self._ready.remove(node)
                await self._write_rules()
                self.drops.append((time.monotonic_ns(), node))
            elif failure_count == 0 and node not in self._ready:
                self._ready.add(node)
                await self._write_rules()
            await asyncio.sleep(begin + PERIOD_SECONDS - time.monotonic())

    async def is_ready(self, node: str) -> bool:
        url, timeout = f"http://{self._sandbox.addresses[node]}:{HTTP}/readyz", aiohttp.ClientTimeout(TIMEOUT_SECONDS)
        try:
            async with aiohttp.request("GET", url, timeout=timeout) as response:
                return response.status == HTTPStatus.OK
        except aiohttp.ClientError, TimeoutError:
            return False

    async def _write_rules(self) -> None:
        async with self._lock:
            # Nothing listens in the clients' namespace, so without a ready node a connection is refused.
            names = [self._pinned] if self._pinned else sorted(self._ready) or [CLIENT]
            rules = "".join(
                f"-A OUTPUT -d {ADDRESS} -p tcp -m statistic --mode random --probability {1 / (len(names) - place)} "
                f"-j DNAT --to-destination {self._sandbox.addresses[name]}\n"
                for place, name in enumerate(names)
            )
            table = f"*nat\n{rules}COMMIT\n"
            await asyncio.to_thread(self._sandbox.inside, CLIENT, "iptables-restore", "-w", given=table)
