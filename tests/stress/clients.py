"""Publishers at a held rate, consumers that keep up, and what both were told.

What lives here: the clients, and a ledger with one byte for each message, since an hour has tens of millions of them.
Rules: a publish is never repeated, as it has no key. A consumer repeats its attempt until an answer has messages, so
each message comes once.
"""

from __future__ import annotations

import asyncio
import random
import re
import string
import time
from collections.abc import Sequence
from contextlib import suppress

from falconq_cluster.bench.connection import Connection, Request
from falconq_cluster.bench.figures import Figures, Latencies
from falconq_cluster.client.connections.credentials import Credentials

TOPIC = "stress"
MESSAGE_BYTES = 256
CONSUMERS, TAKEN = 4, 1000
REQUEST_S = 15.0
"""Longer than a node waits for a leader."""
WAIT_MS = 500
REFUSED_S = 0.05
PAUSE_S = 0.1
"""Of a consumer that has seen all there is: messages that come one by one would cost as much as their publishes."""
SURE = frozenset((429, 503))
"""Refused, and surely without an effect."""
UNKNOWN = 504
NUMBER = re.compile(rb'"message":"(\d{12})')
ACKNOWLEDGED, REFUSED, CAME, TWICE = 1, 2, 4, 8


class Ledger:
    """What became of each message, by its number."""

    def __init__(self) -> None:
        self._states = bytearray()
        self.acknowledged_count = 0
        self.refused_count = 0
        self.came_count = 0
        self.waiting_count = 0
        """Messages that were acknowledged and did not come yet."""
        self.strangers: list[int] = []
        """Numbers that came and that nobody had published."""

    def begin(self) -> int:
        """The number of a new message; its outcome is unknown until it is told."""
        self._states.append(0)
        return len(self._states) - 1

    def acknowledge(self, number: int) -> None:
        self.waiting_count += not self._states[number] & CAME
        self._states[number] |= ACKNOWLEDGED
        self.acknowledged_count += 1

    def refuse(self, number: int) -> None:
        self._states[number] |= REFUSED
        self.refused_count += 1

    def receive(self, number: int) -> None:
        if number >= len(self._states):
            self.strangers.append(number)
            return
        self.waiting_count -= self._states[number] & (ACKNOWLEDGED | CAME) == ACKNOWLEDGED
        self._states[number] |= TWICE if self._states[number] & CAME else CAME
        self.came_count += 1

    @property
    def published_count(self) -> int:
        return len(self._states)

    def broken(self) -> dict[str, int]:
        """Promise -> how many messages broke it."""
        found = {
            "nothing acknowledged is lost": self._states.count(ACKNOWLEDGED),
            "a message comes once": sum(self._states.count(state) for state in range(16) if state & TWICE),
            "what was refused is not there": sum(self._states.count(CAME | REFUSED | more) for more in (0, TWICE)),
            "nothing comes that nobody published": len(self.strangers),
        }
        return {promise: count for promise, count in found.items() if count}


class Clients:
    """All clients of a run, on one loop."""

    def __init__(self, urls: Sequence[str], figures: Figures) -> None:
        self.ledger = Ledger()
        self.figures = figures
        """Latencies of publishes, from when each was due: they include the wait for a free connection."""
        self.sent_latencies = Latencies()
        """Latencies of publishes, from when each was sent."""
        self.begun = time.monotonic()
        """When the time of the figures began."""
        self.rate: float | None = None
        """Publishes a second; None: as many as can be."""
        self._urls = urls
        self._turns = 0
        self._spread_count = 0
        self._held_since = 0.0
        self._is_over = False
        self._is_drained = False
        self._text = "".join(random.choices(string.ascii_letters, k=MESSAGE_BYTES - 12))

    def hold(self, rate: float) -> None:
        """From now on, so many publishes a second are due, however long the answers take."""
        self.rate, self._turns, self._held_since = rate, 0, time.monotonic()

    def measure(self, figures: Figures) -> None:
        """Latencies go here from now on."""
        self.figures, self.sent_latencies, self.begun = figures, Latencies(), time.monotonic()

    @property
    def now_s(self) -> float:
        return time.monotonic() - self.begun

    def stop_publishing(self) -> int:
        """How many publishes were due and not sent, since all publishers waited for answers."""
        self._is_over = True
        assert self.rate is not None
        return max(0, int((time.monotonic() - self._held_since) * self.rate) - self._turns)

    def stop_consuming(self) -> None:
        """Once nothing is left."""
        self._is_drained = True

    def spread(self) -> None:
        """Publishers go back to where they began. Each node that ends drives its clients to the next one."""
        self._spread_count += 1

    async def publish(self, number: int) -> None:
        """One publisher, with one request at a time."""
        while not self._is_over:
            connection = Connection(self._urls, Credentials(), first=number, timeout_s=REQUEST_S)
            count = self._spread_count
            try:
                while not self._is_over and count == self._spread_count:
                    due = await self._due()
                    await self._publish(connection, due)
            finally:
                connection.close()

    async def _due(self) -> float:
        """Waits for the next turn of all publishers; when it was due."""
        if self.rate is None:
            return time.monotonic()
        due = self._held_since + self._turns / self.rate
        self._turns += 1
        if (early := due - time.monotonic()) > 0:
            await asyncio.sleep(early)
        return due

    async def _publish(self, connection: Connection, due: float) -> None:
        number = self.ledger.begin()
        body = b'{"message":"%012d%s"}' % (number, self._text.encode())
        began_s, sent = due - self.begun, time.monotonic()
        try:
            answer = await connection.ask(Request("POST", f"/v1/topics/{TOPIC}/messages", body))
        except OSError:
            self.figures.failed("no_answer", now_s=self.now_s)
            return
        if answer.status < 300:
            self.ledger.acknowledge(number)
            self.figures.answered("publish", began_s=began_s, now_s=self.now_s)
            self.sent_latencies.add(time.monotonic() - sent)
            return
        assert answer.status in SURE or answer.status == UNKNOWN, f"a good publish was answered {answer}"
        if answer.status in SURE:
            self.ledger.refuse(number)
        self.figures.failed(f"http_{answer.status}", now_s=self.now_s)
        await asyncio.sleep(REFUSED_S)

    async def consume(self, number: int) -> None:
        """One worker of the consumer; ends when there is nothing left and nobody publishes any more."""
        connection = Connection(self._urls, Credentials(), first=number, timeout_s=REQUEST_S)
        attempt = 1
        try:
            while True:
                query = f"consumerID=all&batch={TAKEN}&waitMs={WAIT_MS}&worker=w{number}&attempt={attempt}"
                with suppress(OSError):
                    answer = await connection.ask(Request("POST", f"/topic/{TOPIC}/consume?{query}"))
                    found = NUMBER.findall(answer.body) if answer.status < 300 else []
                    for text in found:
                        self.ledger.receive(int(text))
                    attempt += bool(found)
                    if not found and self._is_drained and answer.status < 300:
                        return
                    if len(found) < TAKEN:
                        await asyncio.sleep(PAUSE_S)
        finally:
            connection.close()
