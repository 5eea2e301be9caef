"""Minimal clients for other brokers. They send prepared frames and decode only counts, so that they cost little."""

import select
import socket
import statistics
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import ClassVar

from bench.servers import (
    BATCH,
    BATCH_CONNECTIONS,
    BATCHES,
    CONNECTIONS,
    MEMBERS,
    PUBLISH,
    PULL,
    SEQUENTIAL,
    Load,
    Servers,
    texts,
)

READ_BYTES = 1 << 16
"""Each read gets a buffer of this size. From 128 KiB on, to get it would take longer than the read."""
SILENCE_S = 10.0
AGAIN_S = 0.05
FAIL_OVER_S = 30.0
TRIES_MAX = 400
"""Below the usual limit of open files."""
TAKE_RATE_GUESS = 10_000.0
UNCOUNTED = 1_000
"""When a turn ends, up to so many messages are on their way, which the next turn may not get."""


def dial(port: int) -> socket.socket:
    """An open connection to a server of this machine."""
    connection = socket.create_connection(("127.0.0.1", port), SILENCE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


class Wire(ABC):
    """A connection to one server."""

    acknowledgement: ClassVar[tuple[bytes, ...]]
    """What stands once in the answer for each acknowledged publish; all of one length."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._tail = b""

    @abstractmethod
    def publishes(self, messages: Sequence[str]) -> bytes:
        """Frames that publish these messages."""

    def acknowledgements(self, data: bytes) -> int:
        """How many publishes the received bytes acknowledge."""
        return self.count(data, self.acknowledgement)

    def count(self, data: bytes, patterns: tuple[bytes, ...]) -> int:
        """How often one of them has come; they may be cut anywhere."""
        data = self._tail + data
        self._tail = data[1 - len(patterns[0]) :]
        found = 0
        for pattern in patterns:
            found += data.count(pattern)
        return found


class Taker(Wire):
    """A connection that can consume as well."""

    @abstractmethod
    def begin(self) -> None:
        """Asks for the first messages."""

    @abstractmethod
    def take(self, data: bytes) -> int:
        """How many messages the received bytes deliver. Acknowledges each hundred of them, and asks for more."""


class _Turn:
    """A connection with what it publishes again and again."""

    def __init__(self, wire: Wire, messages: Sequence[str]) -> None:
        self.wire = wire
        self._frames = wire.publishes(messages)
        self._answers = len(messages)
        self.left = 0
        self.sent = 0.0

    def send(self) -> None:
        self.left = self._answers
        self.sent = time.perf_counter()
        self.wire.socket.sendall(self._frames)


@contextmanager
def listening(wires: Sequence[Wire]) -> Iterator[Callable[[], list[tuple[int, int]]]]:
    """A function that waits for answers; the connections are closed afterwards."""
    with select.epoll() as poll:
        for wire in wires:
            poll.register(wire.socket, select.EPOLLIN)

        def ready() -> list[tuple[int, int]]:
            found = poll.poll(SILENCE_S)
            if not found:
                raise TimeoutError(f"no answer came for {SILENCE_S:.0f} s")
            return found

        try:
            yield ready
        finally:
            for wire in wires:
                wire.socket.close()


def publish(wires: Sequence[Wire], each: int, seconds: float) -> Load:
    """Each connection publishes so many messages, and again as soon as all of them are acknowledged.

    The last ones are waited for, because a slow server may need most of a turn for one batch.
    """
    messages = texts(each * len(wires))
    turns = {
        wire.socket.fileno(): _Turn(wire, messages[place * each : (place + 1) * each])
        for place, wire in enumerate(wires)
    }
    took: list[float] = []
    with listening(wires) as ready:
        began = time.perf_counter()
        for turn in turns.values():
            turn.send()
        while any(turn.left > 0 for turn in turns.values()):
            for number, _ in ready():
                turn = turns[number]
                turn.left -= turn.wire.acknowledgements(received(turn.wire))
                if turn.left <= 0:
                    took.append(time.perf_counter() - turn.sent)
                    if time.perf_counter() - began < seconds:
                        turn.send()
        lasted = time.perf_counter() - began
    return load(each * len(took), lasted, took)


def take(wires: Sequence[Taker], most: int, seconds: float) -> Load:
    """Consumes up to so many messages."""
    by_number = {wire.socket.fileno(): wire for wire in wires}
    count = 0
    with listening(wires) as ready:
        began = time.perf_counter()
        for wire in wires:
            wire.begin()
        while count < most and time.perf_counter() - began < seconds:
            for number, _ in ready():
                wire = by_number[number]
                count += wire.take(received(wire))
        return load(count, time.perf_counter() - began, [])


def received(wire: Wire) -> bytes:
    data = wire.socket.recv(READ_BYTES)
    if not data:
        raise ConnectionError("the server closed the connection")
    return data


def load(count: int, seconds: float, took: Sequence[float]) -> Load:
    cuts = statistics.quantiles(took, n=100) if len(took) > 1 else [0.0] * 99
    return Load(count, seconds, 1000 * cuts[49], 1000 * cuts[98])


def fail_over(servers: Servers, leader: int, connect: Callable[[int], Wire]) -> float:
    """Kills the leader. Milliseconds until another member acknowledges a publish; new clients try again and again."""
    members = [member for member in MEMBERS if member != leader]
    tries: dict[int, Wire] = {}
    began = time.perf_counter()
    servers.kill(str(leader))
    try:
        with select.epoll() as poll:
            while time.perf_counter() - began < FAIL_OVER_S:
                for member in members if len(tries) < TRIES_MAX else ():
                    with suppress(OSError):
                        wire = connect(member)
                        tries[wire.socket.fileno()] = wire
                        wire.socket.sendall(wire.publishes(texts(1)))
                        poll.register(wire.socket, select.EPOLLIN)
                again = time.perf_counter() + AGAIN_S
                while (left := again - time.perf_counter()) > 0:
                    for number, _ in poll.poll(left):
                        try:
                            if tries[number].acknowledgements(received(tries[number])):
                                return 1000 * (time.perf_counter() - began)
                        except OSError:
                            tries.pop(number).socket.close()
    finally:
        for wire in tries.values():
            wire.socket.close()
    raise TimeoutError(f"nothing was acknowledged for {FAIL_OVER_S:.0f} s after the leader was killed")


class Wired(Servers):
    """Servers whose whole load goes over such connections, to the leader."""

    leader = 0
    stored = 0
    """Messages that were acknowledged, and that no turn has taken."""
    _take_rate = TAKE_RATE_GUESS

    @abstractmethod
    def connect(self, member: int) -> Taker: ...

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        return {
            PUBLISH: lambda seconds: self._publish(CONNECTIONS, 1, seconds),
            SEQUENTIAL: lambda seconds: self._publish(1, 1, seconds),
            BATCHES: lambda seconds: self._publish(BATCH_CONNECTIONS, BATCH, seconds),
            PULL: self._take,
        }

    def prepare(self, title: str, seconds: float) -> None:
        """A turn goes on where the last one has ended, so it needs new messages."""
        while title == PULL and self.stored < 2 * self._take_rate * seconds + UNCOUNTED:
            self._publish(BATCH_CONNECTIONS, BATCH, seconds)

    def _take(self, seconds: float) -> Load:
        done = take([self.connect(self.leader)], self.stored - UNCOUNTED, seconds)
        self.stored -= done.count + UNCOUNTED
        self._take_rate = max(self._take_rate, done.count / done.seconds)
        return done

    def _publish(self, connections: int, each: int, seconds: float) -> Load:
        done = publish([self.connect(self.leader) for _ in range(connections)], each, seconds)
        self.stored += done.count
        return done

    def fail_over(self) -> float:
        return fail_over(self, self.leader, self.connect)
