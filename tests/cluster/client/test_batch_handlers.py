"""A queue's batch handler gets the jobs of one key, and gives each its own outcome. See also test_worker_batches.py."""

import asyncio
import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from falconq_cluster.client import AsyncClient, Client, Handlers, Job, Queue, RejectMessage, Spread
from falconq_cluster.client.errors import ConsumerNotFound
from falconq_cluster.testing import drain_flow, make_job
from tests.clients.workers.link import link
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

LONG_MS = 3_600_000
_numbers = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("handlers")) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as opened:
        yield opened


@pytest.fixture
def words(client):
    """A queue of words, whose keys are their first letters."""
    queue = Queue(f"words{next(_numbers)}", str, int, partition_key=lambda word: word[0])
    client.put_topic(queue.name, {"retry": {"minMs": LONG_MS, "maxMs": LONG_MS}})
    return queue


@contextmanager
def running(client, queue, seen, **options):
    worker = client.worker(queue.name, **options)
    worker.handler(lambda jobs: seen.append([job.message for job in jobs]))
    with ThreadPoolExecutor() as pool:
        run = pool.submit(worker.run)
        try:
            yield
        finally:
            worker.stop()
            run.result()


async def test_each_job_of_a_batch_succeeds_or_fails_alone(node, client, words):
    async def length(word):
        return len(word)

    handlers = Handlers()

    @handlers.on(words, batch=64)
    async def measure(jobs: list[Job[str]]):
        jobs.reverse()
        failures = {"a1": RejectMessage("no"), "a2": OSError(), "a3": asyncio.CancelledError(), "a4": ValueError}
        return [length("never") if job.message == "a5" else failures.get(job.message, len(job.message)) for job in jobs]

    first, *failing, last = words.publish_batch(client, ["a", "a1", "a2", "a3", "a4", "a5", "ant"])
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as other:
        assert await handlers.drain(other) == 2
    assert [words.wait(client, each.id).result for each in (first, last)] == [1, 3]
    assert [client.job(words.name, each.id).status for each in failing] == ["dead", *["retrying"] * 4]


@pytest.mark.parametrize("returned", [[1], 2, "ab", {0: 1, 1: 2}])
def test_a_batch_fails_unless_its_handler_returns_an_item_for_each_job(client, words, returned):
    handlers = Handlers()
    handlers.on(words, batch=64)(lambda jobs: returned)
    words.publish_batch(client, ["a1", "a2"])
    assert handlers.drain(client) == 0
    assert "for each of its 2 jobs" in client.consumer(words.name).last_errors[0].error


@pytest.mark.parametrize(
    ("first_letters", "settings", "count_max"),
    [("a", {}, 32), ("abc", {}, 8), ("a", {"rate": {"messages": 100_000, "perMs": 1000}}, 8)],
    ids=["full batches", "short batches", "a rate"],
)
def test_a_pull_serves_all_free_calls_only_behind_full_batches(node, client, words, first_letters, settings, count_max):
    client.put_consumer(words.name, "default", settings)
    client.put_topic(words.name, {"fairness": "key"})
    handlers = Handlers(concurrency=4, lease_ahead=False)
    sizes = []
    handlers.on(words, batch=8)(lambda jobs: sizes.append(len(jobs)) or [0] * len(jobs))
    words.publish_batch(client, [*first_letters] * (600 // len(first_letters)))
    with link(node.http_port) as counting, Client(counting.url, timeout_s=DEADLINE_SECONDS) as linked:
        assert handlers.drain(linked) == 600
    assert max(counting.pull_counts) == count_max
    assert max(sizes) <= 8


@pytest.mark.parametrize(("mix_keys", "expected"), [(False, ["a1 a2", "b1", "c1"]), (True, ["a1 b1 a2 c1"])])
def test_keys_share_a_batch_only_on_request(client, words, mix_keys, expected):
    handlers, seen = Handlers(concurrency=1), []
    handlers.on(words, batch=8, mix_keys=mix_keys)(lambda jobs: seen.append(" ".join(job.message for job in jobs)))
    words.publish_batch(client, ["a1", "b1", "a2", "c1"])
    assert handlers.drain(client) == 4
    assert seen == expected


def test_concurrency_counts_calls_and_no_further_batch_is_leased(client, words):
    handlers, leased_counts = Handlers(), []

    @handlers.on(words, batch=4, concurrency=2)
    def measure(jobs):
        if len(leased_counts) < 2:
            wait_for("a second call runs", lambda: client.consumer(words.name).in_flight >= 8)
            time.sleep(0.2)
        leased_counts.append(client.consumer(words.name).in_flight)

    words.publish_batch(client, ["a"] * 20)
    assert handlers.drain(client) == 20
    assert leased_counts[0] == 8


def test_a_cancelled_job_leaves_a_batch_that_waits_for_the_handler(client, words):
    handlers, seen = Handlers(concurrency=1, lease_ms=1000), []
    first, cancelled, _ = words.publish_batch(client, ["a1", "b1", "b2"])

    @handlers.on(words, batch=8)
    def measure(jobs):
        seen.append([job.message for job in jobs])
        if jobs[0].id == first.id:
            client.cancel_jobs(words.name, [cancelled.id])
            wait_for("the worker has given it up", lambda: client.job(words.name, cancelled.id).ended)

    assert handlers.drain(client) == 2
    assert seen == [["a1"], ["b2"]]


def test_jobs_gather_unleased_while_the_worker_rests(client, words):
    words.publish_batch(client, ["a0", "b0"])
    with running(client, words, seen := [], batch=64, fill_ms="4s"):
        wait_for("the first jobs are done", lambda: len(seen) == 2 and not client.consumer(words.name).in_flight)
        for word in ("a1", "a2", "a3"):
            words.publish(client, word)
        assert client.consumer(words.name).in_flight == 0
        wait_for("the rest is over", lambda: len(seen) == 3)
    assert seen[2] == ["a1", "a2", "a3"]


def test_a_backlog_is_never_held_up_by_a_rest(client, words):
    client.put_consumer(words.name, {"batchSize": 4})
    words.publish_batch(client, ["b", *["a"] * 40])
    with running(client, words, seen := [], batch=64, fill_ms=LONG_MS, lease_ms=LONG_MS):
        wait_for("all jobs are done", lambda: sum(map(len, seen)) == 41)
    assert sorted(map(len, seen)) == [1, *[4] * 10]


@pytest.mark.parametrize("batch", [None, 64])
def test_a_pull_from_several_topics_makes_one_call_of_each_topic_s_turn(client, batch):
    spread, seen = Spread(f"spread{next(_numbers)}", 2), []
    for topic in spread.topics:
        client.put_topic(topic, {"maxInFlightPerKey": 1})
        client.put_consumer(topic, "c", {"batchSize": 3})
        for number in range(6):
            client.publish(topic, number, partition_key="a")
    worker = client.worker(spread, "c", batch=batch)

    @worker.handler
    def handle(work):
        jobs = work if batch else [work]
        [topic] = {job.topic for job in jobs}
        seen.append((len(jobs), client.consumer(topic, "c").in_flight))

    assert worker.drain() == 12
    assert set(seen) == {(3, 3) if batch else (1, 1)}


def test_the_results_of_a_batch_reach_the_final_job_of_a_flow(client, words):
    texts, totals = Queue(f"{words.name}.texts", str, keep_outcome_ms="1h"), Queue(f"{words.name}.totals", str, int)
    handlers = Handlers()

    @handlers.on(texts, batch=8)
    def split(jobs: list[Job[str]]) -> None:
        for job in jobs:
            words.forward(job, job.message.split())
            totals.set_final_job(job, job.message)

    measure = handlers.on(words, batch=8)(lambda jobs: [len(job.message) for job in jobs])
    handlers.on(totals)(lambda job: sum(job.step_results(int)))
    for published, total in zip(texts.publish_batch(client, ["an ant", "a big bee"]), (5, 7), strict=True):
        assert drain_flow(client, texts, published.id, handlers).ended
        assert texts.flow_progress(client, published.id, final_queue=totals).result == total
    assert measure([make_job("ant", queue=words)]) == [3]


def test_a_handler_that_does_not_fit_the_option_batch_is_refused(client):
    def one(job: Job[str]): ...
    def many(jobs: list[Job[str]]): ...

    with pytest.raises(TypeError, match="takes one job"):
        client.worker("t", message_type=str, batch=8).handler(one)
    with pytest.raises(TypeError, match="needs the option batch"):
        client.worker("t", message_type=str).handler(many)
    for options in ({"batch": 0}, {"batch": 401}, {"batch": True}, {"mix_keys": True}, {"fill_ms": "1s"}):
        with pytest.raises(ValueError, match="batch"):
            Handlers().on(Queue("t", str), **options)


async def test_a_key_s_own_limit_counts_calls(node, client, words):
    client.put_topic(words.name, {"maxInFlightPerKey": 1})
    client.put_consumer(words.name, {"batchSize": 4})
    words.limit_key(client, "a", max_in_flight=3)
    handlers, calls, peaks, is_at_limit = Handlers(), Counter(), Counter(), asyncio.Event()

    @handlers.on(words, batch=4)
    async def measure(jobs):
        key = jobs[0].partition_key
        calls[key] += 1
        peaks[key] = max(peaks[key], calls[key])
        if calls["a"] == 3:
            is_at_limit.set()
        await is_at_limit.wait()
        await asyncio.sleep(0.1)
        calls[key] -= 1

    words.publish_batch(client, ["a", "b"] * 24)
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as other, asyncio.timeout(DEADLINE_SECONDS):
        assert await handlers.drain(other) == 48
    assert peaks == {"a": 3, "b": 1}


def test_quick_batches_are_leased_ahead_and_released_once_the_handler_is_slow(client, words):
    words.publish_batch(client, ["a"] * 3000)
    calls = itertools.count()
    go_on = threading.Event()
    worker = client.worker(words.name, batch=4, concurrency=2)

    @worker.handler
    def handle(_jobs):
        if next(calls) >= 500:
            go_on.wait(DEADLINE_SECONDS)

    before = int(client.publish("marks", 0).index)
    with ThreadPoolExecutor(1) as threads:
        draining = threads.submit(worker.drain)
        try:
            wait_for("only two calls' jobs are leased", lambda: _counts(client, words) == (8, 992))
            entry_count = int(client.publish("marks", 0).index) - before
        finally:
            go_on.set()
        assert draining.result() == 3000
    assert entry_count < 250  # That many pulls would be needed for two calls each.


def _counts(client, queue):
    """Returns the numbers of leased and of waiting jobs."""
    with suppress(ConsumerNotFound):
        running = list(client.jobs(queue.name, status="running"))
        return len(running), len(list(client.jobs(queue.name, status="waiting")))
    return None
