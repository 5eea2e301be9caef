"""Counts the nodes' bytecodes for a lone publish and for a job on an idle queue, before each response and in all.

It runs in the repeatable process of `world.py`, which `response_counts.py` sets up. The requests are those of a typed
`Queue` and its worker: each publish has an idempotency key, and each job has a result.
"""

import asyncio
import itertools
import json
from collections.abc import Callable
from pathlib import Path
from types import CodeType

from bench.cost.bytecodes import Bytecodes
from bench.cost.cluster import SETTLE_S, START_S_MAX, STEP_NS, Loop, configure_logging, measure_path, start_cluster
from bench.cost.jobs import IdleJobs
from bench.cost.loads import JSON, Connection, Ports, Singles, head
from bench.cost.paths import MainPath

WHOLE_PATHS = {
    # This path includes periodic work, so it comes before the others have left their topics.
    "idle-job": MainPath("a job on an idle queue, in all until it is removed", IdleJobs, 1, 2, 20),
    "publish-alone": MainPath("a plain publish, in all", Singles, 1, 16, 32),
}
WARM_UP_COUNT = 8
ITERATIONS_MAX = 40
"""A response arrives within this many iterations of the loop."""
TOPIC = "/v1/topics/typed"
CONSUMER = f"{TOPIC}/consumers/default"
CLIENT = JSON | {"FalconQ-Min-Release": "0.10"}
WORKER = CLIENT | {"Worker-Info": "id=06501d7a135a5471; host=vm; pid=7"}

type Profile = dict[CodeType, int]
type Response = asyncio.Future[bytes]


class TypedQueue:
    """A publisher and a worker, each with a connection."""

    def __init__(self, publisher: Connection, worker: Connection) -> None:
        self.publisher, self.worker = publisher, worker
        self._numbers = itertools.count()

    @classmethod
    async def open(cls, ports: Ports) -> TypedQueue:
        queue = cls(await Connection.open(ports.http), await Connection.open(ports.http))
        await queue.publisher.call("PUT", TOPIC, {"workQueue": True})
        await queue.publisher.call("PUT", CONSUMER, {})
        return queue

    def publish(self) -> Response:
        headers = CLIENT | {"Idempotency-Key": f"auto~{next(self._numbers):032}"}
        body = b'{"message":{"build":16},"workQueue":true,"keepOutcome":true}'
        return self.publisher.send(head("POST", f"{TOPIC}/messages", headers), body)

    def pull(self) -> Response:
        headers = WORKER | {"Prefer": "compact", "Pull-Id": f"{next(self._numbers):032}"}
        return self.worker.send(head("POST", f"{CONSUMER}/pull", headers), b'{"max":10,"waitMs":20000}')

    def complete(self, pulled: bytes) -> Response:
        [lease] = json.loads(pulled)["leases"]
        body = b'{"complete":[{"id":"%b","result":1}]}' % lease.encode()
        return self.worker.send(head("POST", f"{CONSUMER}/ack", WORKER), body)


class Responses:
    """Profiles the way to single responses."""

    def __init__(self, loop: Loop, bytecodes: Bytecodes) -> None:
        self._loop, self._bytecodes = loop, bytecodes
        self.profiles: dict[str, Profile] = {}

    async def measure(self, queue: TypedQueue) -> None:
        """The last of each kind is kept, because the first ones fill caches and show that the disk is fast."""
        for _ in range(WARM_UP_COUNT):
            pulled = queue.pull()
            await self._profile("from a publish to the waiting pull's response", queue.worker, queue.publish)
            job = await pulled
            await self._profile("from a result to its response", queue.worker, lambda job=job: queue.complete(job))
        for _ in range(WARM_UP_COUNT):
            await self._profile("from a lone publish to its response", queue.publisher, queue.publish)

    async def _profile(self, title: str, receiver: Connection, send: Callable[[], Response]) -> None:
        await asyncio.sleep(SETTLE_S)
        self._bytecodes.take_functions()
        with self._loop.without_periodic_work():
            with receiver.unread() as descriptor, self._bytecodes.counting_until_readable(descriptor):
                response = send()
                for _ in range(ITERATIONS_MAX):
                    await asyncio.sleep(0)
            await response
        self.profiles[title] = self._bytecodes.take_functions()


def measure(directory: Path, node_count: int) -> tuple[dict[str, int], dict[str, Profile]]:
    """Returns all counts, and the profile of each response. The nodes are left as they are, for the process to end."""
    configure_logging(level="warning", log_format="json")
    loop, bytecodes = Loop(), Bytecodes()
    responses, counts = Responses(loop, bytecodes), dict[str, int]()

    async def measure_all() -> None:
        async with asyncio.timeout(START_S_MAX):
            ports = await start_cluster(directory, range(1, node_count + 1))
        loop.step_ns = STEP_NS
        with bytecodes.counting():
            for name, path in WHOLE_PATHS.items():
                counts[path.title] = round(await measure_path(loop, lambda: bytecodes.total, ports, name, path))
        await responses.measure(await TypedQueue.open(ports))

    loop.run_until_complete(measure_all())
    return {title: sum(each.values()) for title, each in responses.profiles.items()} | counts, responses.profiles
