"""Celery, Dramatiq and Taskiq applications behind nginx, while the leader is killed and the whole cluster is away."""

from __future__ import annotations

import asyncio
import json
from contextlib import ExitStack, suppress

import dramatiq
from celery import Celery
from dramatiq.errors import BrokerConnectionError
from kombu.exceptions import OperationalError
from taskiq.exceptions import SendTaskError
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import AsyncClient
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.nginx import nginx
from tests.cluster.task_apps.work import FAILS_IN_OUTAGE, recorded, worker
from tests.cluster.waiting import until

COUNT = 1000
OUTAGE_S = 40
"""This is longer than the deadline of a request, so sending a task or a retry fails."""
PROXY = "location / { proxy_pass http://falconq; proxy_set_header Host $http_host; }"
WORKERS = {
    "celery": "celery -A tests.cluster.task_apps.celery_app worker -c 2",
    "dramatiq": "dramatiq tests.cluster.task_apps.dramatiq_app --processes 1 --threads 4",
    "taskiq": "taskiq worker tests.cluster.task_apps.taskiq_app:broker --workers 1 --max-async-tasks 4",
}
NUMBER_OF = {
    "celery": lambda message: json.loads(message["body"])[0][0],
    "dramatiq": lambda message: json.loads(message)["args"][0],
    "taskiq": lambda message: json.loads(message)["args"][0],
}


async def test_every_task_that_was_sent_succeeds_or_is_a_dead_letter(cluster, tmp_path):
    nodes = [node.url for node in cluster.running]
    sent = dict.fromkeys(WORKERS, 0)
    allowed = COUNT // 3

    async def send_all(library, send):
        async def is_allowed():
            return sent[library] < allowed

        while sent[library] < COUNT:
            await until(f"{library} may send more", is_allowed)
            with suppress(OperationalError, BrokerConnectionError, SendTaskError):
                await send(sent[library])
                sent[library] += 1

    def all_ran(count):
        async def probe():
            lines = set(recorded(tmp_path))
            return all(
                f"{library} {count + 1}" in lines and (tmp_path / f"{library}-{FAILS_IN_OUTAGE}").exists()
                for library in WORKERS
            )

        return probe

    with ExitStack() as stack:
        url = stack.enter_context(nginx(tmp_path, nodes, PROXY))
        processes = [stack.enter_context(worker(command, url, tmp_path)) for command in WORKERS.values()]
        app = stack.enter_context(Celery(broker=url.replace("http", "falconq"), set_as_current=False))
        stack.callback(app.pool.force_close_all)
        actors, tasks = DramatiqBroker(url), TaskiqBroker(url)
        stack.callback(actors.close)
        senders = {
            "celery": lambda number: asyncio.to_thread(app.send_task, "work", (number,)),
            "dramatiq": lambda number: asyncio.to_thread(
                actors.enqueue, dramatiq.Message("dramatiq", "work", (number,), {}, {})
            ),
            "taskiq": AsyncKicker("work", tasks, {}).kiq,
        }
        async with asyncio.TaskGroup() as sending:
            for library, send in senders.items():
                sending.create_task(send_all(library, send))
            await until(f"all workers run tasks; see {tmp_path}", all_ran(COUNT // 10))
            allowed = COUNT * 2 // 3
            leader = await cluster.leader()
            leader.kill()
            await until(f"tasks run without the leader; see {tmp_path}", all_ran(COUNT // 2))
            allowed = COUNT
            cluster.kill_all()
            (tmp_path / "outage").touch()
            await asyncio.sleep(OUTAGE_S)
            cluster.start()
        await tasks.shutdown()

        wanted = {f"{library} {number}" for library in WORKERS for number in range(COUNT)}
        async with AsyncClient(nodes) as client:

            async def is_accounted_for():
                assert [process.poll() for process in processes] == [None] * 3, f"a worker ended; see {tmp_path}"
                missing = wanted.difference(recorded(tmp_path))
                for library, number_of in NUMBER_OF.items():
                    letters = (await client.dead_letters(library, count=COUNT)).dead_letters
                    missing -= {f"{library} {number_of(letter.message)}" for letter in letters}
                return not missing

            await until(f"every task has succeeded or is a dead letter; see {tmp_path}", is_accounted_for)
    lines = recorded(tmp_path)
    print(f"{len(wanted - set(lines))} tasks are dead letters, and {len(lines) - len(set(lines))} succeeded twice.")
