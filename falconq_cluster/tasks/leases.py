"""Leases of one connection: a thread extends them while tasks run, and settles what is done.

Rules:
- A lease is held from its delivery until a node has answered its ack, so that no task is delivered twice without need.
- What is done while a request is under way is settled with the next one.
- Nothing is locked while a node is asked.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from typing import NamedTuple

from falconq_cluster.client import Client, Extend, ProblemError, UnknownOutcome
from falconq_cluster.client.calls.queues import LEASES_MAX
from falconq_cluster.client.workers.outcomes import Outcomes

log = logging.getLogger(__name__)

PAUSE_S = 1.0
"""After a request to settle that failed."""


class Place(NamedTuple):
    """Where a queue's messages come from."""

    topic: str
    consumer: str


class Released(BaseException):
    """The outcome of a message that was not tried."""


class Leases:
    """What one connection holds; any thread may report outcomes."""

    def __init__(self, client: Client, lease_ms: int) -> None:
        self.lease_ms = lease_ms
        self.has_room = threading.Event()
        """Set when a message is done, so that another one may be pulled."""
        # One failed request does no harm, however long it took.
        self._interval_s = lease_ms / 4000
        self._client = client.within(self._interval_s)
        self._changed = threading.Condition()
        self._held: dict[str, Place] = {}
        self._done: dict[str, BaseException | None] = {}
        """Leases that are held and may be settled, with how their messages ended; None is an ack."""
        self._thread: threading.Thread | None = None
        self._is_closing = False
        self._ends_at = math.inf

    def hold(self, lease_id: str, place: Place) -> None:
        """Keeps the lease until it is done."""
        with self._changed:
            self._held[lease_id] = place
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="falconq-leases", daemon=True)
                self._thread.start()

    def done(self, lease_id: str, error: BaseException | None = None) -> None:
        """Says how a message ended, as `working.Outcomes.add` reads it; only the first time counts."""
        with self._changed:
            if lease_id in self._held:
                self._done.setdefault(lease_id, error)
                self._changed.notify_all()
        self.has_room.set()

    def wait_until_settled(self) -> None:
        """Waits until nodes know of all that is done by now, or for as long as one request may take."""
        with self._changed:
            done = set(self._done)
            self._changed.wait_for(lambda: done.isdisjoint(self._done), self._interval_s)

    def abandon(self) -> None:
        """Extends nothing any more; what is done until the leases end is still settled.

        It takes no lock, since it is called in forked processes too.
        """
        self._ends_at = min(self._ends_at, time.monotonic() + self.lease_ms / 1000)

    def close(self, timeout_s: float) -> None:
        """Settles what is done; other leases end by themselves."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        extend_at = time.monotonic() + self._interval_s
        while True:
            with self._changed:
                left_s = extend_at - time.monotonic()
                self._changed.wait_for(lambda: self._done or self._is_closing, max(left_s, 0))
                done = dict(self._done)
                if not done and (self._is_closing or self._ends_at <= time.monotonic()):
                    return
            if done and not self._settle(done):
                if self._is_closing:
                    return
                time.sleep(min(PAUSE_S, self._interval_s))
            if extend_at <= time.monotonic():
                extend_at = time.monotonic() + self._interval_s
                self._extend()

    def _by_place(self, lease_ids: list[str]) -> dict[Place, list[str]]:
        places: dict[Place, list[str]] = {}
        for lease_id in lease_ids:
            places.setdefault(self._held[lease_id], []).append(lease_id)
        return places

    def _settle(self, done: dict[str, BaseException | None]) -> bool:
        """Whether the nodes answered for all of them; the others are still to be settled."""
        for place, lease_ids in self._by_place(list(done)).items():
            outcomes = Outcomes()
            for lease_id in lease_ids:
                outcomes.add(lease_id, done[lease_id])
            while outcomes:
                part = outcomes.take()
                try:
                    settled = self._client.settle(
                        *place, ack=part.ack, nack=part.nack, reject=part.reject, release=part.release
                    )
                except ProblemError as error:
                    log.warning("%d messages of %s are not settled yet: %s", len(part), place.topic, error)
                    if error.code.is_retryable or isinstance(error, UnknownOutcome):
                        return False
                else:
                    for failed in settled.failed:
                        log.warning("a message of %s may be delivered again: %s", place.topic, failed.detail)
                self._forget(part.lease_ids())
        return True

    def _extend(self) -> None:
        with self._changed:
            places = self._by_place(list(self._held)) if self._ends_at == math.inf else {}
        for place, lease_ids in places.items():
            for start in range(0, len(lease_ids), LEASES_MAX):
                part = [Extend(each, self.lease_ms) for each in lease_ids[start : start + LEASES_MAX]]
                try:
                    settled = self._client.settle(*place, extend=part)
                except ProblemError as error:
                    log.warning("leases of %s could not be extended yet: %s", place.topic, error)
                    continue
                for failed in settled.failed:
                    log.warning("a task of %s runs on, but its lease is lost: %s", place.topic, failed.detail)
                self._forget([failed.id for failed in settled.failed])

    def _forget(self, lease_ids: list[str]) -> None:
        with self._changed:
            for lease_id in lease_ids:
                self._held.pop(lease_id, None)
                self._done.pop(lease_id, None)
            self._changed.notify_all()
