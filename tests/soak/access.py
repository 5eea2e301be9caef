"""The life cycle of tokens, on the topic that the fair workload uses.

Each new token may only publish to that topic, at a low rate. It is tried on both ports, pushed beyond its quota, and
revoked. Its messages are entered in the topic's catalog, so an accepted one must reach every consumer, and a refused
one must reach none.
"""

import asyncio
import time
from collections import Counter

from tests.cluster.support.processes import Node
from tests.soak.sqs import Sqs
from tests.soak.tenants import Tenants
from tests.soak.world import TOO_MANY, Actor, Outcome, Token, World

UNAUTHENTICATED, FORBIDDEN, MISSING = 401, 403, 404
RATE = 2
FLOOD = 20
REVOCATION_SECONDS = 60.0
"""A shard learns of a revocation from shard 0, so this must outlast an outage of either."""


class Tokens(Actor):
    name = "fairness"
    features = ("token created", "token revoked", "refusal for a missing role", "refusal beyond a token's quota")

    def __init__(self, world: World, tenants: Tenants) -> None:
        super().__init__(world)
        self._tenants = tenants
        self._topic = tenants.topic

    async def step(self, task: int) -> None:
        world = self.world
        token = await world.create_token(f"publish:{self._topic}", quotas={"publishesPerSecond": RATE})
        keys = await world.retry("GET", f"/v1/tokens/{token.name}/keys", "monitoring request", headers=world.admin)
        if keys.body.get("accessKeyId") != token.keys[0]:
            world.fail("a token keeps its key pair", token.name)
        await self._exceed_roles(token)
        await self._exceed_quota(token)
        await world.retry(
            "GET", f"/v1/tokens/{token.name}/schedules?shard=shard-0", "monitoring request", headers=world.admin
        )
        change = {"grant": [f"track:{self._topic}"]}
        await world.retry("PATCH", f"/v1/tokens/{token.name}", "token changed", json=change, headers=world.admin)
        await world.retry("DELETE", f"/v1/tokens/{token.name}", "token revoked", headers=world.admin, allowed={MISSING})
        await asyncio.gather(*(self._await_revocation(token, node) for node in world.nodes))
        await asyncio.sleep(2.0)

    async def _exceed_roles(self, token: Token) -> None:
        world, what = self.world, "refusal for a missing role"
        arguments = {"headers": token.headers, "allowed": {FORBIDDEN}}
        outcomes = [
            await world.retry("POST", f"/v1/topics/{self._topic}/consumers/workers/pull", what, json={}, **arguments),
            await world.retry("POST", f"/v1/topics/{self._topic}/purge", what, **arguments),
            await world.retry("POST", "/v1/topics/forbidden/messages", what, json={"message": 0}, **arguments),
            await Sqs(world, token).retry("ReceiveMessage", QueueUrl=self._topic, allowed={"AccessDeniedException"}),
        ]
        for outcome in outcomes:
            if outcome.status != FORBIDDEN:
                world.fail("a token stays within its roles", f"{token.name}: {outcome.status} {outcome.body}")

    async def _exceed_quota(self, token: Token) -> None:
        """Floods one node. The rate is counted at each node that serves requests, with a burst of one second."""
        world, node = self.world, self.world.rng.choice(self.world.nodes)
        outcomes = await asyncio.gather(*(self._publish(token, node) for _ in range(FLOOD)))
        world.counts["refusal beyond a token's quota"] += sum(o.is_ok and o.status == TOO_MANY for o in outcomes)
        seconds = max(each.ended for each in outcomes) - min(each.sent for each in outcomes)
        accepted = Counter(each.headers["FalconQ-Node"] for each in outcomes if each.is_ok and each.status < 300)
        # A restart begins a new burst, so the limit is certain only if every request was answered.
        if all(each.is_ok for each in outcomes) and max(accepted.values(), default=0) > RATE * (seconds + 1) + 1:
            world.fail("a token stays within its rate", f"{token.name}: {accepted} in {seconds:.2f} s")

    async def _publish(self, token: Token, node: Node) -> Outcome:
        catalog = self._tenants.catalog
        message = catalog.add(self._tenants.random_key())
        outcome = await self.world.request(
            "POST",
            f"/v1/topics/{self._topic}/messages",
            "publish with a new token",
            json=message.as_json(),
            headers=token.headers,
            node=node,
            allowed={TOO_MANY},
        )
        catalog.published([message], outcome)
        return outcome

    async def _await_revocation(self, token: Token, node: Node) -> None:
        """Repeats a request without side effects until the node no longer knows the token."""
        arguments = {"headers": token.headers, "node": node, "allowed": {UNAUTHENTICATED, FORBIDDEN}}
        end = time.monotonic() + REVOCATION_SECONDS
        while True:
            outcome = await self.world.retry("GET", "/v1/tokens", "request with a revoked token", **arguments)
            if outcome.status == UNAUTHENTICATED:
                return
            if outcome.sent > end:
                self.world.fail("a revoked token is refused", f"{token.name} at {node.url}: {outcome.status}")
                return
            await asyncio.sleep(0.5)
