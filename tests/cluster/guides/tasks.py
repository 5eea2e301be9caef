"""The programs of docs/tasks.md, with the workers of Dramatiq and Taskiq, on one real node."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from falconq_cluster.client import AsyncClient
from falconq_cluster.tasks.queues import message_of, task_of
from tests.cluster.pages import DOCS, FENCED
from tests.cluster.single import single_node
from tests.cluster.waiting import until
from tests.deploy.tools import run, running

WORKERS = {
    "dramatiq": "jobs --processes 1 --threads 1",
    "taskiq": "worker jobs:broker --workers 1 --max-async-tasks 1",
}


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.mark.parametrize(("library", "topic"), [("dramatiq", "default"), ("taskiq", "taskiq")])
async def test_urgent_tasks_run_first_delayed_ones_wait_and_what_is_no_task_is_a_dead_letter(
    url: str, tmp_path: Path, library: str, topic: str
) -> None:
    [program] = [text for _, text in FENCED.findall((DOCS / "tasks.md").read_text()) if library in text]
    (tmp_path / "jobs.py").write_text(re.sub(r"http://localhost:808\d", url, program))
    run(sys.executable, tmp_path / "jobs.py")
    log = tmp_path / "log"
    command = ["env", f"--chdir={tmp_path}", sys.executable, "-m", library, *WORKERS[library].split()]
    async with AsyncClient(url) as client:
        await client.publish(topic, 17)

        async def is_done() -> bool:
            consumer = await client.consumer(topic, library)
            return (consumer.lag_count, consumer.in_flight, consumer.returned) == (0, 0, 0)

        with log.open("ab") as file, running(command, output=file):
            await until(f"all that is due is settled; see {log}", is_done)
        assert re.findall(r"hello\s+(\w+)", log.read_text()) == ["urgent", "plain"]
        assert [letter.message for letter in (await client.dead_letters(topic)).dead_letters] == [17]


@pytest.mark.parametrize("task", [b'{"base64": "x"}', b"\x80\x04pickle"])
def test_a_task_keeps_its_bytes(task: bytes) -> None:
    assert task_of(message_of(task)) == task
