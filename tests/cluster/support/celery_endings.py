"""Runs the tasks of task_apps/endings_app.py, and tells how each has ended."""

from contextlib import contextmanager
from itertools import count
from typing import NamedTuple

from celery import Celery
from kombu import pools

from falconq_cluster.client import Client
from falconq_cluster.tasks.queues import QUEUE_SETTINGS
from tests.cluster.support.task_apps.work import recorded, worker
from tests.cluster.support.waiting import wait_for

OPTIONS = {"soft_limit": {"soft_time_limit": 0.5}, "hard_limit": {"time_limit": 0.5}, "expires": {"expires": 1e-6}}


class End(NamedTuple):
    runs: int
    state: str
    errbacks: int


class Application:
    """The caller's side. A task's name is also its id. `client` is None with Redis."""

    def __init__(self, app, url, folder, client):
        self.app, self.url, self.folder, self.client = app, url, folder, client
        self.topic, self._numbers = f"{folder.name}.celery", count()

    def workers(self, options, **environment):
        return worker(f"tests.cluster.support.task_apps.endings_app {options}", self.url, self.folder, **environment)

    def signature(self, name):
        task = "end_late" if name.startswith("requeues") else "end"
        errback = self.app.signature("errback")
        return self.app.signature(task, (name,), task_id=name, link_error=[errback], **OPTIONS.get(name, {}))

    def run(self, name):
        """Returns once a worker with a concurrency of 1 is done with the task."""
        self.signature(name).delay()
        if name != "expires":
            self.until(f"{name} runs", lambda: name in recorded(self.folder))
        if name == "terminated":
            self.app.control.revoke(name, terminate=True)
        if name.startswith("cold_shutdown"):  # Celery cancels only the tasks that it knows to have started.
            self.until(f"{name} is active", lambda: any((self.app.control.inspect(limit=1).active() or {}).values()))
            (self.folder / "active").touch()
        self.settle()
        self._pass_queue()
        self._pass_queue()  # The first may have been ahead of a retry.

    def settle(self):
        if self.client is not None:
            self.until("all is settled", lambda: not self.client.topic(self.topic).stored_count)

    def _pass_queue(self):
        """Waits until a new task has run. Each new worker gets another, because Redis loses those of a killed one."""
        name, sent_for = f"note{next(self._numbers)}", None

        def has_run():
            nonlocal sent_for
            if (worker_count := recorded(self.folder).count("worker")) != sent_for:
                self.app.send_task("note", (name,), ignore_result=True)
                sent_for = worker_count
            return name in recorded(self.folder)

        self.until("a later task has run", has_run)

    def until(self, what, condition):
        wait_for(f"{what}; see {self.folder}", condition)

    def end_of(self, name):
        lines = recorded(self.folder)
        return End(lines.count(name), self.app.backend.get_state(name), lines.count(f"errback {name}"))

    def dead_letters(self):
        """Returns the reason of each by its task's name."""
        letters = self.client.dead_letters(self.topic).dead_letters
        return {each.message["headers"]["id"]: each.reason for each in letters}


@contextmanager
def on_redis(url, folder):
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        yield Application(app, url, folder, None)
        pools.reset()


@contextmanager
def on_falconq(node_url, folder, **settings):
    url = f"{node_url}/{folder.name}"
    address = url.replace("http", "falconq")
    with Celery(broker=address, backend=address, set_as_current=False) as app, Client(node_url) as client:
        application = Application(app, url, folder, client)
        client.put_topic(application.topic, QUEUE_SETTINGS | {"retry": {"minMs": 10, "maxMs": 10}} | settings)
        try:
            yield application
        finally:
            pools.reset()
            app.backend.client.close()
