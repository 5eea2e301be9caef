"""Publishes a pipeline's jobs with its token, and records the plan of each publish that was not refused.

A publish is never retried, because its idempotency key may be forgotten within seconds.
"""

import asyncio
from itertools import count

from chaos.clients.workloads import RETRY_SECONDS, Clients
from chaos.pipeline.cases import Case
from chaos.pipeline.plans import CELERY, SOUND, STAGES, Plan, Planned, Tree, plans_of

KEEP_OUTCOME_MS = 86_400_000
PUBLISH_DELAY_MS, FORWARD_DELAY_MS = 4000, 300
FILL_BYTES_PER_SECOND = 8 << 20
"""Each stage is filled at most this fast, because a node measures its disk only twice a second."""
FILL_COUNT_MAX = 1000
"""A stage that takes this many publishes for each unit of the scale has no limit, and the run is void."""
REFILL_SECONDS = 0.1


class Publishers:
    """One publisher for each stage."""

    def __init__(self, clients: Clients, prefix: str, secret: str, case: Case, scale: int, work_ms: int) -> None:
        self._clients = clients
        self._prefix = prefix
        self._secret = secret
        self._case = case
        self._scale = scale
        self._work_ms = work_ms
        self._plans = {
            stage: plans_of(stage, scale, has_kill=case.has_kills, has_poison=case.has_poison) for stage in STAGES
        }
        self._refused: dict[str, Plan] = {}
        """The plan of each stage that was refused last, which is published next."""
        self._counts = {stage: count() for stage in STAGES}
        self.kept: dict[str, Planned] = {}
        """The jobs whose outcome the cluster or Celery's backend must keep."""

    async def fill(self) -> None:
        """Publishes until every stage refuses even a job without padding.

        They all use one node, because a token's quota is overshot by what the other nodes accept within a second.
        """
        node = self._clients.any_node()
        await asyncio.gather(*(self._fill(stage, node) for stage in STAGES))

    async def keep_full(self, stage: str) -> None:
        """Publishes to any node whenever there is room, until this is cancelled."""
        client = self._clients.new_client()
        while True:
            # A publish that is under way must still record its plan.
            publish = asyncio.ensure_future(self._next(client, stage, self._clients.any_node(), self._case.job_bytes))
            try:
                await asyncio.shield(publish)
            finally:
                await publish
            await asyncio.sleep(REFILL_SECONDS)

    async def has_room(self, stage: str) -> bool:
        """Publishes one job of full size, and returns whether it was accepted."""
        clients = self._clients
        kind, _ = await self._publish(clients.new_client(), SOUND[stage][0], clients.any_node(), self._case.job_bytes)
        return kind == "ok"

    async def _fill(self, stage: str, node: str) -> None:
        client, size = self._clients.new_client(), self._case.job_bytes
        for _ in range(FILL_COUNT_MAX * self._scale):
            kind, limit = await self._next(client, stage, node, size)
            if limit == self._case.refusal:
                if not size:
                    return
                size //= 4
            else:
                await asyncio.sleep(size / FILL_BYTES_PER_SECOND if kind == "ok" else RETRY_SECONDS)

    async def _next(self, client: int, stage: str, node: str, size: int) -> tuple[str, str]:
        plan = self._refused.pop(stage, None) or next(self._plans[stage])
        kind, limit = await self._publish(client, plan, node, size)
        if kind == "fail":
            self._refused[stage] = plan
        return kind, limit

    async def _publish(self, client: int, plan: Plan, node: str, size: int) -> tuple[str, str]:
        """Returns the outcome, and the error code or quota that has refused the publish, if any."""
        clients, topic = self._clients, self._prefix + plan.stage
        v, number = clients.new_value(), next(self._counts[plan.stage])
        tree = Tree(plan, str(v), self._prefix, self._work_ms, FORWARD_DELAY_MS if self._case.has_delays else 0)
        body: dict[str, object] = {"message": tree.message | {"padding": "x" * size}}
        if is_kept := plan.stage != CELERY and number % 2 == 0:
            body["keepOutcomeMs"] = KEEP_OUTCOME_MS
        if self._case.has_delays and number % 3 != 0:
            body["delayMs"] = PUBLISH_DELAY_MS
        headers = {"Authorization": f"Bearer {self._secret}", "Idempotency-Key": f"k{v}"}
        clients.note("invoke", "publish", p=client, v=v, level=0, topic=topic, node=node)
        kind, reply, _ = await clients.request("POST", node, f"/v1/topics/{topic}/messages", json=body, headers=headers)
        if kind == "ok":
            offset = -1 if reply.get("offset") is None else reply["offset"]
            clients.note("ok", "publish", p=client, partition=reply["partitionID"], offset=offset)
        else:
            clients.note(kind, "publish", p=client, detail=str(reply.get("detail", ""))[:200])
        if kind != "fail":
            for job in tree.jobs:
                self._record(job, v, is_kept=is_kept or job.stage == CELERY)
        limit = self._case.refusal if self._case.refusal in reply.get("details", ()) else str(reply.get("code", ""))
        if limit == self._case.refusal:
            clients.note("info", "limit reached", detail=limit)
        return kind, limit

    def _record(self, job: Planned, v: int, *, is_kept: bool) -> None:
        if is_kept:
            self.kept[job.name] = job
        plan = {"mode": job.status, "attempt": job.tries, "result": job.result if is_kept else None}
        place = {"job": job.name, "v": v, "topic": self._prefix + job.stage, "parents": list(job.parents) or None}
        self._clients.note("info", "job" if job.is_forwarded else "task", **place, **plan)
