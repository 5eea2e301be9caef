"""`make bench`: its tables show what was measured, and its clients count what servers answer."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from xml.etree import ElementTree as ET

import pytest

from bench.peers.figures import COLUMNS, beside, by_role, clients, medians, picture
from bench.peers.nats import NatsWire
from bench.peers.rabbitmq import PROPERTIES, RabbitWire, frame, method
from bench.peers.redis import RedisWire
from bench.peers.servers import BATCHES, FAILOVER, PUBLISH, PULL, TAKEN, Figures
from bench.peers.wires import Taker

RATES = (9000.0, 25000.0, 24000.0)
OURS = {
    PUBLISH: [
        {"rate": rate, "p50": 5.0, "p99": 12.34, "cost": 55.5, "client": 8.0} for rate in (9000.0, 25000.0, 24000.0)
    ],
    BATCHES: [{"rate": 150000.0, "p50": 9.0, "p99": 20.0, "cost": 6.0, "client": 1.0}],
    PULL: [{"rate": 110000.0, "p50": 9.0, "p99": 20.0, "cost": 9.0, "client": 1.0}],
    FAILOVER: [{"pause": 79.4}],
}
WITHOUT_A_QUEUE = {name: figures for name, figures in OURS.items() if name != PULL}


@pytest.fixture
def servers() -> dict[str, dict[str, Figures]]:
    return {"ours": medians(OURS), "other": medians(WITHOUT_A_QUEUE)}


def test_the_table_has_the_median_of_each_figure_and_an_empty_cell_for_what_a_server_can_not_do(
    servers: dict[str, dict[str, Figures]],
) -> None:
    lines = beside(servers).splitlines()
    assert lines[2] == "| ours | 24,000 | 5 | 12.3 | 55.5 | 150,000 | 6 | 110,000 | 9 | 79.4 |"
    assert lines[3] == "| other | 24,000 | 5 | 12.3 | 55.5 | 150,000 | 6 |  |  | 79.4 |"
    assert len({line.count("|") for line in lines}) == 1
    assert clients(servers).endswith("ours 8, other 8.")


def test_a_follower_stands_beside_the_leader() -> None:
    found = medians({"publish": OURS[PUBLISH], "publish, too": OURS[PULL]})
    lines = by_role(found, {"publish": "one each"}, ", too").splitlines()
    assert lines[2] == "| one each | 24,000 | 110,000 | 5 | 9 | 12.3 | 20 | 55.5 | 9 |  |  |"
    assert len({line.count("|") for line in lines}) == 1


def test_the_picture_has_a_bar_for_each_figure_that_a_server_has(servers: dict[str, dict[str, Figures]]) -> None:
    drawn = ET.fromstring(picture(servers, ours="ours"))
    bars = drawn.findall("{*}rect")[1:]
    assert len(bars) == 2 * sum(bool(column.drawn) for column in COLUMNS) - 1
    assert max(float(bar.attrib["width"]) for bar in bars) < float(drawn.attrib["viewBox"].split()[2])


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


GREETINGS = {NatsWire: b"INFO {}\r\nPONG\r\n", RabbitWire: 5 * method(0, 10, 30, bytes(8)), RedisWire: b""}
SIX_ACKNOWLEDGEMENTS = {
    NatsWire: 6 * b'MSG i 1 26\r\n{"stream":"bench","seq":7}\r\n',
    # The second one stands for the messages 2 to 5.
    RabbitWire: b"".join(method(1, 60, 80, bytes((0, 0, 0, 0, 0, 0, 0, tag, tag == 5))) for tag in (1, 5, 6)),
    # A zero says that no replica has it in time.
    RedisWire: 5 * b"$15\r\n1700000000000-0\r\n:1\r\n" + b":0\r\n:2\r\n",
}
DELIVERIES = {
    # What delivers a message, and what the acknowledgement of a hundred begins with.
    NatsWire: (b"MSG bench 1 $JS.ACK.bench.taker.1.8.8.1700000000000000000.0 4\r\ntext\r\n", b"+ACK"),
    RabbitWire: (
        method(1, 60, 60, b"\3tag") + frame(2, 1, PROPERTIES) + frame(3, 1, b"text"),
        method(1, 60, 80, bytes((0, 0, 0, 0, 0, 0, 0, TAKEN, 1))),
    ),
    RedisWire: (b"*2\r\n$15\r\n1700000000000-0\r\n*2\r\n$1\r\nm\r\n$4\r\ntext\r\n", b"XACK"),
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
