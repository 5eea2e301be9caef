"""The programs of docs/clients/tasks.md, with the workers of Dramatiq and Taskiq."""

import re
import sys
from pathlib import Path

from falconq_cluster.client import AsyncClient
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import fenced
from tests.cluster.support.waiting import until
from tests.deploy.tools import run, running

WORKERS = {
    "dramatiq": "jobs --processes 1 --threads 1",
    "taskiq": "worker jobs:broker --workers 1 --max-async-tasks 1",
}


async def follow_tasks(cluster: Cluster, folder: Path) -> None:
    for library, topic in (("dramatiq", "default"), ("taskiq", "taskiq")):
        (folder / library).mkdir()
        await urgent_tasks_run_first_and_what_is_no_task_is_a_dead_letter(cluster, folder / library, library, topic)


async def urgent_tasks_run_first_and_what_is_no_task_is_a_dead_letter(
    cluster: Cluster, folder: Path, library: str, topic: str
) -> None:
    [program] = [text for _, text in fenced("clients/tasks.md", cluster) if library in text]
    (folder / "jobs.py").write_text(program)
    run(sys.executable, folder / "jobs.py")
    log = folder / "log"
    command = ["env", f"--chdir={folder}", sys.executable, "-m", library, *WORKERS[library].split()]
    async with AsyncClient(cluster["n1"].url) as client:
        await client.publish(topic, 17)

        async def is_done() -> bool:
            consumer = await client.consumer(topic, library)
            return (consumer.lag_count, consumer.in_flight, consumer.returned) == (0, 0, 0)

        with log.open("ab") as file, running(command, output=file):
            await until(f"all that is due is settled; see {log}", is_done)
        assert re.findall(r"hello\s+(\w+)", log.read_text()) == ["urgent", "plain"]
        assert [letter.message for letter in (await client.dead_letters(topic)).dead_letters] == [17]
