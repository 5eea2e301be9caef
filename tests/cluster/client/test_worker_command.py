"""`falconq worker` runs an application's workers as real processes, beside a real node."""

import itertools
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
import typer
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client, Queue
from falconq_cluster.supervisor.command import parser
from tests.clients.workers.harness import children_of
from tests.cluster.support.probes import status
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

APP = """
import contextvars, os, threading, time
from falconq_cluster.client import AsyncClient, Client, Handlers, Queue

TOPIC = os.environ["TOPIC"]
billing = Client.from_env().worker(TOPIC, "billing", concurrency=1, wait_ms=100, stop_s=3600)

@billing.handler
def bill(job):
    print(f"billed {job.message} in {os.getpid()}\\n", end="", flush=True)
    if job.message == "hang":
        threading.Event().wait()

async def mail() -> KnownOnlyToTypeCheckers:
    worker = AsyncClient.from_env().worker(TOPIC, "mail", wait_ms=100)

    @worker.handler
    async def send(job):
        print(f"mailed {job.message}\\n", end="", flush=True)

    return worker

handlers, nobody, session = Handlers(wait_ms=100), Handlers(), contextvars.ContextVar("session")
handlers.on(Queue(f"{TOPIC}.plain", int, int))(lambda job: job.message + 1)

@handlers.on(Queue(f"{TOPIC}.async", int, str))
async def greet(job):
    return session.get()

several = Handlers(stop_s=0.1)
several.on(Queue(f"{TOPIC}.idle", int, int))(lambda job: job.message + 1)

@several.on(Queue(f"{TOPIC}.busy", str, int))
@several.on(Queue(f"{TOPIC}.doomed", str, int))
def wait_for_file(job):
    print("waiting\\n", end="", flush=True)
    while not os.path.exists(job.message):
        time.sleep(0.01)
    return job.delivery_count

async def opened():
    session.set("open")
    yield handlers
    print("closed", flush=True)
"""
_numbers = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


@pytest.fixture
def topic(client):
    return client.put_topic(f"t{next(_numbers)}").name


@pytest.fixture
def start(node, topic, tmp_path):
    """Returns a function that starts the command in a process group of its own, with its output in `output`."""
    (tmp_path / "app.py").write_text(APP)

    def kill_group(process):
        for each in (process.pid, *children_of(process.pid)) if process.poll() is None else ():
            with suppress(ProcessLookupError):
                os.killpg(each, signal.SIGKILL)
        process.wait()
        print((tmp_path / "output").read_text())

    def started(*words):
        environment = os.environ | {"FALCONQ_URL": node.url, "TOPIC": topic, "PYTHONSAFEPATH": "1"}
        with (tmp_path / "output").open("ab") as file:
            command = [sys.executable, "-m", "falconq_cluster", "worker", *words]
            process = subprocess.Popen(
                command, cwd=tmp_path, env=environment, stdout=file, stderr=file, start_new_session=True
            )
        stack.callback(kill_group, process)
        return process

    with ExitStack() as stack:
        yield started


@pytest.fixture
def printed(tmp_path):
    """Returns a function that waits until the output has a text this many times, and returns the output."""

    def wait(text, count=1):
        wait_for(text, lambda: (tmp_path / "output").read_text().count(text) >= count)
        return (tmp_path / "output").read_text()

    return wait


def test_plain_and_async_workers_share_a_process_which_logs_and_stops(start, printed, client, topic):
    [port] = free_ports(1)
    process = start("app:billing", "app:mail", "--health-address", f"127.0.0.1:{port}")
    wait_for("the workers are ready", lambda: status(port, "/readyz") == 200)
    client.publish(topic, 1)
    printed("billed 1")
    printed("mailed 1")
    process.terminate()
    assert process.wait(DEADLINE_SECONDS) == 0
    assert "consumer mail has started" in printed("has stopped", 2)
    assert [(each.lag_count, each.in_flight) for each in client.consumers(topic, fresh=True)] == [(0, 0)] * 2


def test_deleting_a_queue_stops_no_worker(start, printed, client, topic, tmp_path):
    idle, busy, doomed = (Queue(f"{topic}.{name}", int | str, int) for name in ("idle", "busy", "doomed"))
    process = start("app:several")
    running, _ = (queue.publish(client, "go") for queue in (busy, doomed))
    printed("waiting", 2)
    assert idle.wait(client, idle.publish(client, 1).id).result == 2
    for queue in (idle, doomed):
        client.delete_topic(queue.name)
    printed("waits until its topic exists")
    (tmp_path / "go").touch()
    assert busy.wait(client, running.id).result == 1
    assert idle.wait(client, idle.publish(client, 2).id).result == 3
    assert doomed.wait(client, doomed.publish(client, "go").id).result == 1
    assert client.topic(idle.name).settings["workQueue"]
    process.terminate()
    assert process.wait(DEADLINE_SECONDS) == 0


def test_processes_share_the_jobs_and_a_second_signal_to_their_parent_releases_them(start, printed, client, topic):
    [port] = free_ports(1)
    process = start("app:billing", "--processes", "2", "--health-address", f"127.0.0.1:{port}")
    client.publish_batch(topic, ["hang"] * 2)
    printed("billed hang", 2)
    wait_for("the workers are ready", lambda: status(port, "/readyz") == 200)
    os.killpg(process.pid, signal.SIGINT)  # This is what Ctrl-C does.
    printed("is stopping", 2)
    assert (status(port, "/livez"), status(port, "/readyz")) == (200, 503)
    process.terminate()
    assert process.wait(DEADLINE_SECONDS) == 128 + signal.SIGTERM
    assert [each.delivery_count for each in client.pull(topic, "billing", count=2)] == [1, 1]


@pytest.mark.parametrize("victim", ["parent", "child"])
def test_the_other_processes_stop_when_one_is_killed_outside_a_job(start, printed, client, topic, victim):
    process = start("app:billing", "--processes", "2")
    printed("has started", 2)
    client.publish(topic, 1)
    child = int(printed("billed 1 in ").partition("billed 1 in ")[2].split()[0])
    wait_for("the job is settled", lambda: not client.consumer(topic, "billing").in_flight)
    os.kill(child if victim == "child" else process.pid, signal.SIGKILL)
    assert process.wait(DEADLINE_SECONDS) != 0
    printed("has stopped", 1 if victim == "child" else 2)


def test_reload_runs_the_changed_code_even_after_an_error(start, printed, client, topic, tmp_path):
    process = start("app:billing", "--reload")
    printed("has started")
    (tmp_path / "app.py").write_text("def")
    assert "SyntaxError" in printed("will start again when a file changes")
    (tmp_path / "app.py").write_text(APP.replace("billed", "invoiced"))
    client.publish(topic, 1)
    printed("invoiced 1")
    process.terminate()
    assert process.wait(DEADLINE_SECONDS) == 0


def test_reload_and_a_stop_work_while_another_file_keeps_changing(start, printed, tmp_path):
    with subprocess.Popen(["sh", "-c", "while sleep 0.01; do echo >> busy.log; done"], cwd=tmp_path) as writer:
        try:
            process = start("app:billing", "--reload")
            printed("has started")
            (tmp_path / "app.py").write_text(APP + "\n")
            printed("has started", 2)
            process.terminate()
            assert process.wait(DEADLINE_SECONDS) == 0
        finally:
            writer.kill()


def test_the_client_alone_has_the_options_of_the_whole_command():
    whole = typer.main.get_command(app).commands["worker"]
    assert {each.dest for each in parser()._actions} == {each.name for each in whole.params} | {"help"}


def test_a_refused_worker_stops_the_others_and_ends_the_command(start, printed, client, topic):
    client.put_topic(topic, {"autoCreateConsumers": False})
    client.put_consumer(topic, "billing")
    assert start("app:billing", "app:mail").wait(DEADLINE_SECONDS) == 65
    assert "Traceback" not in printed("falconq: ")


def test_handlers_of_both_kinds_run_once_with_what_their_function_has_opened(start, printed, client, topic):
    process = start("app:handlers", "app:opened")
    for queue, result in ((Queue(f"{topic}.plain", int, int), 2), (Queue(f"{topic}.async", int, str), "open")):
        assert queue.wait(client, queue.publish(client, 1).id, timeout_s=DEADLINE_SECONDS).result == result
    process.terminate()
    assert process.wait(DEADLINE_SECONDS) == 0
    assert printed("closed").count("has started with concurrency") == 2


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("ap:billing", "no module ap"),
        ("app:biling", "are billing"),
        ("app:bill", "not its handler"),
        ("app:nobody", "no handlers"),
    ],
)
def test_a_name_that_is_not_a_worker_gets_a_helpful_error(start, printed, name, advice):
    assert start(name).wait(DEADLINE_SECONDS) == 2
    printed(advice)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("worker app.py", "MODULE:NAME"),
        ("worker app:billing --health-address 8000", "HOST:PORT"),
        ("worker app:billing --log-level loud", "one of debug"),
        ("--url http://127.0.0.1:1 worker app:billing", "FALCONQ_URL"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_is_imported(line, advice):
    done = CliRunner().invoke(app, line.split())
    assert (done.exit_code, advice in done.output) == (2, True), done.output
