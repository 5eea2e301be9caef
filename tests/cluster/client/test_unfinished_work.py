"""On a real node, the client never acknowledges unfinished work, and never silently drops an accepted message."""

import asyncio
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from falconq_cluster.client import AsyncClient, BatchError, Client, Published, Spread
from falconq_cluster.client.errors import TopicFull, UnknownPriority
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


@pytest.fixture
def topic(request, client):
    name = f"t{abs(hash(request.node.name))}"
    client.put_topic(name, {"maxDeliveries": 1})
    return name


def stored(client, topic):
    return [each.message for each in client.peek(topic, count=100).messages]


# Handlers.


def handler_of(kind, ran):
    async def coroutine(job):
        await asyncio.sleep(0)
        ran.append(job.message)

    def generator(job):
        ran.append(job.message)
        yield

    async def async_generator(job):
        ran.append(job.message)
        yield

    async def async_wrapper(job):
        return coroutine(job)

    def wrapper(job):
        return coroutine(job)

    return locals()[kind]


def calls(job, handle):
    handle(job)


def runs(job, handle):
    asyncio.run(handle(job))


def iterates(job, handle):
    list(handle(job))


async def returns(job, handle):
    return handle(job)


async def returns_future(job, handle):
    return asyncio.gather(asyncio.sleep(0.05), handle(job))


async def forgets(job, handle):
    handle(job)


async def awaits(job, handle):
    await handle(job)


async def skips(job, handle):
    pass


@pytest.mark.parametrize(
    ("handler", "middleware", "outcome"),
    [
        ("wrapper", [calls], "failed"),
        ("generator", [calls], "failed"),
        ("async_generator", [calls], "failed"),
        ("coroutine", [forgets], "failed"),
        ("coroutine", [awaits, forgets], "failed"),
        ("coroutine", [returns], "done"),
        ("coroutine", [awaits, returns], "done"),
        ("coroutine", [returns_future], "done"),
        ("async_wrapper", [], "done"),
        ("async_wrapper", [awaits], "done"),
        ("wrapper", [runs], "done"),
        ("generator", [iterates], "done"),
        ("coroutine", [skips], "skipped"),
    ],
)
async def test_a_message_is_acknowledged_only_if_the_handler_that_was_called_has_run(
    url, client, topic, handler, middleware, outcome
):
    published, ran = client.publish(topic, "job"), []
    async with AsyncClient(url) as working:
        worker = working.worker(topic, "c", wait_ms=50)
        worker.handler(handler_of(handler, ran))
        for each in middleware:
            worker.middleware(each)

        async def is_settled():
            consumers = [each for each in await working.consumers(topic) if not each.lag_count]
            return any(not each.in_flight and not each.returned for each in consumers)

        running = asyncio.create_task(worker.run())
        await until("the message is settled", is_settled)
        worker.stop()
        await running
    dead = [letter.origin.id for letter in client.dead_letters(topic).dead_letters]
    assert (ran, dead) == {"done": (["job"], []), "failed": ([], [published.id]), "skipped": ([], [])}[outcome]


# Producers.


def test_closing_a_client_sends_what_its_producers_have_collected(url, client, topic):
    spread = Spread(topic, 1)
    with Client(url) as closed:
        producers = [closed.within(60).producer(topic, linger_ms=HOUR_MS), closed.spread_producer(spread)]
        for number in range(5):
            for producer in producers:
                producer.publish(number)
    assert stored(client, topic) == stored(client, spread.topics[0]) == [0, 1, 2, 3, 4]


async def test_closing_an_async_client_sends_what_its_producers_have_collected(url, client, topic):
    spread = Spread(topic, 1)
    async with AsyncClient(url) as closed:
        for producer in (closed.producer(topic, linger_ms=HOUR_MS), closed.spread_producer(spread)):
            for number in range(5):
                await producer.publish(number)
    assert stored(client, topic) == stored(client, spread.topics[0]) == [0, 1, 2, 3, 4]


def test_a_producer_sends_a_due_batch_by_itself_and_reports_it_in_the_callers_thread(client, topic):
    threads = []
    producer = client.producer(topic, on_delivery=lambda *_: threads.append(threading.current_thread()))
    for count in (10, 20):
        for number in range(count - 10, count):
            producer.publish(number)
        wait_for("the messages are stored", lambda: stored(client, topic) == list(range(count)))  # noqa: B023
    producer.flush()
    assert threads == [threading.current_thread()] * 20


def test_an_error_of_a_batch_that_was_sent_by_itself_is_raised_by_the_next_flush(client, topic):
    producer = client.producer(topic, linger_ms=50)
    producer.publish("refused", priority="typo")
    producer.publish("accepted")
    wait_for("the batch is sent", lambda: stored(client, topic))
    with pytest.raises(UnknownPriority):
        producer.flush()


def test_closing_flushes_every_producer_and_then_raises_an_unreported_error(url, client, topic):
    closed = Client(url)
    refused, accepted = closed.producer(topic, linger_ms=0), closed.producer(topic, linger_ms=HOUR_MS)
    refused.publish("refused", priority="typo")
    accepted.publish("accepted")
    with pytest.raises(UnknownPriority):
        closed.close()
    closed.close()
    assert stored(client, topic) == ["accepted"]


async def test_closing_an_async_client_raises_an_unreported_error(url, client, topic):
    closed = AsyncClient(url)
    await closed.producer(topic).publish("refused", priority="typo")
    await closed.producer(topic, linger_ms=HOUR_MS).publish("accepted")
    with pytest.raises(UnknownPriority):
        await closed.close()
    await closed.close()
    assert stored(client, topic) == ["accepted"]


def test_an_exception_that_ends_the_client_is_kept_and_the_failed_messages_are_logged(url, client, topic, caplog):
    def program():
        with Client(url) as closed:
            producer = closed.producer(topic, linger_ms=HOUR_MS)
            producer.publish("refused", priority="typo")
            producer.publish("accepted")
            raise KeyError("the program's own")

    with pytest.raises(KeyError):
        program()
    assert stored(client, topic) == ["accepted"]
    assert "1 message was not delivered" in caplog.text


def test_another_thread_may_close_the_client_of_a_busy_producer(url, client, topic):
    with Client(url) as shared:
        producer = shared.producer(topic, linger_ms=HOUR_MS)
        publishing = threading.Thread(target=lambda: [producer.publish(number) for number in range(5000)])
        publishing.start()
        while publishing.is_alive():
            shared.close()
    pages = [client.peek(topic, offset=offset, count=1000).messages for offset in range(0, 6000, 1000)]
    assert [each.message for page in pages for each in page] == list(range(5000))


def test_a_delivery_callback_that_only_returns_a_coroutine_hides_no_error(client, topic):
    async def report(new, error):
        pass

    producer = client.producer(topic, on_delivery=lambda new, error: report(new, error))  # noqa: PLW0108
    producer.publish("refused", priority="typo")
    with pytest.raises(UnknownPriority):
        producer.flush()


PROGRAM = """
import asyncio, atexit, multiprocessing, sys
atexit.register(print, "other exit handlers ran")
atexit.register(lambda: late())
from falconq_cluster.client import AsyncClient, Client
url, topic, way, priority = sys.argv[1:]

def blocking():
    producer = Client(url).producer(topic, linger_ms="1h")
    producer.publish(1)
    producer.publish(2, priority=priority)

async def asynchronous(linger_ms="1h", turns=0):
    producer = AsyncClient(url).producer(topic, linger_ms=linger_ms)
    await producer.publish(1)
    await producer.publish(2, priority=priority)
    for _ in range(turns):
        await asyncio.sleep(0)

def child():
    process = multiprocessing.get_context("fork").Process(target=blocking)
    process.start()
    process.join()

late = blocking if way == "exit handler" else list
{
    "blocking": blocking,
    "lingering": lambda: asyncio.run(asynchronous()),
    "sending": lambda: asyncio.run(asynchronous(linger_ms=0, turns=5)),
    "stopped loop": lambda: asyncio.new_event_loop().run_until_complete(asynchronous()),
    "child": child,
    "exit handler": list,
}[way]()
"""
WAYS = ["blocking", "lingering", "sending"]


def run_program(*arguments, program=PROGRAM):
    command = [sys.executable, "-c", program, *arguments]
    root = Path(__file__).parents[3]
    return subprocess.run(command, capture_output=True, text=True, check=False, cwd=root, timeout=DEADLINE_SECONDS)


@pytest.mark.parametrize("way", [*WAYS, "child", "exit handler"])
def test_a_program_that_exits_without_closing_sends_its_messages(url, client, topic, way):
    done = run_program(url, topic, way, "low")
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(stored(client, topic)) == [1, 2]


@pytest.mark.parametrize("way", WAYS)
def test_a_program_fails_if_a_message_is_refused_at_its_exit(url, client, topic, way):
    done = run_program(url, topic, way, "typo")
    assert (done.returncode, done.stdout) == (120, "other exit handlers ran\n")
    assert "1 message was not delivered" in done.stderr
    assert stored(client, topic) == [1]


def test_a_program_fails_if_its_stopped_event_loop_still_has_messages(url, topic):
    done = run_program(url, topic, "stopped loop", "low")
    assert done.returncode == 120
    assert "2 of its messages may not be stored" in done.stderr


BLOCKS = """
import asyncio, sys
from falconq_cluster.client import AsyncClient, Client
url, topic, kind, block, leaving = sys.argv[1:]

def blocking():
    client = Client(url)
    producer = client.producer(topic, linger_ms="1h")
    with locals()[block]:
        producer.publish(1, priority="typo")
        raise eval(leaving)

async def asynchronous():
    client = AsyncClient(url)
    producer = client.producer(topic, linger_ms="1h")
    try:
        async with locals()[block]:
            await producer.publish(1, priority="typo")
            raise eval(leaving)
    finally:
        await client.close()

try:
    blocking() if kind == "blocking" else asyncio.run(asynchronous())
except KeyError:
    pass
"""


@pytest.mark.parametrize("kind", ["blocking", "asynchronous"])
@pytest.mark.parametrize("block", ["producer", "client"])
@pytest.mark.parametrize(("leaving", "code"), [("SystemExit(0)", 1), ("SystemExit(3)", 3), ("KeyError()", 0)])
def test_a_failed_message_is_logged_and_raised_unless_its_block_has_failed(url, topic, kind, block, leaving, code):
    done = run_program(url, topic, kind, block, leaving, program=BLOCKS)
    assert done.returncode == code
    assert f"1 message was not delivered to topic {topic}" in done.stderr


def test_closing_a_generator_raises_the_error_of_its_producer(client, topic):
    def publishing():
        with client.producer(topic) as producer:
            producer.publish("refused", priority="typo")
            yield

    generator = publishing()
    next(generator)
    with pytest.raises(UnknownPriority):
        generator.close()


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_failed_batch_is_logged_once_without_a_further_call(url, client, topic, caplog, is_async):
    async def is_logged():
        return bool(caplog.records)

    async with AsyncClient(url) as other:
        producer = (other if is_async else client).producer(topic, linger_ms=300)
        for priority in ("typo", "low", "typo"):
            collecting = producer.publish(1, priority=priority)
            if is_async:
                await collecting
        await until("the failure is logged", is_logged)
        with pytest.raises(UnknownPriority):
            await producer.flush() if is_async else producer.flush()
    [record] = caplog.records
    assert record.levelname == "ERROR"
    assert f"2 messages were not delivered to topic {topic}" in record.getMessage()


POOL = """
import asyncio, multiprocessing, sys
from falconq_cluster.client import AsyncClient, Client, Spread
url, topic, way, priority = sys.argv[1:]

def blocking(number):
    Client(url).producer(topic, linger_ms="1h").publish(number, priority=priority)

def inherited(number):
    parents.publish(number, priority=priority)

def asynchronous(number):
    producer = AsyncClient(url).producer(topic, linger_ms="1h")
    asyncio.new_event_loop().run_until_complete(producer.publish(number, priority=priority))

def blocks(number):
    results = []
    options = {"linger_ms": "1h", "on_delivery": lambda *result: results.append(result)}

    async def in_async_block():
        async with AsyncClient(url) as client, client.spread_producer(Spread(topic, 1), **options) as producer:
            await producer.publish(number)
            assert len(results) == 1

    with Client(url).spread_producer(Spread(topic, 1), **options) as producer:
        producer.publish(number)
        assert not results
    asyncio.run(in_async_block())

with Client(url).producer(topic, linger_ms="1h") as parents, multiprocessing.get_context("fork").Pool(2) as pool:
    pool.map(globals()[way], range(4))
"""


@pytest.mark.parametrize("way", ["blocking", "inherited", "asynchronous"])
def test_a_worker_of_a_pool_stores_its_messages_before_it_is_terminated(url, client, topic, way):
    assert run_program(url, topic, way, "low", program=POOL).returncode == 0
    assert sorted(stored(client, topic)) == [0, 1, 2, 3]
    assert run_program(url, topic, way, "typo", program=POOL).returncode == 1


def test_a_worker_of_a_pool_collects_messages_inside_a_block(url, topic):
    done = run_program(url, topic, "blocks", "low", program=POOL)
    assert (done.returncode, done.stderr) == (0, "")


MODULES_PRODUCER = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
from falconq_cluster.client import Client
from falconq_cluster.client.errors import UnknownPriority
url, topic, method = sys.argv[1:]
producer = Client(url).producer(topic, linger_ms="1h")

def publish(number, priority="low"):
    producer.publish(number, priority=priority)

if __name__ == "__main__":
    context = multiprocessing.get_context(method)
    with ProcessPoolExecutor(1, context) as executor:
        list(executor.map(publish, range(3)))
        assert isinstance(executor.submit(publish, 3, "typo").exception(), UnknownPriority)
    (process := context.Process(target=publish, args=(4, "typo"))).start()
    process.join()
    assert process.exitcode == 1
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_producer_in_a_child_stores_its_messages_or_raises_to_its_caller(url, client, topic, tmp_path, method):
    (program := tmp_path / "program.py").write_text(MODULES_PRODUCER)
    subprocess.run([sys.executable, program, url, topic, method], check=True, timeout=DEADLINE_SECONDS)
    assert stored(client, topic) == [0, 1, 2]


FORK = """
import os, sys
from falconq_cluster.client import Client, ProblemError
url, topic = sys.argv[1:]
if not os.fork():
    producer = Client(url).producer(topic, linger_ms="1h")
    producer.publish(1)
    try:
        producer.publish(2, priority="typo")
    except ProblemError:
        os._exit(7)
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_a_producer_in_a_plain_fork_needs_no_exit_handler(url, client, topic):
    assert run_program(url, topic, program=FORK).returncode == 7
    assert stored(client, topic) == [1]


SLOW_EXIT = """
import asyncio, sys
from falconq_cluster.client import AsyncClient, Client
url, kind = sys.argv[1:]
client = (Client if kind == "blocking" else AsyncClient)(url, timeout_s=3)
collecting = client.producer("t", delivery_s=3).publish(1)
if collecting:
    asyncio.run(collecting)
"""


@pytest.mark.parametrize("kind", ["blocking", "asynchronous"])
def test_a_program_says_that_its_exit_waits_for_the_cluster(kind):
    with socket.create_server(("127.0.0.1", 0)) as mute:
        done = run_program(f"http://127.0.0.1:{mute.getsockname()[1]}", kind, program=SLOW_EXIT)
    assert done.returncode == 120
    assert "waits for 1 of its messages to topic t" in done.stderr


# Publishes.


def test_a_batch_that_a_full_queue_stores_in_part_raises_and_can_be_completed(client, topic):
    client.put_topic(topic, {"workQueue": True, "retention": {"messages": 10}})
    with pytest.raises(BatchError) as raised:
        client.publish_batch(topic, list(range(20)))
    error = raised.value
    assert [type(each) for each in error.results] == [Published] * 10 + [TopicFull] * 10
    assert error.__cause__ is error.errors[0]
    client.put_topic(topic, {"retention": {"messages": 100}})
    assert len(client.publish_batch(topic, list(range(20)), idempotency_key=error.details["idempotencyKey"])) == 20
    assert stored(client, topic) == list(range(20))


async def test_closing_an_async_client_waits_for_the_publishes_of_other_tasks(url, client, topic):
    async with AsyncClient(url) as closed:
        tasks = [asyncio.create_task(closed.publish(topic, number)) for number in range(100)]
    assert all(task.done() for task in tasks)
    assert sorted(stored(client, topic)) == list(range(100))


def test_closing_a_client_waits_for_the_publish_of_another_thread(url, client, topic):
    has_begun = threading.Event()

    def slow_token():
        has_begun.set()
        time.sleep(0.3)
        return "token"

    with Client(url, token=slow_token) as closed:
        threading.Thread(target=closed.publish, args=(topic, 1), daemon=True).start()
        assert has_begun.wait(DEADLINE_SECONDS)
    assert stored(client, topic) == [1]
