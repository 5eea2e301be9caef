"""HTTP clients that publish unique jobs to a topic which keeps moving between shards, and a worker that runs them.

Each key has one writer, which retries a publish until it is acknowledged, and sometimes repeats an earlier one. So the
responses say which content each job must run with. No replica may ever show two waiting jobs of a key, unless the
older one is past its `replaceWithinMs` (P28).
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from tests.sim.shards.groups import Groups, Reply
from tests.sim.world.cluster import Host
from tests.sim.world.time import US_PER_MS, Violation

FAMILY = "unique"
TOPIC = f"/v1/topics/{FAMILY}"
WITHIN_MS = 1500
OPTIONS = {
    "kept": {},
    "replaced": {"ifWaiting": "replace"},
    "bounded": {"ifWaiting": "replace", "replaceWithinMs": WITHIN_MS},
}
"""The keys, and the fields of their publishes."""
PUBLISH_PAUSE_S, PULL_PAUSE_S, RETRY_PAUSE_S = 0.8, 1.5, 0.15
REPEATS = 0.25
"""The probability that one of the latest publishes is sent again after its success."""
DRIFT = 0.9
"""At least this share of an elapsed time has passed in true time."""
DRAIN_PULLS_MAX = 200


@dataclass(slots=True)
class _Job:
    content: list[Any]
    """The key and the number of the last publish that has created or replaced it."""
    created_after_us: int
    is_delayed: bool
    may_be_cancelled: bool = False
    """Whether a later job of its key may have overtaken it."""


class UniqueJobs:
    def __init__(self, groups: Groups, random: Random, host: Callable[[], Host], *, has_true_clocks: bool) -> None:
        self._groups, self._random, self._host = groups, random, host
        self._has_true_clocks = has_true_clocks
        self._jobs: dict[str, _Job] = {}
        self._runs: defaultdict[str, list[Any]] = defaultdict(list)
        """The content of each delivery, by the id of its job."""
        self._pull_failed_us = 0
        """When a pull last failed. It may have leased jobs all the same."""

    async def play(self, is_over: Callable[[], bool]) -> None:
        """Works until the run is over, and then until all jobs have run. Raises: Violation."""
        await self._until_ok("PUT", TOPIC, {"retry": {"minMs": 0, "maxMs": 0}, "maxDeliveries": 1000})
        await asyncio.gather(self._work(is_over), *(self._write(key, is_over) for key in OPTIONS))
        for _ in range(DRAIN_PULLS_MAX):
            if all(job_id in self._runs or job.may_be_cancelled for job_id, job in self._jobs.items()):
                break
            await self._pull(50)
            await asyncio.sleep(RETRY_PAUSE_S)
        for job_id in sorted(self._jobs.keys() | self._runs.keys()):
            job, runs = self._jobs.get(job_id), self._runs[job_id]
            last = job and job.content
            has_ended = runs or (job and (job.may_be_cancelled or self._may_be_superseded(job)))
            if not has_ended or any(content != last for content in runs):
                raise Violation(f"the unique job {job_id} has run with {runs}, but its last content is {last}")

    def _may_be_superseded(self, job: _Job) -> bool:
        """Whether the job's delivery may have been lost, and its replacement has run instead of its redelivery."""
        key, number = job.content
        has_successor = any(each[0] == key and each[1] > number for runs in self._runs.values() for each in runs)
        return bool(OPTIONS[key]) and has_successor and self._pull_failed_us > job.created_after_us

    async def _until_ok(self, method: str, path: str, body: object, lines: str = "") -> Reply:
        while not (reply := await self._groups.request(self._host(), method, path, body, lines)).is_done:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_PAUSE_S)
        return reply

    async def _write(self, key: str, is_over: Callable[[], bool]) -> None:
        random, sent = self._random, []
        while not is_over():
            content, began_us = [key, len(sent)], self._groups.world.now_us
            body = {"message": content, "uniqueKey": key, "delayMs": random.choice((0, 0, 1000)), **OPTIONS[key]}
            send = partial(self._until_ok, "POST", f"{TOPIC}/messages", body, f"Idempotency-Key: {key}-{len(sent)}\r\n")
            sent.append((send, told := _told(await send())))
            self._note(*told, _Job(content, began_us, is_delayed=bool(body["delayMs"])))
            self._check_replicas()
            if random.random() < REPEATS:
                send, told = random.choice(sent[-3:])
                if (again := _told(await send())) != told:
                    raise Violation(f"a publish of the unique key {key} was answered with {told}, and then {again}")
            await asyncio.sleep(random.expovariate(1 / PUBLISH_PAUSE_S))

    def _note(self, job_id: str, uniqueness: str, new: _Job) -> None:
        key, old = new.content[0], self._jobs.get(job_id)
        merged = "replaced" if OPTIONS[key] else "kept"
        if uniqueness != ("created" if old is None else merged) or (old is not None and old.content[0] != key):
            raise Violation(f"the publish of {new.content} has {uniqueness} the unique job {job_id}, which was {old}")
        if old is None:
            self._jobs[job_id] = new
        elif uniqueness == "replaced":
            old.content, old.is_delayed = new.content, new.is_delayed
        if key == "bounded" and not (new.is_delayed and self._has_true_clocks):
            for other_id, other in self._jobs.items():
                other.may_be_cancelled |= other_id != job_id and other.content[0] == key and other.is_delayed

    async def _work(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            await asyncio.sleep(self._random.expovariate(1 / PULL_PAUSE_S))
            await self._pull(self._random.choice((1, 4)))

    async def _pull(self, count: int) -> None:
        path = f"{TOPIC}/consumers/worker"
        reply = await self._groups.request(self._host(), "POST", f"{path}/pull", {"max": count, "leaseMs": 2000})
        if reply.status == 200:
            for each in reply.body["deliveries"]:
                self._runs[each["id"]].append(each["message"])
            leases = [each["lease"]["id"] for each in reply.body["deliveries"]]
            await self._groups.request(self._host(), "POST", f"{path}/ack", {"ack": leases})
        elif reply.status != 204:
            self._pull_failed_us = self._groups.world.now_us

    def _check_replicas(self) -> None:
        for group in self._groups.groups.values():
            for host in group.live_hosts():
                waiting: defaultdict[str, list[str]] = defaultdict(list)
                group.read_as(host, partial(_list_waiting, host, waiting))
                for key, ids in waiting.items():
                    if sum(not self._may_be_left(key, job_id) for job_id in ids) > 1:
                        raise Violation(f"on {host.name} the jobs {ids} of the unique key {key} wait together")

    def _may_be_left(self, key: str, job_id: str) -> bool:
        """Whether the job may have been too old for a replacement when the key's next job was created."""
        if key != "bounded" or job_id not in self._jobs:
            return False
        age_us = self._groups.world.now_us - self._jobs[job_id].created_after_us
        return not self._has_true_clocks or age_us >= DRIFT * WITHIN_MS * US_PER_MS


def _told(reply: Reply) -> tuple[str, str]:
    return reply.body["id"], reply.body["unique"]


def _list_waiting(host: Host, waiting: defaultdict[str, list[str]]) -> None:
    """Adds the ids of the jobs that are delayed or ahead of the worker's cursor on this node, by their keys."""
    views = host.node.node.engine.views()
    if (topic := views.state.topics.get(FAMILY)) is None:
        return
    cursors = topic.consumers["worker"].cursors.get(0) if "worker" in topic.consumers else None
    stored = views.peek(
        FAMILY, partition=0, offset=cursors[0].next_offset if cursors else 0, count=99, bytes_max=99_999
    )
    for each in (*stored, *(view.message for view in views.messages.delayed_from(FAMILY, 0, 0))):
        waiting[json.loads(each.message)[0]].append(each.id)
