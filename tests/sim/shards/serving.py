"""The parts of a simulated node that serve requests, and what requests can leave behind in them."""

from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace

from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.gateway.server import Gateway
from falconq_cluster.server.shards.service import Shards
from falconq_cluster.server.shards.transport.links import Link
from falconq_cluster.server.shards.transport.wire import Kind
from tests.sim.world.loop import SimLoop


@dataclass(frozen=True, slots=True)
class Serving:
    name: str
    loop: SimLoop
    service: Broker
    shards: Shards
    gateway: Gateway

    def delay_turns(self, delay_s: Callable[[], float], stays_spent: Callable[[], bool] = lambda: False) -> None:
        """Renews the work budget only after a delay, and lets other work use it up again while `stays_spent`."""
        work = self.service.work

        def renew_and_spend(renew: Callable[[], None]) -> None:
            renew()
            work.is_spent |= stays_spent()

        work._clock = SimpleNamespace(
            call_later=lambda _, renew: self.loop.call_later(delay_s(), renew_and_spend, renew)
        )

    def leftovers(self) -> list[str]:
        """Names all that is held for clients' requests. The calls between shards go on for ever, and don't count."""
        service, gateway, pulls = self.service, self.gateway, self.service._pulls
        pools = self.shards.peers._group.pools
        pending = [each for pool in pools for each in pool._busy.values()]
        pooled = {link for pool in pools for link in (*pool._idle, *pool._busy, *pool._silence.links)}
        links = {each.protocol for each in self.loop.sockets if isinstance(each.protocol, Link)}
        counts = {
            "requests in progress": gateway.inflight_count,
            "bytes of requests": gateway.request_budget.held_bytes,
            "bytes of responses": service.responses.unread_bytes + service.responses.reserved_bytes,
            "relayed requests": sum(each._kind != Kind.CALL for each in pending),
            "relayed waits": sum(max(pool.waits_count - len(pool._busy), 0) for pool in pools),
            "links outside the pools": len(links - pooled),
            "turns": len(service.work._waiting),
            "waiting pulls": pulls.waiting_count + len(pulls._held_back),
            "proposed pulls": len(pulls._outstanding) + len(pulls._planner._planned) + pulls._read_count,
            "waits for jobs": service.job_waits.count,
            "placements": len(self.shards.placer._chosen),
        }
        return [f"{count} {what}" for what, count in counts.items() if count]
