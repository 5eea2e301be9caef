"""A script that starts a worker needs a main guard only if its handlers use a process pool, and is told so."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from falconq_cluster.client import Client
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

SCRIPT = """
import asyncio, math, multiprocessing, os, signal, sys
from concurrent.futures import ProcessPoolExecutor
from falconq_cluster.client import AsyncClient, Client, Handlers, Queue

TOPIC, METHOD = os.environ["TOPIC"], os.environ["METHOD"]
handlers = Handlers()

@handlers.on(Queue(TOPIC, int, int))
def factorial(job):
    os.write(1, b"%d " % os.getpid())  # The writes of two threads in `print` could mix.
    if not METHOD:
        return math.factorial(job.message)
    with ProcessPoolExecutor(1, multiprocessing.get_context(METHOD)) as pool:
        return pool.submit(math.factorial, job.message).result()

"""
STARTS = {
    "handlers": "handlers.run(Client.from_env())",
    "asyncio": "asyncio.run(handlers.run(AsyncClient.from_env(), signals=[signal.SIGTERM]))",
    "worker": "handlers.workers(Client.from_env())[0].run()",
    "drain": "handlers.drain(Client.from_env())",
}
GUARD = 'if __name__ == "__main__":'
JOB_COUNT = 2


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@contextmanager
def running(command, folder, variables):
    with (folder / "output").open("w") as output, (folder / "errors").open("w") as errors:
        process = subprocess.Popen(
            command, env=os.environ | variables, stdout=output, stderr=errors, start_new_session=True
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture
def run_script(url, tmp_path):
    """Gives a function that runs the script with this last line, and returns its jobs and its standard error."""

    def run(last_line, method):
        topic, script = tmp_path.name, tmp_path / "script.py"
        script.write_text(SCRIPT + last_line)
        variables = {"FALCONQ_URL": url, "TOPIC": topic, "METHOD": method}
        with Client(url, timeout_s=DEADLINE_SECONDS) as client:
            client.put_topic(topic, {"maxDeliveries": 1})
            ids = [client.publish(topic, 4, keep_outcome_ms="1h").id for _ in range(JOB_COUNT)]
            with running([sys.executable, script], tmp_path, variables) as process:
                wait_for("all jobs have ended", lambda: all(client.job(topic, each).ended for each in ids))
                process.terminate()
                process.wait(DEADLINE_SECONDS)
            jobs = [client.job(topic, each) for each in ids]
        assert (tmp_path / "output").read_text().split() == [str(process.pid)] * JOB_COUNT, "another worker has run"
        return jobs, (tmp_path / "errors").read_text()

    return run


@pytest.mark.parametrize("start", STARTS)
def test_a_script_without_a_process_pool_needs_no_guard(run_script, start):
    jobs, _ = run_script(STARTS[start], "")
    assert [job.result for job in jobs] == [24] * JOB_COUNT


@pytest.mark.parametrize(("start", "method"), [*((each, "forkserver") for each in STARTS), ("handlers", "spawn")])
def test_without_a_guard_jobs_that_use_a_process_pool_fail_at_once_with_the_remedy(run_script, start, method):
    jobs, errors = run_script(STARTS[start], method)
    assert [job.status for job in jobs] == ["dead"] * JOB_COUNT
    assert f"put the code that starts the worker under `{GUARD}`" in errors


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_with_the_guard_those_jobs_succeed(run_script, method):
    jobs, _ = run_script(f"{GUARD}\n    {STARTS['handlers']}", method)
    assert [job.result for job in jobs] == [24] * JOB_COUNT


def test_a_supervisor_does_not_start_in_a_child_of_multiprocessing_either(tmp_path):
    (script := tmp_path / "manage.py").write_text(
        "import multiprocessing\n"
        "from falconq_cluster.supervisor import command\n"
        f"{GUARD}\n"
        "    multiprocessing.get_context('spawn').Process().start()\n"
        "else:\n"
        "    command.run(['missing:handlers'])\n"
    )
    done = subprocess.run(
        [sys.executable, script], capture_output=True, text=True, timeout=DEADLINE_SECONDS, check=False
    )
    assert f"under `{GUARD}`" in done.stderr
