"""Declares, observes and deletes the topics of one pipeline, with the admin token."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Mapping
from http import HTTPStatus
from typing import Any

from chaos.clients.workloads import RETRY_SECONDS, Clients
from chaos.judge.pipeline import DEAD, FAILED, SUCCEEDED, UNFINISHED
from chaos.pipeline.cases import Case
from chaos.pipeline.plans import CELERY, MAX_DELIVERIES, STAGES, Planned, name_in

QUEUE = {"workQueue": True, "maxDeliveries": MAX_DELIVERIES, "retry": {"minMs": 100, "maxMs": 200}}
RESULTS = f"{CELERY}.results"
RESULTS_SETTINGS = {"levels": ["result"], "autoCreateConsumers": False}
"""Celery's backend would create its topic with these settings."""
STATUSES = {"acked": SUCCEEDED, "SUCCESS": SUCCEEDED, "FAILURE": FAILED}
"""The judge's words for the statuses of the cluster and of Celery."""
UNKNOWN = "unknown"
ERROR_CHARS = 200


class Queues:
    """The topics that begin with `prefix`. A stage's queue and its consumer have the stage's name."""

    def __init__(self, clients: Clients, prefix: str, patience: float) -> None:
        self._clients = clients
        self.prefix = prefix
        self._patience = patience

    async def declare(self, case: Case, window_ms: int) -> str:
        """Creates the topics with paused consumers, and returns the secret of a token for them."""
        window = {"dedupeWindowMs": window_ms}
        await self._call("PUT", self._path(RESULTS), json=RESULTS_SETTINGS | window)
        for stage in STAGES:
            await self._call("PUT", self._path(stage), json={**QUEUE, "leaseMs": case.lease_ms, **window, **case.topic})
            await self._call("PUT", self._consumer(stage), json={})
            await self._call("POST", f"{self._consumer(stage)}/pause")
        roles = [f"{role}:{self.prefix}*" for role in ("publish", "consume", "manage")]
        secret = f"secret-of-{self.prefix}pipeline"
        token = {"name": self.prefix.rstrip("."), "roles": roles, "quotas": dict(case.token), "secret": secret}
        await self._call("POST", "/v1/tokens", json=token)
        return secret

    async def resume(self, stage: str) -> None:
        await self._call("POST", f"{self._consumer(stage)}/resume")

    async def in_flight_count(self) -> int:
        return sum([(await self._read(self._consumer(stage)))["inFlight"] for stage in STAGES])

    async def stored_count(self) -> int:
        """Counts the unfinished jobs. It reads in the direction in which they move, so it misses none."""
        stored = [(await self._read(self._path(stage)))["stored"] for stage in STAGES]
        return sum(each["messages"] + each["delayed"] for each in stored)

    async def outcomes(self, kept: Mapping[str, Planned], ids: Mapping[str, str]) -> dict[str, dict[str, Any]]:
        """Reads the outcomes of the jobs that are still stored, of the dead letters, and of the kept jobs."""
        outcomes: dict[str, dict[str, Any]] = {}
        for stage in STAGES:
            for status in (*UNFINISHED, DEAD):
                outcomes |= {name_in(job["message"]): job async for job in self._listed(stage, status)}
        for name, job in kept.items():
            if name in outcomes:
                continue
            if job.stage == CELERY:
                outcomes[name] = await self._task_state(name)
            elif name in ids:
                outcomes[name] = await self._read(f"{self._path(job.stage)}/messages/{ids[name]}")
        return outcomes

    def record(self, outcomes: Mapping[str, Mapping[str, Any]]) -> None:
        for name, found in outcomes.items():
            status = found.get("status", UNKNOWN)
            error = str(found.get("resultError") or found.get("error") or found.get("reason") or "")
            facts = {"attempt": found.get("tries") or -1, "result": found.get("result"), "detail": error[:ERROR_CHARS]}
            self._clients.note("info", "outcome", job=name, mode=STATUSES.get(status, status), **facts)
        self._clients.note("info", "audited")

    async def delete(self) -> None:
        """Frees all room for the next pipeline on this cluster."""
        for name in (*STAGES, *(f"{stage}.dead" for stage in STAGES), RESULTS):
            await self._call("DELETE", self._path(name))

    async def _task_state(self, name: str) -> dict[str, Any]:
        found = await self._read(f"{self._path(RESULTS)}/unique", key=f"celery-task-meta-{name}")
        if not found:
            return {}
        state = json.loads(found["message"])
        return {"status": state["status"], "result" if state["status"] == "SUCCESS" else "error": state["result"]}

    async def _listed(self, stage: str, status: str) -> AsyncIterator[dict[str, Any]]:
        place: dict[str, str] = {}
        while True:
            page = await self._read(f"{self._consumer(stage)}/jobs", status=status, **place)
            for job in page["jobs"]:
                yield job
            if not page["next"]:
                return
            place = {"after": page["next"]}

    def _path(self, name: str) -> str:
        return f"/v1/topics/{self.prefix}{name}"

    def _consumer(self, stage: str) -> str:
        return f"{self._path(stage)}/consumers/{stage}"

    async def _read(self, path: str, **query: str) -> dict[str, Any]:
        return await self._call("GET", path, params={"consistency": "linearizable", **query})

    async def _call(self, method: str, path: str, **arguments: Any) -> dict[str, Any]:
        """Retries through an outage, and returns the body, which is empty after 404.

        Raises: TimeoutError, or RuntimeError if the request is wrong.
        """
        end = time.monotonic() + self._patience
        while True:
            kind, body, _ = await self._clients.request(method, self._clients.any_node(), path, **arguments)
            if kind == "ok":
                return body
            if body.get("status") == HTTPStatus.NOT_FOUND:
                return {}
            if body.get("retryable") is False and body["status"] < HTTPStatus.INTERNAL_SERVER_ERROR:
                raise RuntimeError(f"{method} {path} was refused: {body['detail']}")
            if time.monotonic() > end:
                raise TimeoutError(f"waited {self._patience:.0f} s until {method} {path} succeeds: {body['detail']}")
            await asyncio.sleep(RETRY_SECONDS)
