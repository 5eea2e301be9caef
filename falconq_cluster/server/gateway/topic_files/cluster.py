"""What one declaration may see of the cluster."""

import asyncio
from dataclasses import dataclass

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.settings_copies import SettingsCopy
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.http.inner_requests import InnerRequests
from falconq_cluster.server.shards.service import Shards
from falconq_cluster.server.shards.transport.calls import GetSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """All shards, as far as the caller's token reaches."""

    api: InnerRequests
    caller: Caller
    service: Broker
    shards: Shards
    clock: Clock

    async def rest(self) -> None:
        """Lets other requests run between two steps. Raises: overloaded once the request has no time left."""
        await asyncio.sleep(0)
        self.api.next_deadline_ms()

    async def copy_settings(self, topic: str, consumer: str = "") -> SettingsCopy | None:
        """Returns the stored settings from the topic's home, or None if the caller may not see the topic.

        Name only a consumer that the caller has read through `api`. Raises: FalconQError.
        """
        if not self.caller.sees(topic):
            return None
        local = self.shards.local
        deadline_ms = self.api.next_deadline_ms()
        if not local.has_shards:
            await self.service.confirm_read(deadline_ms)
            return self.service.copy_settings(topic, consumer)
        home = local.directory.shards[local.directory.shard_of(topic)]
        call = GetSettings(topic=topic, consumer=consumer, position=local.position)
        return await self.shards.peers.call(home, call, SettingsCopy, deadline_ms - self.clock.monotonic_ms())
