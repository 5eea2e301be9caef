"""HTTP clients whose flows hold unique keys, ask, fail and go round in a circle, while their family keeps moving.

Each customer publishes revisions of one document, and sometimes repeats one. The first job names a final job or asks.
Some steps are rejected, and an operator retries a flow whenever its notice comes. The responses alone must show this
(P28, P33):

- Two flows of one key never run at the same time.
- A publish is merged only into a job that still waits, or into a flow with the same body. A flow follows each publish.
- Each failure gets exactly one notice.
- An answer that can't be read never keeps its question from timing out.
- A job that forwards itself needs bounded room.
"""

import asyncio
import json
from dataclasses import dataclass, field
from itertools import combinations, count
from random import Random
from typing import Any, NamedTuple

from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import Workload
from tests.sim.shards.groups import Group, Groups, Reply, begin
from tests.sim.world.time import NOT_CONVERGED, US_PER_S, Violation

DOCUMENTS, STEPS, FAILURES, POLLS = TOPICS = "held", "held.steps", "held.failures", "held.polls"
CUSTOMERS = {"acme": "keep", "birch": "replace", "cedar": "keep"}
"""The value is the customer's `ifWaiting`. They all use the same unique key."""
CANCELLING = "cedar"
"""This customer also cancels by the key, so its publishes and its notices may come to nothing."""
LEASE_MS, TIMEOUT_MS = 2000, 1500
PUBLISH_PAUSE_S, WORK_PAUSE_S, MOVE_PAUSE_S, RETRY_PAUSE_S = 0.7, 0.2, 3, 0.15
POLL_COUNT, POLL_BYTES_MAX = 60, 5000
"""After this many forwards, the finished ones would take more than that room if their flow kept them all."""
END_WITHIN_US, QUIET_S = 70 * US_PER_S, 2


class Publish(NamedTuple):
    body: list[Any]
    """The customer and the revision."""
    began_us: int
    job_id: str
    is_kept: bool


@dataclass(slots=True)
class Flow:
    body: list[Any]
    delivered_us: int
    """When its first job reached the worker that has forwarded."""
    taken_us: int = 0
    """It had its key by this time, or 0 if it is not known to have begun."""
    held_us: int = 0
    """It still had its key at this time, when one of its steps was about to be acknowledged."""
    failure_count: int = 0
    doubtful_count: int = 0
    """The rejections whose outcome is unknown."""
    notices: set[str] = field(default_factory=set)


class WholeFlows(Workload):
    """`done_count` is the number of flows that have taken their keys."""

    def __init__(self, cluster: Group, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._groups: Groups = cluster.groups
        self._publishes: list[Publish] = []
        self._first_deliveries: dict[str, tuple[int, list[Any]]] = {}
        self._flows: dict[str, Flow] = {}
        """By the id of the first job."""
        self._poll_count = 0
        self._poll_bytes: int | None = None
        """The size of the circle's outcomes after its last forward."""
        self._healed_us = 0
        self._is_drained = False

    def start(self) -> None:
        self._task = self._groups.world.loop_of(self._groups.outside).create_task(self._play())

    def heal(self) -> None:
        self._healed_us = self._world.now_us

    def is_finished(self) -> bool:
        if self._task.done():
            self._task.result()
        return self._task.done()

    async def _play(self) -> None:
        while not (self._cluster.live_hosts() and self._cluster.state().cluster.version >= OLDEST_SERVED_VERSION):
            if self._is_over:
                return
            await asyncio.sleep(RETRY_PAUSE_S)
        for topic in TOPICS:
            settings = {"workQueue": True, "retry": {"minMs": 0, "maxMs": 0}, "maxDeliveries": 1000}
            await self._until_done("PUT", f"/v1/topics/{topic}", settings)
        poll = {"message": "poll", "keepOutcomeMs": 100}
        await self._until_done("POST", f"/v1/topics/{POLLS}/messages", poll, "Idempotency-Key: poll\r\n")
        handlers = {DOCUMENTS: self._begin_flow, STEPS: self._run_step, FAILURES: self._hear, POLLS: self._poll}
        await asyncio.gather(self._use_and_drain(), *(self._work(*each) for each in handlers.items()))
        self._check_flows()
        self._check_merges()

    async def _use_and_drain(self) -> None:
        await asyncio.gather(self._move(), self._answer(), *map(self._write, CUSTOMERS))
        while missing := self._missing():
            if self._healed_us and self._world.now_us > self._healed_us + END_WITHIN_US:
                raise Violation(f"{NOT_CONVERGED}: {missing}")
            await asyncio.sleep(RETRY_PAUSE_S)
        await asyncio.sleep(QUIET_S)  # A notice that comes twice needs time to show.
        self._is_drained = True

    async def _request(self, method: str, path: str, body: object = None, lines: str = "") -> Reply:
        hosts = [host for group in self._groups.groups.values() for host in group.hosts.values()]
        reply = await self._groups.request(self._random.choice(hosts), method, path, body, lines)
        if reply.status in (400, 405) and "/moves" not in path:
            raise Violation(f"{method} {path} was not understood: {reply.body}")
        return reply

    async def _until_done(self, method: str, path: str, body: object, lines: str = "") -> Reply:
        """Repeats a request until it succeeds, or is refused for the state of a job."""
        while not (reply := await self._request(method, path, body, lines)).is_done:
            if reply.body and reply.body.get("code") in ("lease_lost", "precondition_failed"):
                break
            await asyncio.sleep(RETRY_PAUSE_S)
        return reply

    async def _pause(self, mean_s: float) -> None:
        await asyncio.sleep(self._random.expovariate(1 / mean_s))

    # The customers and the operator.

    async def _write(self, customer: str) -> None:
        revision, numbers = 0, count()
        while not self._is_over:
            revision += self._random.random() < 0.6
            body, began_us = [customer, revision], self._world.now_us
            message = {"message": body, "uniqueKey": "doc", "partitionKey": customer, "onFailure": FAILURES}
            message |= {"ifWaiting": CUSTOMERS[customer], "keepOutcomeMs": 3_600_000}
            line = f"Idempotency-Key: {customer}-{next(numbers)}\r\n"
            reply = await self._until_done("POST", f"/v1/topics/{DOCUMENTS}/messages", message, line)
            if reply.is_done:
                self._publishes.append(Publish(body, began_us, reply.body["id"], reply.body["unique"] == "kept"))
            if customer == CANCELLING and self._random.random() < 0.3:
                await self._request("POST", _by_key(customer, "cancel"), {})
                self.totals["cancellations by a key"] += 1
            await self._pause(PUBLISH_PAUSE_S)

    async def _answer(self) -> None:
        while not self._is_over:
            answer = {"topic": STEPS, "answer": self._random.choice((True, "unreadable"))}
            await self._request("POST", _by_key(self._random.choice(list(CUSTOMERS)), "answer"), answer)
            await self._pause(PUBLISH_PAUSE_S / 2)

    async def _move(self) -> None:
        while not self._is_over:
            await self._pause(MOVE_PAUSE_S)
            shard = self._random.choice(list(self._groups.groups))
            await self._request("POST", f"/v1/shards/{shard}/moves", {"families": [DOCUMENTS], "force": True})

    # The workers.

    async def _work(self, topic: str, handle) -> None:
        running = []
        while not self._is_drained:
            pull = {"max": 3, "leaseMs": LEASE_MS, "waitMs": 500}
            reply = await self._request("POST", f"/v1/topics/{topic}/consumers/worker/pull", pull)
            if reply.status == 200:
                running += [begin(handle(job)) for job in reply.body["deliveries"]]
            for task in [each for each in running if each.done()]:
                running.remove(task)
                task.result()
            await self._pause(WORK_PAUSE_S / 2)
        await asyncio.gather(*running)

    async def _settle(self, topic: str, body: object) -> Reply:
        return await self._request("POST", f"/v1/topics/{topic}/consumers/worker/ack", body)

    async def _forward(self, topic: str, job, /, **fields: object) -> Reply:
        body = {"ack": [job["lease"]["id"]], **fields}
        return await self._until_done("POST", f"/v1/topics/{topic}/consumers/worker/forward", body)

    async def _begin_flow(self, job) -> None:
        """Takes its time, so that later jobs of the key run beside it."""
        first, flow = job["id"], Flow(job["message"], self._world.now_us)
        self._first_deliveries.setdefault(first, (flow.delivered_us, flow.body))
        self._flows.setdefault(first, flow)
        await self._pause(2 * WORK_PAUSE_S)
        if self._random.random() < 0.5:
            fields = {"messages": [{"message": [first, "step"]}], "finalJob": {"topic": STEPS}}
            fields["finalJob"]["job"] = {"message": [first, "final"]}
        else:
            fields = {"messages": [{"message": [first, "question"], "delayMs": TIMEOUT_MS}], "questions": [""]}
        reply = await self._forward(DOCUMENTS, job, topic=STEPS, **fields)
        if reply.is_done:
            self._flows[first].delivered_us, self._flows[first].taken_us = flow.delivered_us, self._world.now_us
            self.done_count += 1
        elif "unique key" in reply.body["detail"]:
            self.totals["yielded keys"] += 1

    async def _run_step(self, job) -> None:
        flow, lease = self._flows[job["message"][0]], job["lease"]["id"]
        await self._pause(WORK_PAUSE_S)
        if (job.get("headers") or {}).get("falconq-answer") == '"unreadable"':
            body = {"lease": lease, "error": "it is no verdict", "timeoutMs": TIMEOUT_MS}
            reply = await self._request("POST", f"/v1/topics/{STEPS}/consumers/worker/reopen", body)
            if reply.is_done:
                self.totals["reopened questions"] += 1
                return
            if reply.status == 412 and "timed out" in reply.body["detail"]:
                raise Violation(f"an answer that can't be read has kept {job['id']} from its timeout: {reply.body}")
        began_us = self._world.now_us
        if self._random.random() < 0.25 and not self._is_over:
            flow.doubtful_count += 1
            reply = await self._settle(STEPS, {"reject": [{"id": lease, "reason": "it is broken"}]})
            flow.doubtful_count -= reply.is_done
            flow.failure_count += reply.is_done and reply.body["ok"]
        elif (reply := await self._settle(STEPS, {"ack": [lease]})).is_done and reply.body["ok"]:
            flow.held_us = max(flow.held_us, began_us)

    async def _hear(self, job) -> None:
        """Retries the flow at most once for each notice, so that no failure is over before the leader has seen it."""
        first = json.loads(job["headers"]["falconq-cause"])["firstJob"]["id"]
        flow = self._flows[first]
        if job["message"] != flow.body:
            raise Violation(f"the notice of the flow {first} has {job['message']}, and not {flow.body}")
        if job["id"] not in flow.notices:
            flow.notices.add(job["id"])
            self.totals["notices"] += 1
            await self._pause(WORK_PAUSE_S)
            await self._request("POST", f"/v1/topics/{DOCUMENTS}/messages/{first}/steps/retry", {})
        await self._settle(FAILURES, {"ack": [job["lease"]["id"]]})

    async def _poll(self, job) -> None:
        """At the end, the last job stays in the queue, and keeps its flow open."""
        if self._poll_count < POLL_COUNT:
            reply = await self._forward(POLLS, job, topic=POLLS, messages=[{"message": "poll"}])
            self._poll_count += reply.is_done
        elif (reply := await self._request("GET", f"/v1/topics/{POLLS}")).is_done:
            self._poll_bytes = reply.body["stored"]["outcomeBytes"]

    # The verdicts.

    def _missing(self) -> str:
        """Names something that must still happen."""
        for publish in (each for each in self._publishes if each.body[0] != CANCELLING):
            if not self._is_followed(publish):
                return f"no flow has followed {publish}"
        for first, flow in self._flows.items():
            if len(flow.notices) < flow.failure_count and flow.body[0] != CANCELLING:
                return f"the flow {first} lacks a notice: {flow}"
        if self._poll_bytes is None or self._poll_bytes > POLL_BYTES_MAX:
            return f"after {self._poll_count} forwards, one job's outcomes take {self._poll_bytes} bytes"
        return ""

    def _is_followed(self, publish: Publish) -> bool:
        """Whether a flow has begun after the publish, or with its body or that of the job which has taken it in."""
        bodies = [each.body for each in self._publishes if each.job_id == publish.job_id]
        own = (flow for flow in self._flows.values() if flow.taken_us and flow.body[0] == publish.body[0])
        return any(flow.delivered_us > publish.began_us or flow.body in bodies for flow in own)

    def _check_flows(self) -> None:
        for first, flow in self._flows.items():
            if len(flow.notices) > flow.failure_count + flow.doubtful_count:
                raise Violation(f"the flow {first} has more notices than failures: {flow}")
        for one, other in combinations((flow for flow in self._flows.values() if flow.taken_us), 2):
            is_overlap = max(one.taken_us, other.taken_us) < min(one.held_us, other.held_us)
            if is_overlap and one.body[0] == other.body[0]:
                raise Violation(f"two flows have held one key: {one} and {other}")

    def _check_merges(self) -> None:
        for publish in self._publishes:
            delivered_us, body = self._first_deliveries.get(publish.job_id, (publish.began_us, publish.body))
            is_dropped = delivered_us < publish.began_us and not (publish.is_kept and body == publish.body)
            if is_dropped or body[0] != publish.body[0]:
                raise Violation(f"{publish} was merged into a job that had been delivered with {body}")


def _by_key(customer: str, action: str) -> str:
    return f"/v1/topics/{DOCUMENTS}/messages/-/steps/{action}?uniqueKey=doc&partitionKey={customer}"
