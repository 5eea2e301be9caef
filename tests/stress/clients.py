"""The Python client's producers and worker under a fixed rate, and a ledger of what they were told.

Message `n` is due `n / rate` seconds after the start, however slow the cluster is. It is sent when a producer takes
it, which is later than that if the producer's memory is full or this process is busy.
"""

import asyncio
import random
import string
import time
from datetime import datetime

from falconq_cluster.cli.bench.figures import Figures
from falconq_cluster.client import AsyncClient, Message, NewMessage, ProblemError

TOPIC, CONSUMER = "stress", "workers"
NORMAL, URGENT = "normal", "urgent"
URGENT_EVERY = 10
MESSAGE_BYTES, NUMBER_DIGITS = 256, 12
TEXT_COUNT = 1009
"""The messages differ for longer than the window of the store's compression."""
TIMED_EVERY = 23
"""Latencies are sampled, because timing every message would cost a third of the clients' CPU time."""
TICK_S = 0.005
BURST_MAX = 1000
LINGER_MS = 50
CONCURRENCY = 2400
LEASE_MS = 10_000
LATENCIES = {
    "stored-from-due": "From due to stored",
    "stored-from-sent": "From sent to stored",
    "handled-from-due": "From due to handled",
    "handled-from-sent": "From sent to handled",
    NORMAL: "Wait of normal messages in the topic",
    URGENT: "Wait of urgent messages in the topic",
}
"""A message is stored when its producer is told so. It waits from its `timestamp` until a handler gets it."""


class Ledger:
    """What became of each message, by its number. The producer and the handlers write to separate arrays."""

    def __init__(self, count: int) -> None:
        self.stored = bytearray(count)
        """This is 1 if the cluster has acknowledged the message."""
        self.handled = bytearray(count)
        """This is 1 if a handler got the message."""
        self.sent_count = 0
        self._complete_count = 0
        self.errors: list[ProblemError] = []
        self.redelivered: list[int] = []

    def counts(self) -> tuple[int, int]:
        """Returns the number of stored and of handled messages."""
        end = self.sent_count
        # Skipping the complete beginning keeps this from stalling the clients late in a run.
        start = min(
            first if (first := each.find(0, self._complete_count, end)) >= 0 else end
            for each in (self.stored, self.handled)
        )
        self._complete_count = start
        return start + self.stored.count(1, start, end), start + self.handled.count(1, start, end)

    def broken(self, *, appended_count: int) -> list[str]:
        """Returns the promises that were broken. `appended_count` is the number of messages that the topic took."""
        stored, handled = int.from_bytes(self.stored), int.from_bytes(self.handled)
        counts = {
            "acknowledged messages were lost": (stored & ~handled).bit_count(),
            "publishes failed": len(self.errors),
            "messages were stored twice": max(appended_count - self.sent_count, 0),
            "messages arrived that were never sent": self.handled.count(1, self.sent_count),
        }
        return [f"{count:,} {text}" for text, count in counts.items() if count]


class Clients:
    """A producer for each priority and one worker, which share an event loop."""

    def __init__(self, rate: float, seconds: float) -> None:
        self.ledger = Ledger(int(rate * seconds))
        self.latencies = {name: Figures(seconds) for name in LATENCIES}
        self._rate = rate
        self._started_at = time.monotonic()
        self._sent_s: list[float] = []
        """The time at which each sampled message was sent."""

    @property
    def now_s(self) -> float:
        return time.monotonic() - self._started_at

    @property
    def due_count(self) -> int:
        return min(int(self.now_s * self._rate), len(self.ledger.stored))

    async def publish(self, client: AsyncClient, *, until_s: float) -> None:
        """Publishes each message when it is due. Messages that are not sent by `until_s` are left out."""
        ledger = self.ledger
        texts = [
            "".join(random.choices(string.ascii_letters, k=MESSAGE_BYTES - NUMBER_DIGITS)) for _ in range(TEXT_COUNT)
        ]
        self._started_at = time.monotonic()
        normal, urgent = (client.producer(TOPIC, linger_ms=LINGER_MS, on_delivery=self.stored) for _ in range(2))
        async with normal, urgent:
            while ledger.sent_count < len(ledger.stored) and self.now_s < until_s:
                numbers = range(ledger.sent_count, min(self.due_count, ledger.sent_count + BURST_MAX))
                for number in numbers:
                    text = f"{number:012d}{texts[number % TEXT_COUNT]}"
                    if number % URGENT_EVERY:
                        await normal.publish(text, priority=NORMAL)
                    else:
                        await urgent.publish(text, priority=URGENT)
                    if not number % TIMED_EVERY:
                        self._sent_s.append(self.now_s)
                ledger.sent_count += len(numbers)
                await asyncio.sleep(0 if len(numbers) == BURST_MAX else TICK_S)

    def stored(self, new: NewMessage, error: ProblemError | None) -> None:
        if error is not None:
            self.ledger.errors.append(error)
            return
        number = int(new.message[:NUMBER_DIGITS])
        self.ledger.stored[number] = 1
        if not number % TIMED_EVERY:
            self._time("stored", number)

    def handle(self, job: Message) -> None:
        number, handled = int(job.message[:NUMBER_DIGITS]), self.ledger.handled
        if handled[number]:
            self.ledger.redelivered.append(number)
            return
        handled[number] = 1
        if not number % TIMED_EVERY:
            self._time("handled", number)
            now_s, waited_s = self.now_s, time.time() - datetime.fromisoformat(job.timestamp).timestamp()
            self.latencies[job.priority].answered("wait", began_s=max(now_s - waited_s, 0), now_s=now_s)

    def _time(self, end: str, number: int) -> None:
        now_s = self.now_s
        for start, began_s in (("due", number / self._rate), ("sent", self._sent_s[number // TIMED_EVERY])):
            self.latencies[f"{end}-from-{start}"].answered(end, began_s=began_s, now_s=now_s)
