"""Starts each kind of worker as its users do, gives it jobs, and tells how those have ended."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from falconq_cluster.client import NoResult
from falconq_cluster.tasks.queues import QUEUE_SETTINGS
from tests.clients.tools import modules_with
from tests.clients.typescript import install
from tests.cluster.support.task_apps.work import ROOT, recorded
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

APPS = "tests.clients.endings"
TWO_TRIES = {"maxDeliveries": 2, "retry": {"minMs": 10, "maxMs": 10}}
REMEDY = "return instead"


class End(NamedTuple):
    tries: list[int]
    """The number of the try in each run."""
    status: str
    result: object = None
    """The result of a job that has succeeded, or `REMEDY` if the reason of its dead letter names that."""


class Worker:
    """Our own worker, whose jobs keep their outcomes."""

    keeps_results = True

    def __init__(self, kind, client, url, folder):
        self.kind = kind
        self.client = client
        self.folder = folder
        self.topic = f"{folder.name}.default"
        variables = {"FALCONQ_URL": url, "WORK": str(folder), "KIND": kind, "TOPIC": self.topic}
        self.environment = os.environ | variables | {"PYTHONPATH": str(ROOT)}
        self.ids = {}
        client.put_topic(self.topic, QUEUE_SETTINGS | TWO_TRIES)

    def command(self):
        if "processes" in self.kind:
            return python(f"falconq_cluster worker {APPS}.handlers_app:handlers")
        return python(f"{APPS}.handlers_app")

    def send(self, *names):
        for name in names:  # A batch has the jobs of one key, so each of these has a call of its own.
            self.ids[name] = self.client.publish(self.topic, name, partition_key=name, keep_outcome_ms="1h").id

    @contextmanager
    def running(self):
        """Runs the worker during the block, and then stops it as a deployment does."""
        with (self.folder / "output").open("ab") as output:
            process = subprocess.Popen(
                self.command(), cwd=ROOT, env=self.environment, stdout=output, stderr=output, start_new_session=True
            )
        try:
            yield
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def until(self, what, condition):
        wait_for(f"{what}; see {self.folder}", condition)

    def settle(self):
        def is_idle():
            topic = self.client.topic(self.topic)
            return not (topic.stored_count or topic.delayed_count)

        self.until("all jobs have ended", is_idle)

    def tries_of(self, name):
        return [int(line.split()[1]) for line in recorded(self.folder) if line.split()[0] == name]

    def end_of(self, name, topic=None):
        job = self.client.job(topic or self.topic, self.ids[name])
        if job.status != "acked":
            return End(self.tries_of(name), job.status, remedy_in(job.reason))
        try:
            return End(self.tries_of(name), job.status, job.result)
        except NoResult:
            return End(self.tries_of(name), job.status, NoResult)

    def output_of(self, command):
        done = subprocess.run(
            command, cwd=ROOT, env=self.environment, stdout=subprocess.PIPE, timeout=DEADLINE_SECONDS, check=True
        )
        return done.stdout.decode()


class TypeScriptWorker(Worker):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._program = shutil.copy(Path(__file__).with_name("handlers_app.mjs"), install(self.folder))
        self.environment["ZOD"] = str(modules_with("zod") / "zod/index.js")

    def command(self):
        return "node", self._program


class DjangoWorker(Worker):
    def command(self):
        return python(f"{APPS}.django_app falconq_worker --stop-s 0.1")

    def send(self, *names):
        result_ids = self.output_of([*python(f"{APPS}.django_app send"), *names]).split()
        self.ids |= {name: ".".join(each.split("-")[1:3]) for name, each in zip(names, result_ids, strict=True)}


class LibraryWorker(Worker):
    """A worker of Dramatiq or Taskiq. Their tasks keep no outcomes, and a retry is a new message."""

    keeps_results = False

    def command(self):
        if self.kind == "dramatiq":
            return python(f"dramatiq {APPS}.dramatiq_app --processes 1")
        return python(f"taskiq worker {APPS}.taskiq_app:broker --workers 1 --wait-tasks-timeout 0.1")

    def send(self, *names):
        self.output_of([*python(f"{APPS}.{self.kind}_app"), *names])

    def end_of(self, name):
        letters = self.client.dead_letters(self.topic).dead_letters
        reasons = [each.reason for each in letters if json.loads(each.message)["args"] == [name]]
        if self.kind == "taskiq":  # It acknowledges a task that has used up its tries, and stores the error.
            if f"error of {name}" not in recorded(self.folder):
                assert not reasons
                return End(self.tries_of(name), "acked")
            return End(self.tries_of(name), "dead", remedy_in("".join(reasons)))
        return End(self.tries_of(name), "dead" if reasons else "acked", remedy_in("".join(reasons)))


def python(arguments):
    return [sys.executable, "-m", *arguments.split()]


def remedy_in(reason):
    return REMEDY if REMEDY in (reason or "") else None


WORKERS = {
    "threads": Worker,
    "async": Worker,
    "processes": Worker,
    "async processes": Worker,
    "batches": Worker,
    "async batches": Worker,
    "typescript": TypeScriptWorker,
    "typescript batches": TypeScriptWorker,
    "django": DjangoWorker,
    "dramatiq": LibraryWorker,
    "taskiq": LibraryWorker,
}
