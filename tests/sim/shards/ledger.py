"""Publishes numbered messages, remembers what became of each, and compares that with what the shards show."""

from collections import Counter

from tests.sim.shards.groups import Groups, Reply
from tests.sim.world.cluster import Host
from tests.sim.world.time import Violation


class Ledger:
    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self.replies: dict[tuple[str, int], Reply] = {}
        """The reply to each publish, by topic and message."""
        self._count = 0

    def acknowledged_topics(self) -> list[str]:
        return sorted({topic for (topic, _), reply in self.replies.items() if reply.is_done})

    async def publish(self, host: Host, topic: str) -> Reply:
        self._count = message = self._count + 1
        reply = await self._groups.request(host, "POST", f"/v1/topics/{topic}/messages", {"message": message})
        self.replies[topic, message] = reply
        return reply

    async def read(self, host: Host, topic: str) -> None:
        """Reads a topic that has an acknowledged message. The read may fail, but must not miss the topic."""
        reply = await self._groups.request(host, "GET", f"/v1/topics/{topic}?consistency=linearizable")
        if reply.status == 404:
            raise Violation(f"a linearizable read through {host.name} misses the topic {topic}")

    async def list_topics(self, host: Host) -> None:
        expected = self.acknowledged_topics()
        reply = await self._groups.request(host, "GET", "/topics?consistency=linearizable")
        if reply.is_done and (missing := set(expected) - set(reply.body["topics"])):
            raise Violation(f"a linearizable list through {host.name} misses {sorted(missing)}")

    async def check(self) -> None:
        """Raises: Violation unless each message is stored as often as its reply allows."""
        existing = (await self._groups.until_ok("GET", "/topics?consistency=linearizable")).body["topics"]
        stored: Counter[tuple[str, int]] = Counter()
        for topic in sorted({topic for topic, _ in self.replies} & set(existing)):
            page = await self._groups.until_ok(
                "GET", f"/topic/{topic}/peek?offset=0&batch=1000&consistency=linearizable"
            )
            stored.update((topic, each["message"]) for each in page.body["messages"])
        for key, reply in self.replies.items():
            if reply.is_done and not stored[key]:
                raise Violation(f"the message {key} is lost, although {reply.shard or 'shard-0'} acknowledged it")
            if stored[key] > 1:
                raise Violation(f"the message {key} is stored twice")
            if stored[key] and not (reply.is_done or reply.is_unknown):
                raise Violation(f"the message {key} is stored, although it was refused with {reply.status}")

    def check_leases(self, consumer: str, most: int) -> None:
        """Raises: Violation if the only pull of this consumer has leased more than `most`, in all shards together."""
        states = [group.state() for group in self._groups.groups.values() if group.live_hosts()]
        held = {
            (name, each.partition, each.offset)
            for state in states
            for name, topic in state.topics.items()
            if consumer in topic.consumers
            for each in topic.consumers[consumer].in_flight
        }
        if len(held) > most:
            raise Violation(f"a pull of at most {most} messages has leased {len(held)}")
