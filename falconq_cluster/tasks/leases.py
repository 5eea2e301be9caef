"""Pulls for the task brokers, and the threads that extend and settle their leases.

Each queue has its own thread, so a queue whose shard is down delays no other. It is an operating system thread even
under gevent and eventlet, so a task that blocks keeps its lease. It therefore shares no lock and no socket that those
libraries replace.
"""

import _thread
import logging
import math
import os
import sys
import threading
import time
import weakref
from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import ClassVar

from falconq_cluster.client import Client, Extend, Message, ProblemError
from falconq_cluster.client.answers import Settled
from falconq_cluster.client.calls.building import new_id
from falconq_cluster.client.calls.identity import with_early_acks, with_header, worker_header
from falconq_cluster.client.calls.pulls import LEASES_MAX, next_batch, next_of_topics, pull_headers
from falconq_cluster.client.calls.settlements import settle_groups
from falconq_cluster.client.workers.leasing.ahead import OVERDUE_S
from falconq_cluster.client.workers.leasing.key_order import OrderingKey, ordering_key
from falconq_cluster.client.workers.leasing.leases import Leases, Source, lease_of
from falconq_cluster.client.workers.leasing.outcomes import Released

log = logging.getLogger(__name__)

LEASE_MS = 60_000
"""By default, the tasks of a dead worker are redelivered after this time."""
LEASE_MS_MIN, LEASE_MS_MAX = 100, 43_200_000
"""These are the limits of the cluster."""
LINGER_S = 0.02
"""How long an ack waits for a pull that can carry it."""
APART_S = 60.0
"""After a node has refused the acks in a pull of several topics, acks are sent in separate requests for this long."""
POLL_S = 0.002

_Pull = tuple[str, dict[str, str], int]
"""A pull's id, the header that names its worker, and its count. A node needs these to find all the pull's leases."""
Unanswered = dict[frozenset[Source], list[_Pull]]
"""The pulls that got no response but may have leased messages. Later pulls are sent as their retries."""


class _Lane:
    """The leases of one source, and the state of their thread."""

    def __init__(self, lease_ms: int) -> None:
        self.leases = Leases(lease_ms, linger_s=LINGER_S)
        self.wakeups: SimpleQueue[None] = SimpleQueue()
        self.is_idle = False
        self.idle_ends_at = 0.0
        """From this time on, the thread ends when it has no leases."""
        self.ends_at = math.inf
        """At this time the thread ends in any case."""
        self.spare: deque[Message] = deque()
        """The messages that were leased ahead. Whichever thread pops one owns it."""
        self.spare_until = 0.0

    def release_spare(self) -> None:
        with suppress(IndexError):
            while True:
                self.leases.finish(lease_of(self.spare.pop()), Released())

    def release_overdue(self) -> float:
        """Releases the spare messages if they are overdue, and returns the time until that must be checked again."""
        if self.spare and time.monotonic() >= self.spare_until:
            self.release_spare()
        return max(self.spare_until - time.monotonic(), 0.0) if self.spare else math.inf


class LeaseKeeper:
    """Pulls messages and keeps their leases until `finish` is called. Any thread or signal handler may call that."""

    acks_early: ClassVar[bool] = False
    """Whether this process acknowledges some tasks before it runs them. The nodes then measure no run time."""

    def __init__(self, new_client: Callable[[], Client], lease_ms: float, unanswered: Unanswered | None = None) -> None:
        """Each of the keeper's threads gets a client of its own from `new_client`.

        Keepers that replace each other share `unanswered`, so that each retries the lost pulls of the others.
        """
        self._unanswered = {} if unanswered is None else unanswered
        self.lease_ms = _valid_lease_ms(lease_ms)
        self._new_client = new_client
        self.is_detached = self._isolates = False
        self._carries_from = 0.0
        self._batching: set[Source] = set()
        """The ordered consumers that have delivered several messages of a key in one pull."""
        self._begin()
        _KEEPERS.add(self)

    def reset(self) -> None:
        """Forgets everything, as a forked process must: the leases and the threads belong to its parent."""
        self._unanswered.clear()
        self._begin()

    def _begin(self) -> None:
        self._lock = _thread.RLock()
        self._name = worker_header(isolates=self._isolates, prefetches=True)
        self._lanes: dict[Source, _Lane] = {}
        """A lane is here for as long as its thread runs."""

    @property
    def _header(self) -> dict[str, str]:
        return with_early_acks(self._name) if self.acks_early else self._name

    def pull(
        self, client: Client, sources: Sequence[Source], *, count: int = 1, wait_s: float = 0, is_fair: bool = True
    ) -> list[tuple[Source, Message]]:
        """Leases messages in the caller's thread. It may return none before `wait_s` is over.

        It returns at most one message of each ordered key, because task libraries run prefetched tasks in any order.
        """
        started_at = time.monotonic()
        if not self._batching.isdisjoint(sources):
            count = 1
        pulled = self._ack_and_pull(client, tuple(sources), count, wait_s, is_fair=is_fair)
        if time.monotonic() - started_at > self.lease_ms / 2000:
            # The response may have been waiting while a task blocked this greenlet, and its leases may have expired.
            pulled = [(source, each) for source, each in pulled if self._renew(client, source, each)]
        starting = []
        with self._lock:
            for source, each in pulled:
                if (lane := self._lanes.get(source)) is None:
                    lane = self._lanes[source] = _Lane(self.lease_ms)
                    starting.append(partial(self._run, source, lane, self._new_client()))
                lane.leases.hold(source, [lease_of(each)])
                lane.idle_ends_at, lane.ends_at = time.monotonic() + self.lease_ms / 1000, math.inf
        for run in starting:
            _start_os_thread(run)
        return self._first_of_each_key(pulled)

    def unanswered_count(self, source: Source) -> int:
        """Returns how many messages the next pull must ask for, to get all that a lost one may have leased."""
        return max((count for *_, count in self._unanswered.get(frozenset([source]), ())), default=0)

    def _first_of_each_key(self, pulled: list[tuple[Source, Message]]) -> list[tuple[Source, Message]]:
        """Releases the later messages of an ordered key, which the cluster holds back until the first is settled."""
        kept = []
        keys: set[tuple[Source, OrderingKey]] = set()
        for source, message in pulled:
            key = ordering_key(message)
            if key is not None and (source, key) in keys:
                self._batching.add(source)
                self.finish(lease_of(message), Released())
                continue
            kept.append((source, message))
            if key is not None:
                keys.add((source, key))
            elif message.ordering is None:
                self._batching.discard(source)
        return kept

    def finish(self, lease_id: str, error: BaseException | None = None) -> None:
        """Reports the outcome of a message, as `Outcomes.add` reads it. Only the first report counts."""
        for lane in list(self._lanes.values()):
            if lease_id in lane.leases:
                lane.leases.finish(lease_id, error)
                if lane.is_idle:
                    lane.is_idle = False
                    lane.wakeups.put(None)

    def note_start(self, lease_id: str, delivered_at: float) -> None:
        """Notes that a task begins now, which the library has held since this monotonic time."""
        for lane in list(self._lanes.values()):
            lane.leases.note_start(lease_id, delivered_at)

    def promise_isolation(self) -> None:
        """Makes pulls say that this worker runs suspects alone. Its expired leases then use up no tries."""
        if not self._isolates:
            self._isolates, self._name = True, worker_header(isolates=True, prefetches=True)

    def withdraw_alone(self, source: Source, lease_id: str) -> None:
        """Tells the cluster that a kill is no longer the fault of a task that runs alone. It does not wait."""

        def send(client: Client) -> None:
            with suppress(ProblemError), client:
                client.ask(settle_groups(*source, {"stopping": [lease_id]}))

        _start_os_thread(partial(send, self._new_client()))

    def set_aside(self, source: Source, messages: Sequence[Message]) -> None:
        """Keeps pulled messages for `take_spare`, and releases those that are still there after `OVERDUE_S`."""
        if messages and (lane := self._lanes.get(source)) is not None:
            lane.spare_until = time.monotonic() + OVERDUE_S
            lane.spare.extend(messages)
            lane.wakeups.put(None)

    def take_spare(self, source: Source) -> Message | None:
        if (lane := self._lanes.get(source)) is not None:
            lane.release_overdue()  # The lane's thread may be waiting for a response.
            with suppress(IndexError):
                return lane.spare.popleft()
        return None

    def release_spare(self, source: Source) -> None:
        if (lane := self._lanes.get(source)) is not None and lane.spare:
            lane.release_spare()
            lane.wakeups.put(None)

    def wait_until_settled(self, source: Source) -> None:
        """Waits until the cluster knows every outcome of this source, or for as long as one request may take."""
        if (lane := self._lanes.get(source)) is not None:
            _flush_and_wait([lane], lambda: lane.leases.is_settled, None)

    def detach(self) -> None:
        """Stops the threads once everything is settled, however long that takes."""
        self.is_detached = True
        for lane in list(self._lanes.values()):
            lane.idle_ends_at = 0.0

    def abandon(self) -> None:
        """Stops the threads once everything is settled, and at the latest after one more lease duration."""
        for lane in list(self._lanes.values()):
            lane.idle_ends_at = 0.0
            lane.ends_at = min(lane.ends_at, time.monotonic() + self.lease_ms / 1000)

    def close(self, timeout_s: float | None = None) -> None:
        """Settles the reported outcomes, and lets the other leases expire."""
        lanes = list(self._lanes.values())
        for lane in lanes:
            lane.release_spare()
            lane.leases.clear()
        self.abandon()
        _flush_and_wait(lanes, lambda: not self._lanes, timeout_s)

    def _ack_and_pull(
        self, client: Client, sources: tuple[Source, ...], count: int, wait_s: float, *, is_fair: bool
    ) -> list[tuple[Source, Message]]:
        """Sends one pull, with the pending acks if possible.

        A pull that carries acks does not long-poll, because only its response tells whether they succeeded.
        """
        earlier, is_single = self._take_unanswered(frozenset(sources)), len(sources) == 1
        (pull_id, header, _), is_retry = earlier or (new_id(), self._header, count), earlier is not None
        may_carry = not is_retry and (is_single or time.monotonic() >= self._carries_from)
        carried = self._take_acks(sources) if may_carry else {}
        failed = {each for _, acks in carried.values() for each in acks}
        wait_ms, lease_ms = 0 if carried else int(wait_s * 1000), self.lease_ms
        headers = pull_headers(pull_id, is_retry=is_retry) | header
        if is_single:
            acks = carried[sources[0]][1] if carried else []
            call = next_batch(*sources[0], headers, ack=acks, count=count, wait_ms=wait_ms, lease_ms=lease_ms)
        else:
            by_name = {"/".join(source): acks for source, (_, acks) in carried.items()}
            names, consumer = list(map("/".join, sources)), sources[0].consumer
            call = next_of_topics(
                names, consumer, headers, ack=by_name, count=count, wait_ms=wait_ms, lease_ms=lease_ms, fair=is_fair
            )
        try:
            batch = client.ask(call)
            failed = {each.id for each in batch.failed}
            if any(each.code == "wrong_shard" for each in batch.failed):
                self._carries_from = time.monotonic() + APART_S
        except Exception:  # Each library has errors of its own, which don't tell whether the request was sent.
            self._unanswered.setdefault(frozenset(sources), []).append((pull_id, header, count))
            raise
        finally:
            for source, (lane, acks) in carried.items():
                lane.leases.acks_sent(source, acks, failed=[each for each in acks if each in failed])
                if failed or not lane.idle_ends_at:
                    lane.wakeups.put(None)
        if is_single:
            return [(sources[0], each) for each in batch.deliveries]
        return [(Source(each.topic or "", each.consumer or ""), each) for each in batch.deliveries]

    def _take_acks(self, sources: Sequence[Source]) -> dict[Source, tuple[_Lane, list[str]]]:
        """Takes the waiting acks of each source, as far as they fit into one request."""
        carried, room = {}, LEASES_MAX
        for source in sources:
            if (lane := self._lanes.get(source)) is not None and (acks := lane.leases.take_acks(source, most=room)):
                carried[source], room = (lane, acks), room - len(acks)
        return carried

    def _take_unanswered(self, key: frozenset[Source]) -> _Pull | None:
        try:
            return self._unanswered[key].pop()
        except LookupError:
            return None

    def _renew(self, client: Client, source: Source, message: Message) -> bool:
        return not client.settle(*source, extend=[Extend(lease_of(message), self.lease_ms)]).failed

    def _run(self, source: Source, lane: _Lane, client: Client) -> None:
        leases = lane.leases
        client = client.within(leases.timeout_s)
        while True:
            while time.monotonic() < lane.ends_at and (request := leases.next_request()):
                result: Settled | Exception
                try:
                    result = client.ask(with_header(request.call, self._header))
                except Exception as error:  # noqa: BLE001 (`complete` logs it, and the other leases need this thread)
                    result = error
                leases.complete(request, result)
            with self._lock:
                if time.monotonic() >= (lane.ends_at if leases else lane.idle_ends_at):
                    client.close()
                    del self._lanes[source]
                    return
            overdue_in_s = lane.release_overdue()
            # The flag is set before the outcomes are checked, so that `finish` can't slip between the two.
            lane.is_idle = True
            if leases.has_outcomes:
                lane.is_idle = False
            with suppress(Empty):
                lane.wakeups.get(timeout=min(leases.idle_s(), overdue_in_s))


def source_of_lease(lease_id: object) -> Source | None:
    """Returns the topic and consumer of a lease that this process keeps."""
    lanes = (each for keeper in list(_KEEPERS) for each in list(keeper._lanes.items()))  # noqa: SLF001
    return next((source for source, lane in lanes if isinstance(lease_id, str) and lease_id in lane.leases), None)


def _flush_and_wait(lanes: Sequence[_Lane], condition: Callable[[], bool], timeout_s: float | None) -> None:
    """Polls, because no kind of event lets an operating system thread wake both threads and greenlets."""
    if not lanes or condition():
        return
    for lane in lanes:
        lane.leases.flush()
        lane.wakeups.put(None)
    deadline = time.monotonic() + (timeout_s or lanes[0].leases.timeout_s)
    while not condition() and time.monotonic() < deadline:
        time.sleep(POLL_S)


_KEEPERS: weakref.WeakSet[LeaseKeeper] = weakref.WeakSet()


def close_detached_keepers() -> None:
    """Sends the last outcomes of all detached keepers, which would otherwise be lost when the process exits."""
    for keeper in list(_KEEPERS):
        if keeper.is_detached:
            keeper.close()


def _reset_keepers() -> None:
    for keeper in _KEEPERS:
        keeper.reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_keepers)


@cache
def _valid_lease_ms(lease_ms: float) -> int:
    """Returns the closest duration that the cluster accepts. The cache makes it warn only once for each value."""
    if not lease_ms > 0:
        raise ValueError(f"the lease duration (lease_ms or visibility_timeout) must be positive, not {lease_ms:g} ms")
    valid_ms = min(max(lease_ms, LEASE_MS_MIN), LEASE_MS_MAX)
    if valid_ms != lease_ms:
        log.warning(
            "The cluster allows no lease of %g s, so %g s is used. Tasks may run longer, because their leases are "
            "extended; this is only how long the tasks of a dead worker wait.",
            lease_ms / 1000,
            valid_ms / 1000,
        )
    return int(valid_ms)


def _start_os_thread(function: Callable[[], None]) -> None:
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        gevent.get_original("_thread", "start_new_thread")(function, ())
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        eventlet.original("_thread").start_new_thread(function, ())
    else:
        threading.Thread(target=function, name="falconq-leases", daemon=True).start()
