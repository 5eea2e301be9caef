"""Celery, Dramatiq and Taskiq applications behind nginx, while the leader is killed and the whole cluster is down."""

import asyncio
import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress

import dramatiq
from celery import Celery
from kombu import pools
from kombu.exceptions import OperationalError
from taskiq.exceptions import SendTaskError
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import AsyncClient
from falconq_cluster.tasks.dramatiq import BrokerConnectionError, DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.nginx import nginx
from tests.cluster.support.task_apps.work import FAILS_IN_OUTAGE, recorded, worker
from tests.cluster.support.waiting import until

COUNT = int(os.environ.get("TASKS", "300"))
"""`.ci/run task-outage` runs 1,000 tasks for each framework."""
SENDERS = 8
"""Concurrent publishes share their syncs, which keeps the test short on a slow disk."""
OUTAGE_S = 40
"""This is longer than the deadline of a request, so sending a task or a retry fails."""
PHASE_S = 600
"""Running a thousand tasks takes minutes on a busy machine. This only bounds a test that fails."""
PROXY = "location / { proxy_pass http://falconq; proxy_set_header Host $http_host; }"
WORKERS = {
    "celery": "celery -A tests.cluster.support.task_apps.celery_app worker -c 2",
    "dramatiq": "dramatiq tests.cluster.support.task_apps.dramatiq_app --processes 1 --threads 4",
    "taskiq": "taskiq worker tests.cluster.support.task_apps.taskiq_app:broker --workers 1 --max-async-tasks 4",
}
NUMBER_OF = {
    "celery": lambda message: json.loads(message["body"])[0][0],
    "dramatiq": lambda message: json.loads(message)["args"][0],
    "taskiq": lambda message: json.loads(message)["args"][0],
}


async def test_every_task_that_was_sent_succeeds_or_is_a_dead_letter(cluster, tmp_path):
    nodes = [node.url for node in cluster.running]
    unsent = {library: iter(range(COUNT)) for library in WORKERS}
    # A third of the tasks is sent at the start, a third as the leader is killed, and a third in the outage.
    phases = [asyncio.Event() for _ in range(3)]

    async def send_all(library, send):
        for number in unsent[library]:
            await phases[3 * number // COUNT].wait()
            while True:
                with suppress(OperationalError, BrokerConnectionError, SendTaskError):
                    await send(number)
                    break

    def all_ran(count):
        async def probe():
            lines = set(recorded(tmp_path))
            return all(
                f"{library} {count + 1}" in lines and (tmp_path / f"{library}-{FAILS_IN_OUTAGE}").exists()
                for library in WORKERS
            )

        return probe

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(3 * SENDERS))
    async with AsyncExitStack() as stack:
        url = stack.enter_context(nginx(tmp_path, nodes, PROXY))
        processes = [stack.enter_context(worker(command, url, tmp_path)) for command in WORKERS.values()]
        app = stack.enter_context(Celery(broker=url.replace("http", "falconq"), set_as_current=False))
        stack.callback(pools.reset)
        # Kombu creates its pools without a lock. Threads would each create one, and only the last would be closed.
        assert app.producer_pool.connections is app.pool
        actors, tasks = DramatiqBroker(url), TaskiqBroker(url)
        stack.callback(actors.close)
        stack.push_async_callback(tasks.shutdown)
        senders = {
            "celery": lambda number: asyncio.to_thread(app.send_task, "work", (number,)),
            "dramatiq": lambda number: asyncio.to_thread(
                actors.enqueue, dramatiq.Message("dramatiq", "work", (number,), {}, {})
            ),
            "taskiq": AsyncKicker("work", tasks, {}).kiq,
        }
        async with asyncio.TaskGroup() as sending:
            for library, send in senders.items():
                for _ in range(SENDERS):
                    sending.create_task(send_all(library, send))
            phases[0].set()
            await until(f"all workers run tasks; see {tmp_path}", all_ran(COUNT // 10), timeout=PHASE_S)
            phases[1].set()
            leader = await cluster.leader()
            leader.kill()
            await until(f"tasks run without the leader; see {tmp_path}", all_ran(COUNT // 2), timeout=PHASE_S)
            phases[2].set()
            cluster.kill_all()
            (tmp_path / "outage").touch()
            await asyncio.sleep(OUTAGE_S)
            cluster.start()

        wanted = {f"{library} {number}" for library in WORKERS for number in range(COUNT)}
        async with AsyncClient(nodes) as client:

            async def is_accounted_for():
                assert [process.poll() for process in processes] == [None] * 3, f"a worker ended; see {tmp_path}"
                missing = wanted.difference(recorded(tmp_path))
                for library, number_of in NUMBER_OF.items():
                    letters = (await client.dead_letters(library, count=COUNT)).dead_letters
                    missing -= {f"{library} {number_of(letter.message)}" for letter in letters}
                return not missing

            await until(
                f"every task has succeeded or is a dead letter; see {tmp_path}", is_accounted_for, timeout=PHASE_S
            )
    lines = recorded(tmp_path)
    print(f"{len(wanted - set(lines))} tasks are dead letters, and {len(lines) - len(set(lines))} succeeded twice.")
