"""Promises of the Python worker that the scenarios of tests/clients/workers can't express."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import BrokenExecutor
from contextlib import suppress

import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.workers.handlers import runners
from tests.cluster.support.single import single_node
from tests.cluster.support.task_workers import becomes
from tests.cluster.support.waiting import DEADLINE_SECONDS


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def test_a_plain_handler_that_waits_for_the_stop_does_not_wait_for_itself(client):
    client.publish("plain", 1)
    worker = client.worker("plain", "c", stop_s=5)
    worker.handler(lambda _: worker.stop(wait=True))
    assert worker.drain() == 1


async def test_an_async_handler_that_awaits_the_stop_does_not_wait_for_itself(node):
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        await client.publish("async", 1)
        worker = client.worker("async", "c", stop_s=5)

        @worker.handler
        async def stop(_):
            await worker.stop()

        assert await worker.drain() == 1


MANY_WAITS = """
import asyncio, resource, sys
from falconq_cluster.client import AsyncClient, NewMessage

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    async with AsyncClient(sys.argv[1], timeout_s=120) as client:
        await client.put_topic("waited")
        await client.put_consumer("waited", "c")
        jobs = await client.publish_batch("waited", [NewMessage(each, keep_outcome_ms=600_000) for each in range(400)])
        waits = asyncio.gather(*(client.wait("waited", each.id) for each in jobs))
        await asyncio.sleep(0)
        await client.publish("other", 1)
        worker = client.worker("waited", "c")
        worker.handler(lambda job: job.message)
        await worker.drain()
        assert [each.result for each in await waits] == list(range(400))

asyncio.run(main())
"""


def test_many_waits_leave_files_for_the_clients_other_calls(node):
    done = subprocess.run([sys.executable, "-c", MANY_WAITS, node.url], capture_output=True, text=True, check=False)
    assert (done.returncode, "Too many open files" in done.stderr) == (0, False), done.stderr[-2000:]


def test_an_empty_token_file_is_called_empty(node, tmp_path):
    (tmp_path / "token").write_text("\n")
    with pytest.raises(ValueError, match="token is empty"), Client(node.url, token=tmp_path / "token") as client:
        client.topics()


def test_a_worker_whose_token_file_is_missing_ends_with_that_error(node, tmp_path):
    with Client(node.url, token=tmp_path / "missing") as client:
        worker = client.worker("t", "c")
        worker.handler(print)
        with pytest.raises(ValueError, match="can't be read"):
            worker.run()


POOLED = """
import multiprocessing, sys, time
from concurrent.futures import ProcessPoolExecutor
from falconq_cluster.client import Client

def convert():
    print("started", flush=True)
    while True:  # Python handles a signal that arrives just before a sleep only when that sleep has ended.
        time.sleep(0.05)

if __name__ == "__main__":
    url, topic, method, stop_s = sys.argv[1:]
    pool = ProcessPoolExecutor(1, multiprocessing.get_context(method))
    worker = Client(url).worker(topic, "c", wait_ms=100, stop_s=int(stop_s))
    worker.handler(lambda job: pool.submit(convert).result())
    worker.run()
"""


@pytest.mark.parametrize(
    ("method", "send", "stop_s"), [("fork", os.killpg, 3600), ("spawn", os.killpg, 3600), ("fork", os.kill, 0)]
)
def test_a_stop_fails_no_job_in_a_process_pool_and_leaves_no_process(node, client, tmp_path, method, send, stop_s):
    topic = f"pooled-{method}-{stop_s}"
    client.publish(topic, 1)
    (program := tmp_path / "pooled.py").write_text(POOLED)
    command = [sys.executable, program, node.url, topic, method, str(stop_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout.readline()
            send(process.pid, signal.SIGINT)
            process.communicate(timeout=DEADLINE_SECONDS)  # A process that is left would keep the pipe open.
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert client.consumer(topic, "c").failed == 0
    assert [each.delivery_count for each in client.pull(topic, "c")] == [1]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("raised", "stops"), [(KeyboardInterrupt, True), (BrokenExecutor, True), (BrokenExecutor, False)]
)
async def test_a_pool_that_ends_just_before_the_stop_fails_no_job(node, client, monkeypatch, raised, stops, is_async):
    topic = f"early-{raised.__name__}-{stops}-{is_async}"
    client.put_topic(topic, {"retry": {"minMs": 600_000, "maxMs": 600_000}})
    client.publish(topic, 1)
    if stops:
        monkeypatch.setattr(runners, "SIGNAL_S", DEADLINE_SECONDS)
    monkeypatch.setattr(runners, "_may_be_ctrl_c", lambda: False)  # As under `run`, which handles the signal itself.

    def handle(_):
        if stops:
            threading.Timer(0.1, worker._stop).start()
        raise raised

    async def handle_async(job):
        handle(job)

    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as async_client:
        worker = (async_client if is_async else client).worker(topic, "c")
        worker.handler(handle_async if is_async else handle)
        await (worker.drain() if is_async else asyncio.to_thread(worker.drain))
    assert client.consumer(topic, "c").failed == (0 if stops else 1)


def test_an_event_loop_that_ends_releases_its_running_jobs(node, client):
    names = [str(number) for number in range(8)]  # The loop cancels its tasks in any order.
    ids = [client.publish("ending", name, keep_outcome_ms="1h").id for name in names]
    started = []

    async def hang(job):
        started.append(job.message)
        await asyncio.Event().wait()

    async def work():
        async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as own:
            worker = own.worker("ending")
            worker.handler(hang)
            await worker.run()

    async def main():
        running = asyncio.create_task(work())
        await becomes("all jobs run", lambda: running.done() or len(started) == len(names))

    asyncio.run(main())
    jobs = [client.job("ending", each) for each in ids]
    assert [(job.status, job.error) for job in jobs] == [("waiting", None)] * len(names)


async def test_a_handler_that_cancels_itself_during_a_stop_has_failed(node, client):
    published = client.publish("stopping", 1, keep_outcome_ms="1h")
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as own:
        worker = own.worker("stopping")

        @worker.handler
        async def time_out(_):
            worker.stop()
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

        await worker.run()
    assert "CancelledError" in client.job("stopping", published.id).error


def test_a_task_that_nobody_awaits_ends_the_worker_with_its_exit_and_the_job_is_released(client):
    published = client.publish("watched", 1, keep_outcome_ms="1h")
    worker = client.worker("watched")
    watchdogs = []

    async def watchdog():
        sys.exit(3)

    @worker.handler
    async def hang(_):
        watchdogs.append(asyncio.create_task(watchdog()))
        await asyncio.Event().wait()

    with pytest.raises(SystemExit, match="3"):
        worker.drain()
    assert watchdogs[0].exception().code == 3
    assert client.job("watched", published.id).status == "waiting"


def test_the_exit_of_a_signals_handler_makes_no_dead_letter_of_the_job_that_it_interrupts(client):
    client.put_topic("signalled", {"retry": {"minMs": "1h", "maxMs": "1h"}})
    published = client.publish("signalled", 1, keep_outcome_ms="1h")
    worker = client.worker("signalled")

    @worker.handler
    async def handle(_):
        signal.raise_signal(signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    try:
        worker.drain()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert client.job("signalled", published.id).status == "retrying"
