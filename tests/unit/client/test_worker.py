"""Workers over a queue in memory: what runs where, and what is settled how."""

import asyncio
import json
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from falconq_cluster.client import AsyncClient, Postpone
from falconq_cluster.client.answers import Message
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import NoLeader, TopicNotFound
from falconq_cluster.client.workers.async_worker import AsyncWorker
from falconq_cluster.client.workers.base import run_workers
from falconq_cluster.client.workers.engine import puller, stopping
from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.leasing.outcomes import Outcomes, RejectMessage, RetryLater
from falconq_cluster.client.workers.options import WorkerOptions
from tests.unit.client.script import delivery, reply


class Queue:
    """Delivers messages 0, 1, … `count - 1` once each, and remembers how they were settled."""

    def __init__(self, count: int) -> None:
        self.waiting = list(range(count))
        self.settled: dict[str, list[str]] = {"ack": [], "nack": [], "reject": [], "release": []}
        self.worker: AsyncWorker | None = None
        self._count = count

    async def ask[T](self, call: Call[T], timeout_s: float) -> T:
        del timeout_s
        await asyncio.sleep(0)
        body = json.loads(call.body)
        if call.target.endswith("/pull"):
            pulled = [self.waiting.pop(0) for _ in range(min(body["max"], len(self.waiting)))]
            return call.read(reply({"deliveries": [delivery(number) for number in pulled]}))
        for name, leases in body.items():
            self.settled[name] += [lease if isinstance(lease, str) else lease["id"] for lease in leases]
        if sum(map(len, self.settled.values())) == self._count and self.worker is not None:
            self.worker.stop()
        return call.read(reply({"ok": 1, "failed": []}))


def without_topic(ask: Any) -> Any:
    """Lets `ask` see only pulls and settlements."""

    async def asking[T](call: Call[T], timeout_s: float) -> T:
        if call.method == "GET":
            raise TopicNotFound("the queue in memory has no settings")
        return await ask(call, timeout_s)

    return asking


def worker_of(queue: Queue, *, concurrency: int = 10) -> AsyncWorker:
    options = WorkerOptions(concurrency=concurrency, lease_ms=30_000, wait_ms=0, stop_s=30)
    queue.worker = AsyncWorker(without_topic(queue.ask), "jobs", "builder", options, timeout_s=3600)
    return queue.worker


async def test_a_plain_function_gets_each_message_once_and_its_errors_are_those_of_its_message() -> None:
    queue = Queue(500)
    worker = worker_of(queue, concurrency=100)
    seen: Counter[int] = Counter()

    @worker.handler
    def build(job: Message) -> None:
        seen[job.message] += 1
        if job.message % 50 == 0:
            raise ValueError(job.message)

    await worker.run()
    assert seen == dict.fromkeys(range(500), 1)
    assert sorted(map(int, queue.settled["nack"])) == list(range(0, 500, 50))
    assert len(set(queue.settled["ack"])) == 490


@pytest.mark.parametrize("trouble", [None, "handler", "ack", "request"])
@pytest.mark.parametrize("concurrency", [2, 10])
async def test_a_pull_acknowledges_the_last_batch_only_if_all_of_it_is_done_and_no_ack_is_lost(
    trouble: str | None, concurrency: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(puller, "GATHER_S", 3600)  # However slow this machine is, the handlers count as quick.
    queue = Queue(0)
    pulls: list[dict[str, Any]] = []

    async def ask[T](call: Call[T], timeout_s: float) -> T:
        if not call.target.endswith("/pull"):
            return await queue.ask(call, timeout_s)
        pulls.append(json.loads(call.body))
        if len(pulls) == 1:
            return call.read(reply({"deliveries": [delivery(0), delivery(1)], "leases": ["both"]}))
        worker.stop()
        if trouble == "request":
            raise NoLeader("the leader is gone")
        return call.read(reply({"failed": [{"id": "both", "code": "overloaded"}] * (trouble == "ack")}))

    worker = AsyncWorker(
        without_topic(ask),
        "t",
        "c",
        WorkerOptions(concurrency=concurrency, lease_ms=30_000, wait_ms=0, stop_s=30),
        timeout_s=60,
    )

    @worker.handler
    async def build(job: Message) -> None:
        if trouble == "handler" and job.message == 1:
            raise ValueError(job.message)

    await worker.run()
    assert pulls[1].get("ack") == (None if trouble == "handler" else ["both"])
    assert queue.settled["ack"] == {None: [], "handler": ["0"]}.get(trouble, ["0", "1"])


async def test_plain_functions_that_wait_for_each_other_run_at_a_time() -> None:
    queue = Queue(30)
    worker = worker_of(queue, concurrency=10)
    barrier = threading.Barrier(10, timeout=60)
    worker.handler(lambda _: barrier.wait())
    await worker.run()
    assert len(queue.settled["ack"]) == 30


async def test_a_worker_that_can_settle_nothing_ends_with_the_reason() -> None:
    queue = Queue(1_000_000)

    async def ask[T](call: Call[T], timeout_s: float) -> T:
        if call.target.endswith("/ack"):
            raise ValueError("the token can't be read")
        return await queue.ask(call, timeout_s)

    options = WorkerOptions(concurrency=1, lease_ms=30_000, wait_ms=0, stop_s=0)
    worker = AsyncWorker(without_topic(ask), "jobs", "builder", options, timeout_s=3600)

    @worker.handler
    async def build(_: Message) -> None:
        pass

    with pytest.raises(ValueError, match="the token can't be read"):
        async with asyncio.timeout(20):
            await worker.run()


@pytest.mark.parametrize("kind", ["lambda", "generator", "cancelled", "object"])
async def test_a_message_is_acknowledged_only_if_its_handler_ran_to_its_end(kind: str) -> None:
    class Handler:
        async def __call__(self, _: Message) -> None:
            pass

    def generator(_: Message) -> Any:
        yield

    async def cancelled(_: Message) -> None:
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    queue = Queue(1)
    worker = worker_of(queue)
    handlers = {"lambda": lambda job: cancelled(job), "generator": generator, "cancelled": cancelled}  # noqa: PLW0108
    worker.handler(handlers.get(kind, Handler()))
    await worker.run()
    assert {name: ids for name, ids in queue.settled.items() if ids} == {"ack" if kind == "object" else "nack": ["0"]}


async def test_an_ack_is_retried_until_the_cluster_responds() -> None:
    queue, errors = Queue(1), [NoLeader("the leader is gone")] * 2

    async def ask[T](call: Call[T], timeout_s: float) -> T:
        if "extend" in json.loads(call.body):
            return call.read(reply({"ok": 1}))
        if errors and "ack" in json.loads(call.body):
            raise errors.pop()
        return await queue.ask(call, timeout_s)

    options = WorkerOptions(concurrency=1, lease_ms=200, wait_ms=0, stop_s=30)
    queue.worker = AsyncWorker(without_topic(ask), "jobs", "builder", options, timeout_s=60)
    queue.worker.handler(lambda _: None)
    await queue.worker.run()
    assert (errors, queue.settled["ack"]) == ([], ["0"])


@pytest.mark.parametrize("delay", ["366d", "31536001", 31_536_001, float("inf"), float("nan")])
@pytest.mark.parametrize("outcome", [Postpone, RetryLater])
def test_a_delay_of_more_than_a_year_is_refused(outcome, delay) -> None:
    with pytest.raises(ValueError, match="at most 365 days"):
        outcome(delay)


def test_no_outcome_makes_the_request_for_the_others_invalid() -> None:
    outcomes = Outcomes()
    for error in (RetryLater(-1), RetryLater("365d"), RejectMessage("\ud800")):
        outcomes.add("lease", error)
    assert [nack.delay_ms for nack in outcomes.nack] == [0, 31_536_000_000]
    assert outcomes.reject[0].reason == "?"


async def test_middleware_is_around_the_handler_the_first_outermost() -> None:
    queue = Queue(2)
    worker = worker_of(queue, concurrency=1)
    told: list[object] = []

    def telling(name: str) -> Callable[[Message, Callable[[Message], Any]], Any]:
        async def tell(job: Message, handle: Callable[[Message], Any]) -> None:
            told.append(f"{name} {job.message}")
            try:
                await handle(job)
            finally:
                told.append(f"{name} ends")

        return tell

    worker.middleware(telling("outer"))
    worker.middleware(telling("inner"))

    @worker.handler
    async def build(job: Message) -> None:
        told.append(job.message)
        if job.message == 1:
            raise ValueError

    await worker.run()
    assert told == [
        *("outer 0", "inner 0", 0, "inner ends", "outer ends"),
        *("outer 1", "inner 1", 1, "inner ends", "outer ends"),
    ]
    assert (queue.settled["ack"], queue.settled["nack"]) == (["0"], ["1"])


async def test_middleware_of_another_kind_than_the_handler_is_refused() -> None:
    worker = worker_of(Queue(0))
    worker.middleware(lambda job, handle: handle(job))

    @worker.handler
    async def build(_: Message) -> None:
        pass

    with pytest.raises(TypeError, match="must both be async"):
        await worker.run()


async def test_several_pulls_are_under_way_and_never_ask_for_more_than_the_worker_can_work_on() -> None:
    queue, asked, running = Queue(300), list[int](), set[int]()
    seen: set[tuple[int, int]] = set()

    async def ask[T](call: Call[T], timeout_s: float) -> T:
        count = json.loads(call.body).get("max", 0)
        assert count <= 10
        asked.append(count)
        seen.add((sum(asked) + len(running), sum(map(bool, asked))))
        try:
            return await queue.ask(call, timeout_s)
        finally:
            asked.remove(count)

    options = WorkerOptions(concurrency=25, pull_max=10, lease_ms=30_000, wait_ms=0, stop_s=30)
    worker = AsyncWorker(without_topic(ask), "jobs", "builder", options, timeout_s=3600)

    @worker.handler
    async def build(job: Message) -> None:
        running.add(job.message)
        for _ in range(job.message % 7):
            await asyncio.sleep(0)
        running.remove(job.message)
        if job.message == 299:
            worker.stop()

    await worker.run()
    assert max(seen) == (25, 3)
    assert sorted(map(int, queue.settled["ack"])) == list(range(300))


@pytest.mark.parametrize(("is_supervised", "outcomes"), [(False, {"ack"}), (True, set())])
async def test_by_default_only_the_command_gives_up_on_a_plain_handler(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_supervised: bool, outcomes: set[str]
) -> None:
    monkeypatch.setattr(stopping, "STOP_S", 0.0)
    monkeypatch.setattr(stopping, "FIRST_REPORT_S", 0.01)
    queue, may_end = Queue(1), threading.Event()
    options = AsyncClient().worker("jobs", "builder", wait_ms=0)._plan.options
    worker = AsyncWorker(without_topic(queue.ask), "jobs", "builder", options, timeout_s=30)
    worker.handler(lambda _: (worker.stop(), may_end.wait()))
    host = Host()
    host.is_supervised = is_supervised  # A supervisor releases the job once it has killed the process.
    running = asyncio.create_task(run_workers([worker], host=host))
    while not running.done() and "is stopping" not in caplog.text:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    may_end.set()
    await running
    assert {name for name, leases in queue.settled.items() if leases} == outcomes
