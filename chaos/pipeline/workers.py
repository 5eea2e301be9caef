"""Runs a pipeline's workers as a service manager would, and records their runs and deaths in the history.

A worker finds its settings as JSON in the variable `PIPELINE`. It writes a line of JSON for each event to the pipe
whose descriptor is in `PIPELINE_REPORTS`: `ready`, `run begins`, `run ends`, and `hangs`, upon which it is killed with
all its children. A worker that has ended is replaced by one with another name.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from chaos.clients.workloads import Clients
from chaos.cluster.pods import RESTART_SECONDS, ROOT
from chaos.pipeline.plans import CELERY, PYTHON, TYPESCRIPT

TYPESCRIPT_PROGRAM = Path(__file__).with_name("typescript_worker.mjs")


class Workers:
    """One worker for each stage."""

    def __init__(self, clients: Clients, typescript: list[str], logs: Path) -> None:
        """`typescript` is the command of that worker, and `logs` is the directory for the workers' output."""
        self._clients = clients
        self._logs = logs
        self._commands = {
            PYTHON: [sys.executable, "-m", "chaos.pipeline.python_worker"],
            TYPESCRIPT: typescript,
            CELERY: [sys.executable, "-m", "chaos.pipeline.celery_worker"],
        }
        self._ready: set[str] = set()
        self._ended: set[str] = set()
        self.ids: dict[str, str] = {}
        """Maps the name of each job that has run to its id in the cluster, which is empty for a Celery task."""

    async def are_ready(self) -> bool:
        """Raises: RuntimeError if a worker has ended before it was ever ready."""
        for stage in self._ended - self._ready:
            raise RuntimeError(f"the {stage} worker can't start; its log is in {self._logs}")
        return self._ready == self._commands.keys()

    async def supervise(self, stage: str, settings: Mapping[str, Any]) -> None:
        """Runs the stage's worker until this is cancelled."""
        note, topic = self._clients.note, settings["topic"]
        for number in count(1):
            name, death = f"{stage}-{number}", "worker exited"
            async with self._started(stage, name, settings) as (process, reports):
                async for line in reports:
                    report = json.loads(line)
                    if report["event"] == "hangs":
                        death = "worker killed"
                        _kill(process)
                    else:
                        self._record(stage, name, report)
            note("info", death, node=name, topic=topic)
            self._ended.add(stage)
            await asyncio.sleep(RESTART_SECONDS)

    def _record(self, stage: str, name: str, report: Mapping[str, Any]) -> None:
        if report["event"] == "ready":
            self._ready.add(stage)
        elif report["event"] == "run begins":
            self.ids[report["job"]] = report["id"]
            self._clients.note("info", "run begins", job=report["job"], node=name, attempt=report["deliveryCount"])
        else:
            self._clients.note("info", "run ends", job=report["job"], node=name)

    @asynccontextmanager
    async def _started(
        self, stage: str, name: str, settings: Mapping[str, Any]
    ) -> AsyncIterator[tuple[subprocess.Popen[bytes], asyncio.StreamReader]]:
        """Yields a new worker and its reports, which end when it and all its children have ended."""
        ours, theirs = os.pipe()
        environment = {name: value for name, value in os.environ.items() if not name.startswith("FALCONQ_")}
        environment |= {"PIPELINE": json.dumps(settings), "PIPELINE_REPORTS": str(theirs), "C_FORCE_ROOT": "1"}
        with (self._logs / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(  # noqa: ASYNC220 (It returns at once.)
                self._commands[stage],
                env=environment,
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[theirs],
                start_new_session=True,
            )
        os.close(theirs)
        try:
            reports = asyncio.StreamReader()
            pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(reports), os.fdopen(ours, "rb")
            )
            try:
                yield process, reports
            finally:
                pipe.close()
        finally:
            _kill(process)
            process.wait(20)


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
