"""Many calls at once: they use a bounded number of connections, and publishes share requests."""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import replace

import aiohttp
import msgspec
import pytest
from aiohttp import web
from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

from falconq_cluster.client import AsyncClient, Client, Published, UnknownOutcome, Unreachable
from falconq_cluster.client.calls.building import JSON, key_header, nothing
from falconq_cluster.client.calls.messages import publish
from falconq_cluster.client.connections import sharing
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import BadRequest, KeyReused, TopicFull, UnknownPriority
from falconq_cluster.client.reserve import use_reserve
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


class Proxy:
    """Records the requests on their way to a node, and holds, refuses or loses those whose paths it is told."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self.session, self.url = session, ""
        self.requests: list[tuple[str, bytes]] = []
        self.tokens: dict[bytes, str | None] = {}
        self.peers: set[object] = set()
        self.held = self.refused = self.lost = "never"
        """The ends of paths. A held request waits for `goes_on`, and a lost one reaches the node."""
        self.refusal_status = 403
        self.goes_on = asyncio.Event()

    def bodies(self, end: str) -> list[bytes]:
        return [body for path, body in self.requests if path.endswith(end)]

    async def has_seen(self, end: str, count: int = 1) -> None:
        await holds(lambda: len(self.bodies(end)) >= count)

    async def handle(self, request: web.Request) -> web.Response:
        body, path = await request.read(), request.path
        if path != "/livez":
            self.requests.append((path, body))
            self.peers.add(request.transport)
            self.tokens[body] = request.headers.get("Authorization")
        if path.endswith(self.refused):
            return web.Response(status=self.refusal_status)
        if path.endswith(self.held):
            await self.goes_on.wait()
        headers = {name: value for name, value in request.headers.items() if name not in ("Host", "Authorization")}
        async with self.session.request(request.method, request.path_qs, data=body, headers=headers) as response:
            if path.endswith(self.lost):
                return web.Response(status=502)
            return web.Response(status=response.status, body=await response.read(), headers=response.headers)


async def holds(condition: Callable[[], object]) -> None:
    async def probe() -> object:
        return condition()

    await until("the proxy has seen the requests", probe)


@pytest.fixture
async def proxy(url: str, client: Client) -> AsyncIterator[Proxy]:
    async with aiohttp.ClientSession(url) as session:
        made = Proxy(session)
        runner = web.ServerRunner(web.Server(made.handle, handler_cancellation=True))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        made.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        yield made
        made.goes_on.set()
        await runner.cleanup()


@pytest.fixture
async def many(proxy: Proxy) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(proxy.url) as made:
        yield made


def stored(client: Client) -> dict[str, object]:
    return {each.id: each.message for each in client.peek("t", count=1_000).messages}


def start(*calls) -> list[asyncio.Task]:
    return list(map(asyncio.create_task, calls))


async def outcomes(calls) -> list:
    return await asyncio.gather(*calls, return_exceptions=True)


# Shared requests.


async def test_publishes_that_overlap_share_requests_and_each_gets_its_own_result(many, proxy, client):
    results = await asyncio.gather(*(many.publish("t", number) for number in range(600)))
    assert stored(client) == {each.id: number for number, each in enumerate(results)}
    assert all(each.index and not each.duplicate for each in results)
    assert sorted(body.count(b"\n") + 1 for _, body in proxy.requests) == [88, 256, 256]


async def test_after_a_lone_publish_the_next_goes_at_once_and_after_a_burst_it_waits_for_others(many, proxy):
    await many.publish("t", 0)
    for _ in range(2):
        await asyncio.gather(*(many.publish("t", number) for number in range(5)))
    assert sorted(body.count(b"\n") + 1 for _, body in proxy.requests) == [1, 1, 4, 5]


async def test_the_option_turns_the_sharing_off(proxy, monkeypatch):
    monkeypatch.setenv("FALCONQ_URL", proxy.url)
    async with AsyncClient.from_env(share_requests=False, max_connections=2) as many:
        await asyncio.gather(*(many.publish("t", number) for number in range(9)))
    assert (len(proxy.bodies("/messages")), len(proxy.peers)) == (9, 2)


async def test_a_shared_publish_keeps_its_options(many, proxy, client):
    _, delayed, first, second, binary = await asyncio.gather(
        many.publish("t", 0),
        many.publish("t", 1, delay_ms="1h", priority="high"),
        many.publish("t", 2, unique_key="u"),
        many.publish("t", 3, unique_key="u"),
        many.publish("t", b"\n", partition_key="k", headers={"a": "b"}),
    )
    assert len(proxy.requests) == 1
    assert (delayed.offset, delayed.priority, first.unique, second.unique) == (None, "high", "created", "kept")
    [message] = [each for each in client.peek("t").messages if each.id == binary.id]
    assert (message.data, message.partition_key, message.header("a")) == (b"\n", "k", "b")


async def test_a_bad_message_among_good_ones_raises_its_own_error(many, client):
    client.publish("t", "first", idempotency_key="used")
    results = await outcomes(
        [
            many.publish("t", 0),
            many.publish("t", 1, priority="no such level"),
            many.publish("t", 2, headers={"": "no name"}),
            many.publish("t", 3, idempotency_key="used"),
            many.publish("t", 4, idempotency_key="a space"),
            many.publish("t", msgspec.Raw(b"[5,\n5]")),
            many.publish("t", 6),
        ]
    )
    kinds = [Published, UnknownPriority, BadRequest, KeyReused, BadRequest, Published, Published]
    assert list(map(type, results)) == kinds
    assert sorted(map(str, stored(client).values())) == ["0", "6", "[5, 5]", "first"]


async def test_publishes_of_json_text_share_requests_as_the_outbox_sends_them(many, proxy, client):
    def call(number: int, body: str) -> Call[None]:
        headers = {**JSON, **key_header(f"row-{number}")}
        return Call("POST", "/v1/topics/t/messages", nothing, body.encode(), headers, may_pause=False, may_share=True)

    bodies = [
        '{"message": 0}',
        '{"message": 1.50}',
        '{"message": 2}, {"message": 2}',
        '{"message": 3, "idempotencyKey": "x"}',
        '{"message": 4}',
    ]
    for _ in range(2):
        results = await outcomes(many.ask(call(*each)) for each in enumerate(bodies))
        assert list(map(type, results)) == [type(None)] * 2 + [BadRequest] * 2 + [type(None)]
    assert sorted(each.raw for each in client.peek("t").messages) == [b"0", b"1.50", b"4"]
    assert len(proxy.bodies(":batch")) == 2


async def test_a_full_topic_takes_as_many_messages_as_it_has_room_for(many, client):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 10}})
    results = await outcomes(many.ask(replace(publish("t", number), may_pause=False)) for number in range(30))
    assert stored(client) == {each.id: number for number, each in enumerate(results) if type(each) is Published}
    assert Counter(map(type, results)) == {Published: 10, TopicFull: 20}


async def test_after_a_lost_response_each_message_is_stored_once_in_its_own_trace(many, proxy, client):
    async def traced(number: int) -> Published:
        with trace.use_span(NonRecordingSpan(SpanContext(number, number, False, TraceFlags(1)))):
            return await many.publish("t", number)

    proxy.lost = ":batch"
    calls = start(*map(traced, range(1, 6)))
    await proxy.has_seen(":batch", 2)
    proxy.lost = "never"
    assert [each.duplicate for each in await asyncio.gather(*calls)] == [True] * 5
    traces = sorted((each.message, each.header("traceparent")) for each in client.peek("t").messages)
    assert traces == [(number, f"00-{number:032x}-{number:016x}-01") for number in range(1, 6)]


async def test_a_cancelled_publish_is_left_out_of_the_retry_of_its_batch(many, proxy, client):
    proxy.refused, proxy.refusal_status = ":batch", 429
    cancelled, *calls = start(*(many.publish("t", number) for number in range(3)))
    await proxy.has_seen(":batch")
    cancelled.cancel()
    proxy.refused = "never"
    await asyncio.gather(*calls)
    assert sorted(stored(client).values()) == [1, 2]


async def test_a_request_that_hangs_holds_up_no_other_publish(many, proxy):
    proxy.held = "/messages"
    [hung] = start(many.publish("t", 0))
    await proxy.has_seen("/messages")
    await asyncio.gather(many.publish("t", 1), many.publish("t", 2))
    assert not hung.done()
    proxy.goes_on.set()
    await hung


async def test_a_cancelled_publish_ends_alone_and_is_not_sent_if_it_still_waited(proxy, client):
    proxy.held = "/t"
    async with AsyncClient(proxy.url, max_connections=1) as many:
        [blocking] = start(many.topic("t"))
        await proxy.has_seen("/t")
        calls = start(*(many.publish("t", number) for number in range(5)))
        await holds(lambda: "falconq-publish" in [each.get_name() for each in asyncio.all_tasks()])
        calls[1].cancel()
        going_on, proxy.held, proxy.goes_on = proxy.goes_on, ":batch", asyncio.Event()
        going_on.set()
        await proxy.has_seen(":batch")
        calls[2].cancel()
        proxy.goes_on.set()
        results = await outcomes([blocking, *calls])
    assert list(map(type, results[1:])) == [Published, *[asyncio.CancelledError] * 2, Published, Published]
    assert sorted(stored(client).values()) == [0, 2, 3, 4]


async def test_a_batch_is_withdrawn_when_all_its_calls_are_cancelled(proxy, client):
    proxy.held = ":batch"
    async with AsyncClient(proxy.url, max_connections=1) as many:
        calls = start(*(many.publish("t", number) for number in range(3)))
        await proxy.has_seen(":batch")
        for call in calls:
            call.cancel()
        await many.publish("t", 3)
        assert "falconq-publish" not in [each.get_name() for each in asyncio.all_tasks()]
    assert sorted(stored(client).values()) == [3]


async def test_a_publish_that_runs_out_of_time_ends_alone(many, proxy):
    proxy.held = ":batch"
    clients = [many.within(1), many] * 3
    calls = start(*(each.publish("t", 1) for each in clients))
    assert list(map(type, await outcomes(calls[::2]))) == [UnknownOutcome] * 3
    proxy.goes_on.set()
    await asyncio.gather(*calls[1::2])


async def test_publishes_that_may_use_the_reserve_share_a_request_only_with_each_other(many, proxy, client):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 100}})
    client.publish_batch("t", ["old"] * 100)
    calls = [replace(publish("t", "new"), may_pause=False) for _ in range(3)]
    with use_reserve():
        calls += [publish("t", "of a job") for _ in range(3)]
    assert list(map(type, await outcomes(map(many.ask, calls)))) == [TopicFull] * 3 + [Published] * 3
    assert [body.count(b"of a job") for _, body in proxy.requests if b"of a job" in body] == [3]


async def test_a_large_message_goes_alone(many, proxy):
    await asyncio.gather(*(many.publish("t", "x" * sharing.MESSAGE_BYTES_MAX) for _ in range(3)))
    assert len(proxy.bodies("/messages")) == 3


async def test_each_publish_has_the_token_that_the_function_gives_in_its_context(proxy):
    tenant = ContextVar[str]("tenant")

    async def publish_as(name: str) -> None:
        tenant.set(name)
        await many.publish("t", name)

    async with AsyncClient(proxy.url, token=tenant.get) as many:
        await asyncio.gather(*map(publish_as, "abc"))
    assert {json.loads(body)["message"]: token for body, token in proxy.tokens.items()} == {
        name: f"Bearer {name}" for name in "abc"
    }


async def test_each_publish_raises_if_the_token_cannot_be_read(proxy, tmp_path):
    async with AsyncClient(proxy.url, token=tmp_path / "missing") as many:
        assert list(map(type, await outcomes(many.publish("t", 1) for _ in range(3)))) == [ValueError] * 3


# The bound.


async def test_calls_beyond_the_bound_wait_in_the_order_of_their_arrival(proxy):
    async with AsyncClient(proxy.url, max_connections=1) as many:
        await outcomes(many.topic(f"t{number}") for number in range(20))
    assert [path for path, _ in proxy.requests] == [f"/v1/topics/t{number}" for number in range(20)]
    assert len(proxy.peers) == 1


async def test_a_topic_whose_requests_hang_leaves_a_free_connection_to_the_other_topics(proxy, client):
    proxy.held = "/slow"
    never_retried = Call("PUT", "/v1/topics/slow", nothing, b"{}", JSON, is_repeatable=False)
    async with AsyncClient(proxy.url, max_connections=2, share_requests=False) as many:
        [first] = start(many.publish("t", 0))
        hanging = start(*(many.ask(never_retried) for _ in range(5)))
        await asyncio.gather(first, *(many.publish("t", number) for number in range(1, 10)))
        assert not any(each.done() for each in hanging)
        proxy.goes_on.set()
        await outcomes(hanging)
    assert list(stored(client).values()) == list(range(10))


async def test_a_call_that_gets_no_connection_in_time_was_never_sent(proxy, client):
    proxy.held = "/t"
    async with AsyncClient(proxy.url, max_connections=1) as many:
        blocking, cancelled = start(many.topic("t"), many.purge_topic("t"))
        for error in await outcomes(many.within(0.05).publish("t", number) for number in range(4)):
            assert (type(error), "max_connections" in error.message) == (Unreachable, True)
        cancelled.cancel()
        proxy.goes_on.set()
        await asyncio.gather(blocking, many.topic("t"))
    assert [path for path, _ in proxy.requests] == ["/v1/topics/t"] * 2


async def test_leases_waits_and_workers_never_wait_behind_a_burst(proxy, client):
    first, _ = (client.publish("t", number, keep_outcome_ms="1h") for number in range(2))
    proxy.held = "/other"
    async with AsyncClient(proxy.url, max_connections=1) as many:
        burst = start(*(many.topic("other") for _ in range(3)))
        await proxy.has_seen("/other")
        [message] = await many.pull("t", "c", count=1)
        await message.extend("1h")
        await message.ack()
        await many.wait("t", first.id)
        await many.job("t", first.id, wait_ms=1)
        worker = many.worker("t", "c")
        worker.handler(lambda job: None)
        assert await worker.drain() == 1
        assert not any(each.done() for each in burst)
        proxy.goes_on.set()
        await outcomes(burst)


async def test_calls_that_wait_for_room_hold_up_no_other_topic(proxy, client):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 1}})
    client.publish("t", 0)
    async with AsyncClient(proxy.url, max_connections=1) as many:
        [refused] = start(many.publish("t", 1))
        await proxy.has_seen("/messages")
        await many.publish("other", 1)
        assert not refused.done()
        client.put_topic("t", {"retention": {"messages": 2}})
        await refused


async def test_the_threads_of_a_blocking_client_share_the_bound_and_a_forked_process_has_its_own(proxy, monkeypatch):
    proxy.held = "/t"
    with Client(proxy.url, max_connections=2) as blocking, ThreadPoolExecutor(8) as threads:
        calls = [asyncio.wrap_future(threads.submit(blocking.topic, "t")) for _ in range(8)]
        try:
            await proxy.has_seen("/t", 2)
            with pytest.raises(Unreachable, match="max_connections"):
                await asyncio.to_thread(blocking.within(0.05).topics)
            assert len(proxy.requests) == 2
            with monkeypatch.context() as forked:
                forked.setattr(os, "getpid", lambda: -1)
                await asyncio.to_thread(blocking.topics)
        finally:
            proxy.goes_on.set()
            await asyncio.gather(*calls)
    assert len(proxy.peers) == 3


GREENLETS = """
import sys
from gevent import monkey
monkey.patch_all(thread=sys.argv[2] == "True")
import gevent
from falconq_cluster.client import Client

client = Client(sys.argv[1], max_connections=2)
gevent.joinall([gevent.spawn(client.publish, "t", each) for each in range(20)], raise_error=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("are_threads_patched", [True, False])
def test_more_greenlets_than_connections_all_publish(url, client, are_threads_patched):
    command = [sys.executable, "-c", GREENLETS, url, str(are_threads_patched)]
    subprocess.run(command, check=True, timeout=DEADLINE_SECONDS)
    assert sorted(stored(client).values()) == list(range(20))


def test_a_bound_below_one_is_refused():
    with pytest.raises(ValueError, match="max_connections must be at least 1"):
        Client(max_connections=0)
