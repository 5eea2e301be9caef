"""`make bench`: its tables show what was measured, and its clients count what servers answer."""

import random
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from bench import wires
from bench.compare import ROUNDS, measure, ratio, report, total
from bench.peers.nats import NatsWire
from bench.peers.rabbitmq import PROPERTIES, RabbitWire, frame, method
from bench.servers import BATCHES, FAILOVER, PUBLISH, PULL, TAKEN, Load, Servers
from bench.wires import Taker, Wired


@contextmanager
def talking(kind: type[Taker]) -> Iterator[tuple[Taker, socket.socket]]:
    """A client, and the server's end of its connection."""
    near, far = socket.socketpair()
    with near, far:
        far.sendall(GREETINGS[kind])
        yield kind(near), far


def said(server: socket.socket) -> bytes:
    """What the client has sent so far."""
    try:
        return server.recv(1 << 20, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return b""


def in_pieces(data: bytes, size: int) -> Iterator[bytes]:
    return (data[start : start + size] for start in range(0, len(data), size))


GREETINGS = {NatsWire: b"INFO {}\r\nPONG\r\n", RabbitWire: 5 * method(0, 10, 30, bytes(8))}
SIX_ACKNOWLEDGEMENTS = {
    NatsWire: 6 * b'MSG i 1 26\r\n{"stream":"bench","seq":7}\r\n',
    # The second one stands for the messages 2 to 5.
    RabbitWire: b"".join(method(1, 60, 80, bytes((0, 0, 0, 0, 0, 0, 0, tag, tag == 5))) for tag in (1, 5, 6)),
}
DELIVERIES = {
    # What delivers a message, and what the acknowledgement of a hundred begins with.
    NatsWire: (b"MSG bench 1 $JS.ACK.bench.taker.1.8.8.1700000000000000000.0 4\r\ntext\r\n", b"+ACK"),
    RabbitWire: (
        method(1, 60, 60, b"\3tag") + frame(2, 1, PROPERTIES) + frame(3, 1, b"text"),
        method(1, 60, 80, bytes((0, 0, 0, 0, 0, 0, 0, TAKEN, 1))),
    ),
}
SIZES = (1, 7, 64, 100_000)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("kind", GREETINGS)
def test_acknowledgements_are_counted_wherever_the_bytes_are_cut(kind: type[Taker], size: int) -> None:
    with talking(kind) as (wire, _):
        assert sum(wire.acknowledgements(piece) for piece in in_pieces(SIX_ACKNOWLEDGEMENTS[kind], size)) == 6


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("kind", GREETINGS)
def test_deliveries_are_counted_and_a_hundred_of_them_acknowledged(kind: type[Taker], size: int) -> None:
    delivery, acknowledgement = DELIVERIES[kind]
    with talking(kind) as (wire, server):
        assert sum(wire.take(piece) for piece in in_pieces((TAKEN - 1) * delivery, size)) == TAKEN - 1
        assert acknowledgement not in said(server)
        assert wire.take(delivery) == 1
        assert acknowledgement in said(server)


def test_a_redelivery_of_rabbitmq_is_counted_although_its_header_is_longer() -> None:
    header = frame(2, 1, PROPERTIES + b"x-delivery-count")
    with talking(RabbitWire) as (wire, _):
        assert wire.take(method(1, 60, 60, b"\3tag") + header + frame(3, 1, b"text")) == 1


def unpadded(table):
    return [" ".join(line.split()) for line in table.splitlines()]


def test_a_table_has_the_mean_rates_and_an_empty_cell_for_what_a_server_lacks():
    turns = [{"rate": rate, "cost": 55.55, "load_cost": 7, "p50": 5, "p99": 12} for rate in (9000, 25000, 24000)]
    lines = unpadded(report({"ours": {PUBLISH: turns, PULL: turns[:1]}, "other": {PUBLISH: turns[1:2]}}))
    assert lines[2:4] == [f"| {PUBLISH} | 19,333 | 25,000 | |", f"| {PULL} | 9,000 | | |"]


def test_a_work_that_fails_costs_only_its_own_cell():
    class Quick(Servers):
        def release(self):
            return "1"

        def start(self):
            pass

        def works(self):
            return dict.fromkeys((PUBLISH, PULL, BATCHES), lambda seconds: Load(100, 1, 0, 0))

        def measure(self, work, seconds):
            return {"rate": work(seconds).count, "cost": 1, "load_cost": 1, "p50": 1, "p99": 1}

        def fail_over(self):
            return 5

    class Failing(Quick):
        def works(self):
            return super().works() | {PULL: lambda _: self.fail_over()}

        def fail_over(self):
            raise TimeoutError("no answer came")

    lines = unpadded(report(measure({"ours": Quick, "other": Failing}, 2, 1, "")))
    assert lines[3] == f"| {PULL} | 100 | failed | |"
    assert lines[4].startswith(f"| {BATCHES} | 100 | 100 |")
    assert lines[-1].endswith("| 5 | failed | |")


def test_long_turns_and_kills_are_repeated_however_few_the_rounds_are():
    pauses_ms = iter((10, 500, 20))

    class Quick(Servers):
        start = release = lambda _: "1"

        def works(self):
            return {BATCHES: lambda seconds: Load(100, 1, 0, 0)}

        def fail_over(self):
            return next(pauses_ms)

    [found] = measure({"ours": Quick}, 12, 1, "").values()
    assert (len(found[BATCHES]), total(found[FAILOVER], "pause")) == (3, 20)


def test_the_cost_of_a_load_includes_its_child_process(tmp_path):
    class Idle(Wired):
        start = connect = lambda *_: None

    def work(seconds):
        subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.1: pass"], check=True)
        return Load(1000, seconds, 0, 0)

    figures = Idle(tmp_path).measure(work, 1)
    assert (figures["cost"], figures["load_cost"] >= 100) == (0, True)


def test_no_turn_waits_for_more_messages_than_earlier_turns_have_left(monkeypatch, tmp_path):
    class Queue(Wired):
        start = connect = lambda *_: None
        length = 0

    def publish(connections, each, seconds):
        queue.length += 5_000
        return Load(5_000, seconds, 0, 0)

    def take(connections, most, seconds):
        assert 0 < most <= queue.length
        count = min(most, 30_000)
        queue.length -= count + 3 * TAKEN
        return Load(count, count / 30_000, 0, 0)

    queue = Queue(tmp_path)
    monkeypatch.setattr(wires, "publish", publish)
    monkeypatch.setattr(wires, "take", take)
    for _ in range(5):
        queue.prepare(PULL, 1)
        done = queue.works()[PULL](1)
    assert done.count == 30_000


def test_the_interval_of_a_ratio_shows_five_percent_although_the_machine_drifts_by_half():
    chance = random.Random(1)
    speeds = [chance.uniform(1, 1.5) for _ in range(ROUNDS)]

    def turns(gain):
        return [{"rate": 1000 * gain * speed * chance.gauss(1, 0.05)} for speed in speeds]

    _, low, high = ratio(turns(1.05), turns(1), "rate")
    assert 1 < low < 1.05 < high
    _, low, high = ratio(turns(1), turns(1), "rate")
    assert low < 1 < high


def test_the_percentiles_of_sparse_turns_are_those_of_all_their_jobs():
    turns = [{"p50": 0, "p99": 0, "delays_ms": list(range(first, first + 50))} for first in (151, 1, 51, 101)]
    assert (total(turns, "p50"), total(turns, "p99")) == (100, 198)
