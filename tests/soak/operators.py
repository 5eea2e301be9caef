"""What operators do while the load runs: monitoring the cluster, and moving families to a new shard."""

import asyncio

import aiohttp

from tests.cluster.support.harness import Cluster
from tests.cluster.support.shards import Shards
from tests.soak.world import Actor, World, make_consumer, make_topic, required

MEMBERS = 3
SOURCE, TARGET = "shard-1", "shard-2"
MOVED_FAMILIES = ("renders", "payments", "payments-failed", "accounts")
"""These are the fair topic, the FIFO queue with its dead-letter queue, and the ordered topic."""
STAYING_FAMILIES = ("orders", "ticker")
MOVE = "move of families"
BACKUP_SECONDS = 60.0

CLUSTER_PATHS = (
    *("/livez", "/readyz", "/metrics", "/v1/health/quorum-critical", "/topics", "/v1/topics", "/v1/tokens"),
    *(f"/v1/cluster{suffix}" for suffix in ("", "/events", "/overview", "/activity", "/topics", "/consumers")),
    *("/v1/cluster/schedules", "/v1/shards"),
)
TOPIC_PATHS = ("", "/consumers", "/delayed-messages", "/dead-letters")
CONSUMER_PATHS = ("", "/leases", "/keys")


class Monitoring(Actor):
    """Reads what dashboards and probes read, for the cluster and for each topic that lasts the whole run.

    The responses are checked only against the OpenAPI document.
    """

    name, features = "monitoring", ("monitoring request",)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._topics: list[str] = []

    async def prepare(self) -> None:
        await make_topic(self.world, "monitored")
        await make_consumer(self.world, "monitored", "nobody")
        listed = await self.world.retry("GET", "/topics?consistency=linearizable", "monitoring request")
        self._topics = listed.body["topics"]

    async def step(self, task: int) -> None:
        world, name = self.world, self.world.rng.choice(self._topics)
        topic = f"/v1/topics/{name}"
        paths = [*CLUSTER_PATHS, f"/v1/families/{name.partition('.')[0]}", *(topic + each for each in TOPIC_PATHS)]
        for consumer in (await world.retry("GET", f"{topic}/consumers", "monitoring request")).body["consumers"]:
            if not consumer["expireAfterMs"]:
                paths += [f"{topic}/consumers/{consumer['consumer']}{each}" for each in CONSUMER_PATHS]
        for path in paths:
            await world.request("GET", path, "monitoring request", headers=world.admin)
            await asyncio.sleep(0.1)
        await world.retry("POST", "/v1/cluster/data:check?shard=shard-0", "administrative request", headers=world.admin)
        # No clock is ahead, so this must change nothing that the other actors would notice.
        await world.retry(
            "POST",
            "/v1/cluster/clock:reset?shard=shard-0",
            "administrative request",
            headers=world.admin,
            allowed={412},
        )


async def place_families(world: World) -> None:
    """Puts some families in the shard that they will leave. All others are placed automatically."""
    await _administer(world, "POST", "/v1/shards", {"name": SOURCE})
    await _administer(world, "PATCH", f"/v1/shards/{SOURCE}", {"open": True})
    for family in (*MOVED_FAMILIES, *STAYING_FAMILIES):
        await _administer(world, "PUT", f"/v1/families/{family}", {"shard": SOURCE})


async def move(world: World, shards: Shards) -> Cluster:
    """Adds a shard, moves `MOVED_FAMILIES` there, and returns that shard. Faults continue meanwhile."""
    shard = await asyncio.to_thread(shards.make, TARGET, count=MEMBERS)
    shard.start()
    await shard.leader()
    await _administer(world, "POST", "/v1/shards", {"name": TARGET})
    path = f"/v1/shards/{TARGET}/moves"
    await _administer(world, "POST", path, {"families": MOVED_FAMILIES, "force": True})
    while True:
        await _administer(world, "GET", path, None)
        if await _has_moved(world):
            break
        await asyncio.sleep(0.2)
    path, timeout = f"/v1/cluster/backup?shard={TARGET}&consistency=linearizable", aiohttp.ClientTimeout(BACKUP_SECONDS)
    required(await world.retry("GET", path, "backup", headers=world.admin, timeout=timeout))
    await _administer(world, "PATCH", f"/v1/shards/{TARGET}", {"open": True})
    world.nodes += shard.nodes.values()
    world.counts[MOVE] += 1
    return shard


async def _has_moved(world: World) -> bool:
    home = await world.retry("GET", f"/v1/families/{MOVED_FAMILIES[0]}", "administrative request", headers=world.admin)
    return bool(required(home).body["shard"] == TARGET)


async def _administer(world: World, method: str, path: str, body: object) -> None:
    required(await world.retry(method, path, "administrative request", json=body, headers=world.admin))
