"""An administrator who creates, changes, purges and deletes topics, sometimes on condition of an outdated version.

Its messages have no marker, so no check looks for them after their topic is deleted.
"""

from random import Random

from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    DeleteTopic,
    DeleteTopicWithLetters,
    Purge,
    SetTopic,
    TopicSet,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import OVERFLOWS, Retention, TopicSettings
from tests.sim.clients.publishers import Clients, Request
from tests.sim.clients.workload import Workload
from tests.sim.world.cluster import SimCluster

ADMIN_TOPICS = ("made", "remade")
LEVELS = ("idle", "low", "normal", "high", "now")
PARTITIONS_MAX = 6
RECORDS_MAX = 4
INTERVAL_MS = 250
SEEN_MAX = 3
"""A condition names one of this many latest versions, of which only the last can be current."""


class TopicAdmin(Workload):
    """Sends one change after another."""

    families = ADMIN_TOPICS

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._seen: dict[str, list[TopicSet]] = {topic: [] for topic in ADMIN_TOPICS}

    def start(self) -> None:
        self._soon(lambda: self._submit(self._operation(), self._answered), INTERVAL_MS)

    def _operation(self) -> ClientOperation:
        random = self._random
        topic = random.choice(ADMIN_TOPICS)
        kind = random.random()
        if kind < 0.6:
            count = random.randrange(1, RECORDS_MAX)
            records = pack_record(b'"for the bin"') * count
            partition, level = random.randrange(PARTITIONS_MAX), random.randrange(len(LEVELS))
            return Append(0, topic, partition, level, count, records, may_create=random.random() < 0.5)
        seen = self._seen[topic][-SEEN_MAX:]
        if_version = random.choice(seen).version if seen and random.random() < 0.5 else ANY_VERSION
        if kind < 0.62:
            return DeleteTopicWithLetters(0, topic, if_version, f"{topic}.dead")
        if kind < 0.66:
            return DeleteTopic(0, topic, if_version)
        if kind < 0.7:
            return Purge(0, topic)
        partitions, level_count = (seen[-1].config.partitions, len(seen[-1].config.levels)) if seen else (1, 1)
        return SetTopic(
            not_after_ms=0,
            topic=topic,
            if_version=if_version,
            is_change=random.random() < 0.5,
            given=TopicSettings(
                min(PARTITIONS_MAX, partitions + random.randrange(2)),
                LEVELS[: level_count + random.randrange(2)],
                retention=Retention(random.choice((0, 1_000)), 0, random.choice((0, 1, 5))),
                overflow=random.choice(OVERFLOWS),
            ),
        )

    def _answered(self, request: Request) -> None:
        if isinstance(request.result, TopicSet):
            self._seen[request.result.topic].append(request.result)
        self.start()
