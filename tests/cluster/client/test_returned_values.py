"""What a Python handler returns is judged alike for a single job and for an item of a batch."""

import asyncio
import itertools
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import pytest

from falconq_cluster.client import AsyncClient, Cancelled, Client, Handlers, Queue, RejectMessage
from falconq_cluster.testing import as_result
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

_numbers = itertools.count()


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


@pytest.fixture
def queue(client):
    name = f"t{next(_numbers)}"
    client.put_topic(name, {"retry": {"minMs": "1h", "maxMs": "1h"}})
    return Queue(name, str, object, keep_outcome_ms="1h")


def in_pool(outcome):
    def work():
        time.sleep(0.02)  # The handler returns first.
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    pool = ThreadPoolExecutor(1)
    try:
        return pool.submit(work)
    finally:
        pool.shutdown(wait=False)


def cancelled_future():
    (future := Future()).cancel()
    return future


def half_run():
    next(generator := (each for each in "ab"))
    return generator


async def async_generator():
    yield


async def fail():
    raise ValueError("down")


FAILURES = {
    "error": lambda: ValueError("down"),
    "error class": lambda: RejectMessage,
    "cancellation": asyncio.CancelledError,
    "errors in a list": lambda: [1, ValueError("down")],
    "errors in a nested set": lambda: ({ValueError("down")}, set()),
    "failing future": lambda: in_pool(ValueError("down")),
    "failing futures": lambda: [in_pool(1), in_pool(ValueError("down"))],
    "cancelled future": cancelled_future,
    "coroutine": fail,
    "coroutines": lambda: [fail(), fail()],
    "generator": lambda: (each for each in "ab"),
    "half-run generator": half_run,
    "async generator": async_generator,
    "map": lambda: map(print, "ab"),
}
ASYNC_FAILURES = {
    "failing task": lambda: asyncio.create_task(fail()),
    "failing tasks": lambda: [asyncio.create_task(fail())],
    "gathered errors": lambda: asyncio.gather(fail(), return_exceptions=True),
}
RESULTS = {
    "false": (lambda: False, False),
    "lists": (lambda: [[1], [2]], [[1], [2]]),
    "future": (lambda: in_pool(1), 1),
    "futures": (lambda: [in_pool(1), 2], [1, 2]),
}


@pytest.mark.parametrize("is_kept", [False, True])
@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_value_that_stands_for_a_failure_or_for_unfinished_work_is_no_success(
    client, queue, is_async, is_batch, is_kept
):
    failures = FAILURES | (ASYNC_FAILURES if is_async else {})
    makers = failures | {name: make for name, (make, _) in RESULTS.items()}
    keeping = {"keep_outcome_ms": "1h"} if is_kept else {}
    ids = {name: client.publish(queue.name, name, **keeping).id for name in makers}

    def handle(work):
        return [makers[job.message]() for job in work] if is_batch else makers[work.message]()

    async def handle_async(work):
        return handle(work)

    worker = client.worker(queue.name, **({"batch": 64} if is_batch else {}))
    worker.handler(handle_async if is_async else handle)
    assert worker.drain() == len(RESULTS)

    assert {name: client.job(queue.name, ids[name]).status for name in failures} == dict.fromkeys(failures, "retrying")
    for name, (_, result) in RESULTS.items() if is_kept else ():
        assert client.wait(queue.name, ids[name]).result == result


@pytest.mark.parametrize("name", [name for name in FAILURES if "coroutine" not in name])
def test_the_testing_plugin_takes_no_failure_for_a_result(name):
    with pytest.raises((TypeError, ValueError)):
        as_result(FAILURES[name]())


def test_an_async_handler_may_return_any_awaitable(client, queue):
    class Query:
        def __await__(self):
            return asyncio.sleep(0, "rows").__await__()

    async def handle(_):
        return Query()

    published, handlers = queue.publish(client, "job"), Handlers()
    handlers.on(queue)(handle)
    assert handlers.drain(client) == 1
    assert queue.wait(client, published.id).result == "rows"


def cancel(client, queue, job):
    """Cancels the job, and waits until its worker knows that, without a look by the handler."""
    client.cancel_jobs(queue.name, [job.job_id])
    job.set_progress("cancelled")
    wait_for("the worker is told", lambda: "cancel_requested" in vars(job))


@pytest.mark.parametrize(
    ("look", "status"), [("is_cancelled", "cancelled"), ("cancel_requested", "cancelled"), ("message", "acked")]
)
def test_a_cancelled_job_succeeds_only_if_its_handler_never_looked(client, queue, look, status):
    published, handlers, raised = queue.publish(client, "job"), Handlers(), []

    @handlers.middleware
    def transaction(job, handle):
        try:
            handle(job)
        except Cancelled as error:
            raised.append(error)

    @handlers.on(queue)
    def handle(job):
        assert not job.is_cancelled
        cancel(client, queue, job)
        return bool(getattr(job, look))

    assert handlers.drain(client) == (status == "acked")
    assert (queue.job(client, published.id).status, bool(raised)) == (status, status == "cancelled")


async def test_an_async_handler_that_swallows_its_cancellation_ends_as_cancelled(url, client, queue):
    published, handlers = queue.publish(client, "job"), Handlers()

    @handlers.on(queue)
    async def handle(job):
        with suppress(asyncio.CancelledError):
            await asyncio.to_thread(cancel, client, queue, job)
            await asyncio.sleep(DEADLINE_SECONDS)

    async with AsyncClient(url) as working:
        assert await handlers.drain(working) == 0
    assert queue.job(client, published.id).status == "cancelled"


@pytest.mark.parametrize(("returned", "calls"), [([1, 1], [["a", "b"]]), (None, [["a", "b"], ["b"]])])
def test_after_a_cancellation_only_a_list_finishes_the_other_jobs_of_a_batch(client, queue, returned, calls):
    (first, _), handlers, seen = queue.publish_batch(client, ["a", "b"]), Handlers(), []

    @handlers.on(queue, batch=10)
    def handle(jobs):
        seen.append([job.message for job in jobs])
        if len(jobs) == 1:
            return [1]
        cancel(client, queue, jobs[0])
        assert jobs[0].is_cancelled
        return returned

    assert handlers.drain(client) == 1
    assert (seen, queue.job(client, first.id).status, client.consumer(queue.name).failed) == (calls, "cancelled", 0)


def test_after_a_cancellation_a_batch_that_has_set_each_result_need_return_no_list(client, queue):
    first, second = queue.publish_batch(client, ["a", "b"])
    handlers = Handlers()
    seen = []

    @handlers.on(queue, batch=10)
    def handle(jobs):
        seen.extend(job.message for job in jobs)
        if len(jobs) > 1:
            cancel(client, queue, jobs[0])
        for job in jobs:
            if not job.is_cancelled:
                job.set_result(1)

    assert handlers.drain(client) == 1
    assert (seen, queue.job(client, first.id).status) == (["a", "b"], "cancelled")
    assert queue.job(client, second.id).result == 1
