"""A chord of Celery tasks on three nodes, while leaders and a worker are killed."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery
from kombu import pools

from tests.cluster.support.celery_workers import worker
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import until

COUNT = int(os.environ.get("TASKS", "1000"))
"""`.ci/run celery-kills` runs 10,000 tasks."""
TASKS = [f"low{number}" if number % 3 else f"high{number}" for number in range(COUNT)]
CALLERS = 8
PREFETCH = 8
HELD = 2 * PREFETCH
"""The number of tasks that one worker holds."""
LATE_MAX = 5 * HELD
"""This many urgent tasks may finish late: those of the killed worker, those of two pulls whose responses were lost with
the leader, and those that both surviving workers hold when the urgent ones run out."""


async def test_every_task_runs_urgent_ones_first_and_the_body_once_although_a_worker_and_two_leaders_are_killed(
    cluster: Cluster, tmp_path: Path
) -> None:
    broker = "falconq://" + ",".join(node.url.removeprefix("http://") for node in cluster.running) + "//"
    done, log = tmp_path / "done", tmp_path / "log"
    done.touch()
    with Celery(broker=broker, backend=broker, set_as_current=False) as app, ThreadPoolExecutor(CALLERS) as callers:
        # These are the steps of `chord(header)(body)`, which would send the header from one thread.
        body = app.signature("join", task_id="body")
        app.backend.apply_chord(("header", [app.AsyncResult(text) for text in TASKS]), body)

        def call(text: str) -> None:
            app.send_task(
                "note", (text,), task_id=text, group_id="header", chord=body, priority=9 * text.startswith("high")
            )

        call(TASKS[0])  # Celery creates its pools with the first call, without a lock.
        calls = [asyncio.wrap_future(callers.submit(call, text)) for text in TASKS[1:]]
        await calls[COUNT // 2]
        first = await cluster.leader()
        first.kill()
        await asyncio.gather(*calls)
        pools.reset()
        app.backend.client.close()
    first.start()
    await cluster.wait_ready()

    def reaches(count: int) -> Callable[[], Awaitable[bool]]:
        async def probe() -> bool:
            text = done.read_text()
            return text.count("\n") >= count and len({*text.split("\n")[:-1]}) >= count

        return probe

    async def is_drained() -> bool:
        return app.AsyncResult("body").ready() and not app.backend.client.topic("celery").stored_count

    environment = os.environ | {"BROKER": broker, "BACKEND": broker, "DONE": str(done)}
    options = ("--prefetch-multiplier", str(PREFETCH))
    with (
        worker("one", environment, log, *options) as kill,
        worker("two", environment, log, *options),
    ):
        await until(f"a tenth of the tasks is done; see {log}", reaches(COUNT // 10))
        kill()
        (await cluster.leader()).kill()
        assert not await reaches(COUNT)()
        with worker("three", environment, log, *options):
            for count in (*range(250, COUNT, 250), COUNT):
                await until(f"{count} tasks are done; see {log}", reaches(count))
            with app.backend.client:
                await until(f"the body and all repeated tasks are done; see {log}", is_drained)
                assert app.AsyncResult("body").result == TASKS
    assert done.with_name("joined").read_text() == "joined\n"
    seen = done.read_text().split()
    assert {*seen} == {*TASKS}
    levels = [text[0] for text in dict.fromkeys(seen)]
    late_count = levels[levels.index("l") :].count("h")
    print(f"{len(seen) - COUNT} tasks ran twice; {late_count} urgent ones ended after the first other one")
    assert late_count <= LATE_MAX
