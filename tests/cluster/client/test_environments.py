"""Both clients behind proxies, after forks, and with the values that Python programs pass to them."""

import asyncio
import inspect
import itertools
import math
import pickle
import subprocess
import sys
from array import array
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from falconq_cluster.client import AsyncClient, Client, NewMessage, ProxyError, UnknownOutcome, Unreachable
from falconq_cluster.client.errors import BadRequest, BodyTooLarge, LeaseLost, Overloaded, UnknownPriority
from tests.cluster.support.processes import free_ports
from tests.cluster.support.proxy_faults import LOSSES, faulty_proxy, in_chunks
from tests.cluster.support.relay import cut_at, relay, respond, rewrite
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

TYPED = b'{"price": 19.90, "exact": 0.1234567890123456789012, "large": 1e400}'
_numbers = itertools.count()


class Awaiting:
    """Wraps an asynchronous object, so that one test can drive both clients."""

    def __init__(self, inner, runner):
        self._inner, self._runner = inner, runner

    def __getattr__(self, name):
        value = getattr(self._inner, name)
        return (lambda *args, **kwargs: self._wrap(value(*args, **kwargs))) if callable(value) else value

    def _wrap(self, value):
        if inspect.isasyncgen(value):
            return self._iterate(value)
        if inspect.iscoroutine(value):
            return self._wrap(self._runner.run(value))
        if isinstance(value, list):
            return [self._wrap(each) for each in value]
        return Awaiting(value, self._runner) if type(value).__name__.startswith("Async") else value

    def _iterate(self, generator):
        async def wait(awaitable):
            return await awaitable

        try:
            while (value := self._runner.run(wait(anext(generator, None)))) is not None:
                yield value
        finally:
            self._runner.run(wait(generator.aclose()))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), http_hosts="falconq") as running:
        yield running


@pytest.fixture(scope="module")
def proxy(node):
    with faulty_proxy(node) as url:
        yield url


@pytest.fixture
def between(node):
    with relay(node.http_port) as running:
        yield running


@pytest.fixture(params=["blocking", "asynchronous"])
def connect(request):
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))

        def make(url, timeout_s=DEADLINE_SECONDS):
            if request.param == "blocking":
                return stack.enter_context(Client(url, timeout_s=timeout_s))
            return stack.enter_context(closing(Awaiting(AsyncClient(url, timeout_s=timeout_s), runner)))

        yield make


@pytest.fixture
def client(connect, node):
    return connect(node.url)


@pytest.fixture
def topic(client):
    return client.put_topic(f"t{next(_numbers)}").name


def stored(client, topic):
    return [each.message for each in client.replay(topic, count=1000).messages]


def produce(client, topic, values):
    producer = client.producer(topic, linger_ms=60_000)
    for value in values:
        producer.publish(value)
    producer.flush()


@pytest.mark.parametrize(("prefix", "says"), [("moved", "redirected .* to .*/plain/v1/topics"), ("login", "sign-in")])
def test_a_redirect_or_a_sign_in_page_is_never_a_success(connect, proxy, client, topic, prefix, says):
    proxied = connect(f"{proxy}/{prefix}")
    for call in (
        lambda: proxied.publish(topic, 1),
        lambda: produce(proxied, topic, range(100)),
        lambda: proxied.revoke_token("billing"),
        lambda: proxied.pull(topic, "c"),
        lambda: next(proxied.events(topic, "c")),
        lambda: next(proxied.backup()),
    ):
        with pytest.raises(ProxyError, match=says):
            call()
    assert stored(client, topic) == []


@pytest.mark.parametrize("status", [302, 303, 307, 308])
def test_no_redirect_is_followed(connect, between, node, client, topic, status):
    between.actions = [respond(status, f"Location: {node.url}/v1/topics/{topic}/messages")]
    with pytest.raises(ProxyError) as caught:
        connect(between.url).publish(topic, 1)
    assert pickle.loads(pickle.dumps(caught.value)).details["status"] == status
    assert stored(client, topic) == []


def test_a_write_whose_response_lacks_the_node_header_has_an_unknown_outcome(connect, proxy, client, topic):
    with pytest.raises(UnknownOutcome, match="FalconQ-Node"):
        connect(f"{proxy}/hiding").publish(topic, 1)
    assert stored(client, topic) == [1]


def test_calls_and_streams_work_through_nginx_under_a_path_prefix(connect, proxy, topic):
    proxied = connect(f"{proxy}/plain/")
    proxied.publish(topic, "a")
    (job,) = proxied.pull(topic, "c")
    job.ack()
    with closing(proxied.events(topic, "stream")) as events:
        assert next(events).raw == b'"a"'
        proxied.publish(topic, "b")
        assert next(events).message == "b"


@pytest.mark.parametrize("name", ["x/../../../other", "..", ".", ""])
def test_a_name_never_becomes_another_route(connect, proxy, topic, name):
    with pytest.raises(BadRequest, match="not a valid name"):
        connect(f"{proxy}/plain").delete_consumer(topic, name)


def test_the_size_limit_of_a_proxy_is_named_and_a_producer_splits_its_batch(connect, proxy, client, topic):
    proxied = connect(f"{proxy}/small")
    with pytest.raises(BodyTooLarge, match=r"a proxy .* refused .*client_max_body_size"):
        proxied.publish(topic, "x" * 2_000_000)
    values = [f"{number:01000}" for number in range(30)]
    produce(proxied, topic, values)
    assert stored(client, topic) == values


def test_the_client_waits_out_the_rate_limit_of_a_proxy(connect, proxy, between, client, topic):
    proxied = connect(f"{proxy}/limited")
    for number in range(3):
        proxied.publish(topic, number)
    assert stored(client, topic) == [0, 1, 2]
    between.actions = [respond(429, "Retry-After: 3600")]
    with pytest.raises(Overloaded, match="a proxy"):
        connect(between.url).publish(topic, 3)


@pytest.mark.parametrize("loss", LOSSES)
def test_a_lost_response_causes_a_retry_if_safe_or_an_unknown_outcome(connect, between, client, topic, loss):
    proxied = connect(between.url)
    between.actions = [LOSSES[loss]]
    assert proxied.publish(topic, "once").duplicate
    between.actions = [LOSSES[loss]]
    assert [each.message for each in proxied.consume(topic, "c", count=5).messages] == ["once"]
    between.actions = [LOSSES[loss]]
    with pytest.raises(UnknownOutcome):
        proxied.purge_topic(topic)
    assert stored(client, topic) == []


def test_interim_and_chunked_responses_are_read(connect, between, topic):
    between.actions = [rewrite(lambda response: b"HTTP/1.1 103 Early Hints\r\n\r\n" + in_chunks(response))]
    assert not connect(between.url).publish(topic, 1).duplicate


def test_a_stream_that_is_cut_within_an_event_loses_no_message(connect, between, client, topic):
    client.publish_batch(topic, ["first", "second", "third"])
    between.actions = [cut_at(b"second"), respond(502)]
    with closing(connect(between.url).events(topic, "c")) as events:
        assert [next(events).message for _ in range(3)] == ["first", "second", "third"]


def test_a_backup_that_is_cut_raises(connect, between):
    between.actions = [rewrite(lambda response: response[:-20])]
    with pytest.raises(ConnectionError):
        list(connect(between.url).backup())


def test_a_password_in_the_url_is_sent_to_the_proxy_and_appears_in_no_error(connect, between):
    between.actions = [respond(401)]
    with pytest.raises(ProxyError) as caught:
        connect(between.url.replace("//", "//user:se%40cret@")).topics()
    assert b"Authorization: Basic dXNlcjpzZUBjcmV0\r\n" in between.heads[0]
    assert "cret" not in caught.value.message


def test_a_connection_error_names_the_address(connect):
    (port,) = free_ports(1)
    with pytest.raises(Unreachable, match=f"cannot connect to http://127.0.0.1:{port}"):
        connect(f"127.0.0.1:{port}", 0.1).publish("t", 1)


@dataclass
class Reading:
    value: float


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (math.nan, ValueError),
        ({"x": [1, (-math.inf,)]}, ValueError),
        ([Reading(math.nan)], ValueError),
        ({"file": b"bytes"}, TypeError),
        (msgspec.Raw(b'1, "priority": "high"'), ValueError),
        (object(), TypeError),
    ],
)
def test_a_value_that_json_would_change_is_refused_before_it_is_sent(client, topic, value, error):
    for call in (
        lambda: client.publish(topic, value),
        lambda: client.publish_batch(topic, [1, value]),
        lambda: client.forward(topic, "c", ["lease"], topic, [value]),
        lambda: produce(client, topic, [value]),
    ):
        with pytest.raises(error):
            call()
    assert stored(client, topic) == []


def test_arguments_that_would_silently_mean_something_else_are_refused(client, topic):
    async def on_delivery(*_): ...

    for call, error in (
        (lambda: client.publish_batch(topic, {"a": 1}), TypeError),
        (lambda: client.settle(topic, "c", ack="one-lease"), TypeError),
        (lambda: client.producer(topic, on_delivery=on_delivery), TypeError),
        (lambda: client.put_topic(topic, {"retention": {"bytes": math.inf}}), ValueError),
        (lambda: client.publish(topic, 1, due_at=datetime.now(UTC).replace(tzinfo=None)), ValueError),
        (lambda: client.publish(topic, 1, idempotency_key="a\r\nFalconQ-Priority: high"), ValueError),
    ):
        with pytest.raises(error):
            call()
    assert stored(client, topic) == []


def test_bytes_come_back_as_bytes(client, topic):
    client.publish(topic, b"\xffone", headers={"a": "b"})
    client.publish_batch(topic, [bytearray(b"two")])
    produce(client, topic, [b"three"])
    client.publish_bytes(topic, [array("H", [0x6161])])
    assert [each.data for each in client.pull(topic, "c", count=9)] == [b"\xffone", b"two", b"three", b"aa"]


def test_json_text_passes_through_unchanged(client, topic):
    client.publish(topic, msgspec.Raw(TYPED))
    client.publish_batch(topic, [msgspec.Raw(TYPED)])
    produce(client, topic, [msgspec.Raw(TYPED.replace(b", ", b",\n"))])
    jobs = client.pull(topic, "c", count=9)
    for messages in (jobs, client.peek(topic).messages, client.consume(topic, "d", count=9).messages):
        assert [each.raw for each in messages] == [TYPED] * 3
    jobs[0].reject("wrong price")
    assert [(each.raw, each.reason) for each in client.dead_letters(topic).dead_letters] == [(TYPED, "wrong price")]


def test_options_passed_with_a_new_message_are_kept(client, topic):
    client.publish(topic, NewMessage(1, partition_key="k"), priority="high")
    (message,) = client.peek(topic).messages
    assert (message.message, message.partition_key, message.priority) == (1, "k", "high")


def test_times_may_be_floats_timedeltas_and_datetimes(client, topic):
    due = (datetime.now(UTC) + timedelta(hours=1)).replace(microsecond=0)
    assert client.put_topic(topic, {"leaseMs": timedelta(minutes=1)}).settings["leaseMs"] == 60_000
    assert client.publish(topic, 1, delay_ms=600.1 * 1000, ttl_ms=timedelta(days=1)).due_at
    published = client.publish(topic, 2, due_at=due.astimezone(), expires_at=due + timedelta(hours=1))
    assert datetime.fromisoformat(published.due_at) == due
    client.publish(topic, 3)
    assert client.replay(topic, start=due).messages == []
    assert len(client.pull(topic, "c", wait_ms=timedelta(seconds=20), lease_ms=6e4)) == 1
    assert client.seek(topic, "c", due - timedelta(days=1)).lag_count == 1


def test_a_pulled_message_settles_itself(client, topic):
    client.publish(topic, "job")
    (job,) = client.pull(topic, "c")
    job.extend()
    job.extend(timedelta(minutes=5))
    job.release()
    (job,) = client.pull_topics([topic], "c")
    with pytest.raises(UnknownPriority):
        job.nack(priority="no such level")
    job.nack(timedelta(0))
    (job,) = client.pull(topic, "c", wait_ms=20_000)
    assert job.delivery_count == 2
    job.ack()
    with pytest.raises(LeaseLost):
        job.extend()
    assert (client.consumer(topic, "c").in_flight, client.pull(topic, "c")) == (0, [])


def test_an_asynchronous_client_works_in_one_event_loop_after_another(node):
    client = AsyncClient(node.url)
    assert [asyncio.run(client.publish("loops", number)).offset for number in range(3)] == [0, 1, 2]


def test_a_producer_that_is_interrupted_does_not_report_success(node, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with Client(node.url) as client:
        producer = client.producer("interrupted", linger_ms=60_000)
        producer.publish(1)
        with monkeypatch.context() as patch:
            patch.setattr(client._transport, "ask", interrupt)
            with pytest.raises(KeyboardInterrupt):
                producer.flush()
        with pytest.raises(UnknownOutcome, match="interrupted"):
            producer.flush()


FORKING = """
import os, sys
from falconq_cluster.client import Client

client = Client(sys.argv[1])
client.put_topic("forked")
client.consume("forked", "c")
producer = client.producer("forked", linger_ms=60_000)
producer.publish("before")
child = os.fork()
if child:
    os.waitpid(child, 0)
producer.publish("parent" if child else "child")
producer.flush()
print(*(each.message for each in client.consume("forked", "c", count=9).messages), flush=True)
"""


def test_a_forked_process_shares_neither_messages_nor_attempts_with_its_parent(node):
    done = subprocess.run(
        [sys.executable, "-c", FORKING, node.url], capture_output=True, text=True, timeout=DEADLINE_SECONDS, check=True
    )
    assert done.stdout.splitlines() == ["child", "before parent"]
