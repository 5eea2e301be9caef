"""Hands the tasks of one queue to a library that asks for them one at a time, as Dramatiq and Taskiq do.

A pull for each task would limit a worker to one task for each commit. So while tasks end quickly, a pull also leases
those that the library will ask for next. The Python worker's `Ahead` decides how many, from the same settings. The
`LeaseKeeper` holds them, and releases those that the library has not asked for in time, even while a task blocks it.
"""

import math
import time
from contextlib import suppress

from falconq_cluster.client import Client, Message, ProblemError
from falconq_cluster.client.calls import consumers, topics
from falconq_cluster.client.calls.pulls import LEASES_MAX
from falconq_cluster.client.workers.leasing.ahead import REFUSED_S, Ahead
from falconq_cluster.client.workers.leasing.leases import Source, lease_of
from falconq_cluster.client.workers.leasing.outcomes import Released
from falconq_cluster.client.workers.leasing.pulls import NO_ROOM
from falconq_cluster.client.workers.leasing.settings import REFRESH_S, TIMEOUT_S, ahead_count_of
from falconq_cluster.tasks.leases import LeaseKeeper

AHEAD_COUNT_MIN = 2
"""If fewer tasks would be leased ahead, single pulls keep up with them."""
SINGLY_S = 1.0
"""How long tasks are pulled singly after one that has an order, or that was delivered before."""


class Feed:
    """The tasks of one source. One thread at a time may take and pull them, and any thread may finish them."""

    def __init__(self, client: Client, leases: LeaseKeeper, source: Source, *, lease_ahead: bool) -> None:
        self._client, self.leases, self.source = client, leases, source
        self._ahead = Ahead(self._ahead_count_max, concurrency=AHEAD_COUNT_MIN, is_enabled=lease_ahead)
        self._allowed_count, self._read_at = 0, -math.inf
        self._untaken_count = 0
        """How many tasks of the last pull the library has not got."""
        self._running: set[str] = set()
        """The leases of the tasks that the library has got, and not finished."""

    def take(self) -> Message | None:
        """Returns a task that was leased ahead, if there is one. It sends no request."""
        if (message := self.leases.take_spare(self.source)) is not None:
            self._untaken_count -= 1
            self._begin(message)
        return message

    def pull(self, wait_s: float) -> Message | None:
        """Returns the next task of the cluster, and leaves any further ones to `take`. Raises: ProblemError."""
        if self._untaken_count:  # They were overdue, so the tasks have become slower.
            self._ahead.pace.forget()
            self._untaken_count = 0
            self.leases.wait_until_settled(self.source)  # This pull would overtake their release.
        count, was_idle = min(1 + self._ahead.count(time.monotonic()), LEASES_MAX), not self._running
        count = max(count, self.leases.unanswered_count(self.source))
        try:
            pulled = [each for _, each in self.leases.pull(self._client, [self.source], count=count, wait_s=wait_s)]
        except ProblemError as error:
            self._ahead.pace.forget()
            if error.code.code in NO_ROOM:
                self._ahead.pause(REFUSED_S)
            raise
        if not pulled:
            if was_idle:
                self._ahead.pace.forget()  # The next tasks may be of another kind, and other workers are idle too.
            return None
        first, *spare = pulled
        self._untaken_count = len(spare)
        self.leases.set_aside(self.source, spare)
        # A task that is delivered again may have killed a worker. Each further crash would cost the others a try.
        if any(each.delivery_count > 1 or each.ordering is not None for each in pulled):
            self._ahead.pause(SINGLY_S)
            self.release_spare()
        self._begin(first)
        return first

    def finish(self, lease_id: str, error: BaseException | None = None) -> None:
        """Reports the outcome of a task, as `LeaseKeeper.finish` does."""
        self.leases.finish(lease_id, error)
        if lease_id in self._running:
            self._running.discard(lease_id)
            self._ahead.pace.ended(int(error is None), time.monotonic(), is_busy=bool(self._running))

    def release_running(self) -> None:
        """Releases the tasks that the library has got and not finished."""
        for lease_id in self._running.copy():
            self.finish(lease_id, Released())

    def release_spare(self) -> None:
        """Releases the tasks that were leased ahead."""
        self.leases.release_spare(self.source)

    def _begin(self, message: Message) -> None:
        self._running.add(lease_of(message))
        self._ahead.pace.begun(time.monotonic())

    def _ahead_count_max(self, now: float) -> int:
        """Returns how many tasks the settings allow to lease ahead, which is none while they can't be read."""
        if now - self._read_at > REFRESH_S:
            client = self._client.within(TIMEOUT_S / 2)
            self._allowed_count, self._read_at = 0, now
            with suppress(ProblemError):
                topic = client.ask(topics.topic(self.source.topic, fresh=True))
                self._allowed_count = ahead_count_of(topic, client.ask(consumers.consumer(*self.source, fresh=True)))
        return self._allowed_count
