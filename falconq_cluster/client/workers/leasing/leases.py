"""The leases that a worker holds, and the requests that extend and settle them.

This module does no I/O. A driver calls `next_request`, sends the request, passes the result to `complete`, and sleeps
for `idle_s` when there is none. A worker's engine drives it from a task, and the task brokers drive it from a thread.

Outcomes are retried until the cluster responds, so that an outage causes no needless redelivery. An ack that
travels with a pull may wait for longer than its lease lasts, so the lease is extended while that pull is overdue.

Progress has requests of its own, so that its refusal can't cost a job its outcome. An outcome waits for the last
progress of its job, which a node takes only while the lease lasts.
"""

import _thread
import math
import re
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import compress, repeat
from typing import NamedTuple

from falconq_cluster.client.answers import FailedLease, Message, Settled
from falconq_cluster.client.calls.pulls import LEASES_MAX
from falconq_cluster.client.calls.settlements import Completion, Extend, Progress, settle, settle_groups
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ProblemError, UnknownOutcome
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.leasing.outcomes import Crashed, Outcomes, Postpone

PAUSE_S = 1.0
"""The wait after a request that failed for a transient reason."""
EXTENSIONS_PER_LEASE = 4
"""A lease is extended this many times within its duration, so that it survives an extension that times out."""
INTERVAL_S_MAX = 7.5
"""Long leases are extended this often too, because the response tells which jobs were cancelled."""
TIMEOUT_S_MIN, TIMEOUT_S_MAX = 1.0, 30.0
PROGRESS_S = 1.0
"""The time between two reports of running jobs' progress."""
BACKLOG_BYTES_MAX = 512 * 1024
"""Leases are not extended while their results wait, so a worker with more than this to send takes no further jobs."""
LATE_START_S = 0.1
"""A job that has waited this long in its worker ends with a report of its run time, which costs a node one entry."""
GRANTS_MAX = 100
"""A worker remembers so many of its last pulls and extensions, to tell whether a lease can have expired."""
_LEASE_ID = re.compile(r"(\d+\.)(\d+)(\.\w+)")


class Source(NamedTuple):
    """The topic and consumer from which messages are pulled."""

    topic: str
    consumer: str


class LeaseRequest(NamedTuple):
    """A request that settles `outcomes`, extends the leases in `extended`, or reports `progress`."""

    source: Source
    call: Call[Settled]
    outcomes: Outcomes | None = None
    extended: Sequence[str] = ()
    progress: Sequence[Progress] = ()


class Leases:
    """Leases from their delivery until the cluster knows their outcome. Every method is thread-safe."""

    def __init__(
        self, lease_ms: int, *, linger_s: float = 0.0, on_settled: Callable[[Iterable[str]], None] = lambda _: None
    ) -> None:
        """Outcomes wait for `linger_s`, so that they share a request or a pull can carry them.

        `on_settled` gets the leases whose outcomes need not be sent, or not again.
        """
        self._on_settled = on_settled
        self._linger_s = linger_s
        self.timeout_s: float
        """The deadline for each request."""
        self.extend_by(lease_ms)
        # gevent and eventlet leave this lock alone, and a signal handler may enter it again.
        self._lock = _thread.RLock()
        self._held: dict[str, Source] = {}
        """Leases whose messages are still being processed."""
        self._late_starts: dict[str, float] = {}
        """When the handlers of held leases began, if that was long after their delivery."""
        self._ran_ms: dict[str, int] = {}
        """How long those handlers ran, until their outcomes are settled."""
        self._forwarding: set[str] = set()
        self._carried: dict[str, tuple[float, Source, Sequence[str]]] = {}
        """The acks that pulls in progress carry, by each pull's first ack: since when, their source, and the acks."""
        self._grants: deque[tuple[float, Sequence[str]]] = deque(maxlen=GRANTS_MAX)
        """Until when the leases of the last pulls and extensions last at least."""
        self._repeated: set[str] = set()
        """The leases whose outcomes an earlier request may have settled."""
        self._outcomes: defaultdict[Source, Outcomes] = defaultdict(Outcomes)
        self._unsettled_count = 0
        """Outcomes that are waiting or being sent."""
        self._pausing: dict[str, float] = {}
        """The leases whose unsettled outcomes ask for a pause, and since when, oldest first."""
        self._result_bytes = 0
        """The size of the results in the outcomes that are waiting or being sent."""
        self._extensions: list[tuple[Source, list[str]]] = []
        self._extend_at: float = time.monotonic() + self._interval_s
        self._settle_at = math.inf
        self._requested_at = -math.inf
        """When the last request was handed out."""
        self._has_just_settled = False
        self._progress: dict[str, tuple[Source, Progress]] = {}
        """The latest progress of each lease, until a node has responded to it."""
        self._report_at = -math.inf
        self._hastened: list[str] = []
        self._has_just_reported = self._has_warned_of_progress = False
        self.is_failing: bool = False
        """Whether the last settlement has to be retried."""

    def extend_by(self, lease_ms: int) -> None:
        """Sets the duration of extensions. The next is due now, because held leases have another duration."""
        self._lease_ms = lease_ms
        self._extend_at = 0.0
        share_s = lease_ms / 1000 / EXTENSIONS_PER_LEASE
        self._interval_s: float = min(share_s, INTERVAL_S_MAX)
        self.timeout_s = min(max(share_s, TIMEOUT_S_MIN), TIMEOUT_S_MAX)

    def __len__(self) -> int:
        return len(self._held) + self._unsettled_count

    def __contains__(self, lease_id: str) -> bool:
        """Returns whether the lease has no outcome yet, and is not known to be lost."""
        return lease_id in self._held

    @property
    def is_settled(self) -> bool:
        """Whether the cluster knows every outcome that was reported."""
        return not self._unsettled_count

    @property
    def is_congested(self) -> bool:
        """Whether results are produced faster than they can be sent."""
        return self._result_bytes > BACKLOG_BYTES_MAX

    @property
    def pausing_since(self) -> float:
        """The monotonic time of the oldest pause that the cluster has not responded to, or minus infinity."""
        with self._lock:
            return next(iter(self._pausing.values()), -math.inf)

    @property
    def has_outcomes(self) -> bool:
        """Whether outcomes are waiting for a request."""
        return self._settle_at < math.inf

    def hold(self, source: Source, lease_ids: Sequence[str], *, since: float | None = None) -> None:
        """Extends these leases until `finish` is called for them. They began at the monotonic time `since` or later."""
        with self._lock:
            since = time.monotonic() if since is None else since
            self._grants.append((since + self._lease_ms / 1000, lease_ids))
            due_at = since + self._interval_s
            for carried_at, _, _ in self._carried.values():
                due_at = min(due_at, carried_at + self._interval_s)
            self._extend_at = min(self._extend_at, due_at) if self._held else due_at
            self._held.update(dict.fromkeys(lease_ids, source))

    def note_start(self, lease_id: str, delivered_at: float) -> None:
        """Notes that the handler begins now. `delivered_at` is a monotonic time."""
        with self._lock:
            if (now := time.monotonic()) - delivered_at >= LATE_START_S and lease_id in self._held:
                self._late_starts[lease_id] = now

    def _note_ends(self) -> None:
        """Ends the runs of the late starters that have got an outcome."""
        for lease_id in [each for each in self._late_starts if each not in self._held]:
            self._ran_ms[lease_id] = round(1000 * (time.monotonic() - self._late_starts.pop(lease_id)))

    def report(self, progress: Progress) -> bool:
        """Records the progress of a held lease. Returns whether `idle_s` may have become shorter."""
        with self._lock:
            if (source := self._held.get(progress.id)) is None:
                return False
            is_first = not self._progress
            self._progress[progress.id] = source, progress
            return is_first

    def hasten_progress(self, lease_id: str) -> bool:
        """Makes the lease's progress due now, and returns whether there is any that the cluster does not know."""
        with self._lock:
            if has_progress := lease_id in self._progress:
                self._hastened.append(lease_id)
            return has_progress

    def has_progress(self, lease_id: str) -> bool:
        return lease_id in self._progress

    def finish(self, lease_id: str, error: BaseException | None) -> None:
        """Records an outcome, as `Outcomes.add` reads it. It is ignored if the lease is lost or already has one."""
        with self._lock:
            if (source := self._held.pop(lease_id, None)) is not None:
                self._outcomes[source].add(lease_id, error)
                self._add_unsettled(2 if isinstance(error, Crashed) and error.is_alone else 1)  # It is in two groups.
                if isinstance(error, Postpone) and error.pause:
                    self._pausing[lease_id] = time.monotonic()
                    self._settle_at = 0.0
            else:
                self._on_settled([lease_id])

    def finish_with(self, completion: Completion) -> None:
        """Works like `finish` without an error, for a job that has a result."""
        with self._lock:
            if (source := self._held.pop(completion.id, None)) is not None:
                self._outcomes[source].complete.append(completion)
                self._result_bytes += completion.size
                self._add_unsettled(1)
            else:
                self._on_settled([completion.id])

    def acknowledge(self, source: Source, lease_ids: Sequence[str]) -> None:
        """Works like `finish` without an error for each of these leases of one source."""
        with self._lock:
            if held := list(compress(lease_ids, map(self._held.pop, lease_ids, repeat(None)))):
                self._outcomes[source].ack += held
                self._add_unsettled(len(held))
            if len(held) < len(lease_ids):
                self._on_settled(set(lease_ids).difference(held))

    def begin_forward(self, lease_id: str) -> None:
        """Notes that a forward is about to settle the lease, so that a failed extension does not count it as lost."""
        self._forwarding.add(lease_id)

    def end_forward(self, lease_id: str, *, is_settled: bool) -> None:
        with self._lock:
            if is_settled:
                self._held.pop(lease_id, None)
                self._late_starts.pop(lease_id, None)
            self._forwarding.discard(lease_id)

    def flush(self) -> None:
        """Makes the waiting outcomes due now."""
        with self._lock:
            if self.has_outcomes:
                self._settle_at = 0.0

    def clear(self) -> None:
        """Forgets the leases that have no outcome, which then expire."""
        with self._lock:
            self._held.clear()
            self._late_starts.clear()

    def take_acks(self, source: Source, only: Sequence[str] | None = None, most: int = LEASES_MAX) -> list[str]:
        """Hands waiting acks to a pull, which must call `acks_sent`. With `only`, it gets all of those or none."""
        with self._lock:
            if self._ran_ms:  # A pull can't carry run times.
                return []
            if self._repeated or (self._progress and not self._progress.keys().isdisjoint(self._outcomes[source].ack)):
                return []
            if acks := self._outcomes[source].take_acks(only, most):
                self._carried[acks[0]] = time.monotonic(), source, acks
            if not any(self._outcomes.values()):
                self._settle_at = math.inf
            return acks

    def acks_sent(self, source: Source, acks: Sequence[str], *, failed: Sequence[str]) -> None:
        """Records the end of a pull that carried acks from `take_acks`.

        The `failed` ones are sent again in a request of their own, which finds out whether their leases are lost.
        """
        with self._lock:
            if acks:
                self._carried.pop(acks[0], None)
            self._unsettled_count -= len(acks) - len(failed)
            self._on_settled(set(acks).difference(failed) if failed else acks)
            if self._repeated:
                self._repeated.difference_update(acks)
            if failed:
                self._repeated.update(failed)
                self._outcomes[source].ack += failed
                self._settle_at = 0.0

    def idle_s(self) -> float:
        """Returns the time until a request is due, unless `finish` is called before then."""
        report_at = self._report_at if self._progress else math.inf
        return max(min(self._extend_at, self._settle_at, report_at) - time.monotonic(), 0.0)

    def next_request(self) -> LeaseRequest | None:
        """Returns a request that is due. Extensions, progress and settlements take turns, so that none can starve."""
        with self._lock:
            now = self._requested_at = time.monotonic()
            if self._extend_at <= now and not self._extensions:
                self._extend_at = now + self._interval_s
                self._plan_extensions()
            if not (self._extensions and self._has_just_settled):
                self._has_just_settled = True
                may_report = self._progress and not (self._has_just_reported and self._settle_at <= now)
                due = self._take_due_progress(now) if may_report else []
                self._has_just_reported = bool(due)
                if due:
                    return self._progress_request(due)
                if self._settle_at <= now:
                    return self._next_settlement()
            self._has_just_settled = False
            if not self._extensions:
                return None
            source, lease_ids = self._extensions.pop()
        call = settle(*source, extend=[Extend(each, self._lease_ms) for each in lease_ids])
        return LeaseRequest(source, call, extended=lease_ids)

    def complete(self, request: LeaseRequest, result: Settled | Exception) -> list[str]:
        """Takes the result of a request, and returns the leases that were lost while their messages are processed."""
        topic = request.source.topic
        if request.outcomes is not None:
            self._settled(request.source, request.outcomes, result)
            return []
        if request.progress:
            self._reported(request, result)
            return []
        if isinstance(result, Exception):
            log.warning("Leases of topic %s could not be extended, and will be retried: %s", topic, result)
            return []
        with self._lock:
            failed = (each for each in result.failed if each.id not in self._forwarding)
            lost = [each for each in failed if self._held.pop(each.id, None)]
            for each in lost:
                self._late_starts.pop(each.id, None)
            if not result.failed:
                self._grants.append((self._requested_at + self._lease_ms / 1000, request.extended))
        _warn(lost, topic, "lost its lease while it was processed")
        return [each.id for each in lost]

    def _retry_at(self) -> float:
        """Returns when to settle again after a failure. The time that the request took counts, as leases run out."""
        return self._requested_at + min(PAUSE_S, self._interval_s)

    def _add_unsettled(self, count: int) -> None:
        if self._late_starts:
            self._note_ends()
        self._unsettled_count += count
        if not self.has_outcomes:
            self._settle_at = time.monotonic() + self._linger_s

    def _plan_extensions(self) -> None:
        by_source = defaultdict(list)
        for lease_id, source in list(self._held.items()):
            by_source[source].append(lease_id)
        for carried_at, source, acks in list(self._carried.values()):
            if time.monotonic() - carried_at >= self._interval_s / 2:
                by_source[source] += acks
        self._extensions = [
            (source, lease_ids[start : start + LEASES_MAX])
            for source, lease_ids in by_source.items()
            for start in range(0, len(lease_ids), LEASES_MAX)
        ]

    def _next_settlement(self) -> LeaseRequest:
        source = next(source for source, outcomes in self._outcomes.items() if outcomes)
        # The source moves to the end, so that the others get their turn.
        self._outcomes[source] = self._outcomes.pop(source)
        taken = self._outcomes[source].take()
        if self._progress and (unreported := [each for each in taken.lease_ids if each in self._progress]):
            self._outcomes[source].parts.append(taken)
            return self._progress_request(unreported)
        if not any(self._outcomes.values()):
            self._settle_at = math.inf
        ran_ms = {each: self._ran_ms[each] for each in taken.lease_ids if each in self._ran_ms} if self._ran_ms else {}
        call = settle_groups(*source, {**taken.groups, "ack": as_ranges(taken.ack)}, ran_ms)
        # The parts of a refused request are queued here instead, so that extensions can go between them.
        return LeaseRequest(source, call.changed(divide=None, on_unknown=partial(self._repeat, taken)), taken)

    def _repeat(self, outcomes: Outcomes) -> None:
        with self._lock:
            self._repeated.update(outcomes.lease_ids)

    def _likely_lost(self, failed: Sequence[FailedLease]) -> Sequence[FailedLease]:
        """Leaves out the leases that an earlier request has most likely settled, because they can't have expired."""
        if not (failed and self._repeated):
            return failed
        with self._lock:
            now = time.monotonic()
            settled = self._repeated & {each for until, lease_ids in self._grants if now < until for each in lease_ids}
        return [each for each in failed if each.code != "lease_lost" or each.id not in settled]

    def _take_due_progress(self, now: float) -> list[str]:
        if self._report_at <= now:
            self._report_at = now + PROGRESS_S
            return list(self._progress)
        due, self._hastened = self._hastened[:LEASES_MAX], self._hastened[LEASES_MAX:]
        return [each for each in due if each in self._progress]

    def _progress_request(self, lease_ids: Sequence[str]) -> LeaseRequest:
        entries = [self._progress[each] for each in lease_ids[:LEASES_MAX]]
        source = entries[0][0]
        progress = [each for its, each in entries if its == source]
        return LeaseRequest(source, settle(*source, progress=progress), progress=progress)

    def _reported(self, request: LeaseRequest, result: Settled | Exception) -> None:
        """Takes the result of a progress request. It ignores lost leases, which the next extension or outcome logs."""
        topic, now = request.source.topic, time.monotonic()
        is_retried = isinstance(result, ProblemError) and is_transient(result)
        with self._lock:
            if is_retried:
                self._report_at = now + PROGRESS_S
                if self.has_outcomes:
                    self._settle_at = self._retry_at()
            else:
                for sent in request.progress:
                    # One that has changed meanwhile goes to the end, so that the others get their turn.
                    if (latest := self._progress.pop(sent.id))[1] is not sent:
                        self._progress[sent.id] = latest
        if is_retried:
            log.warning("The progress of jobs of topic %s will be sent later: %s", topic, result)
            return
        if isinstance(result, Exception):
            why = str(result)
        else:
            why = next((each.detail for each in result.failed if each.code != "lease_lost"), "")
        if why and not self._has_warned_of_progress:
            self._has_warned_of_progress = True
            log.warning("The progress of jobs of topic %s is not stored, and they go on without it: %s", topic, why)

    def _settled(self, source: Source, outcomes: Outcomes, result: Settled | Exception) -> None:
        result_bytes = outcomes.result_bytes
        if isinstance(result, Exception) and (parts := outcomes.after_refusal(result)):
            with self._lock:
                self._result_bytes -= result_bytes - sum(part.result_bytes for part in parts)
                self._outcomes[source].parts += parts
                self._settle_at = 0.0
            return
        self.is_failing = is_retried = isinstance(result, ProblemError) and is_transient(result)
        if isinstance(result, Exception):
            what = "will be settled later" if is_retried else "could not be settled, and will be redelivered"
            log.warning("%d messages of topic %s %s: %s", len(outcomes), source.topic, what, result)
        else:
            _warn(self._likely_lost(result.failed), source.topic, "may be redelivered")
            if result.unpaused:
                _warn_of_unpaused(source.topic)
        with self._lock:
            if is_retried:
                self._outcomes[source].extend(outcomes)
                self._settle_at = self._retry_at()
            else:
                self._unsettled_count -= len(outcomes)
                self._result_bytes -= result_bytes
                if self._pausing or self._ran_ms:
                    for lease_id in (*outcomes.lease_ids, *(each.id for each in outcomes.crash)):
                        self._pausing.pop(lease_id, None)
                        self._ran_ms.pop(lease_id, None)
                self._repeated.difference_update(outcomes.lease_ids if self._repeated else ())
                self._on_settled(outcomes.lease_ids)


def is_transient(error: ProblemError) -> bool:
    """Returns whether the error may go away by itself, as a lack of room (every 429) or an outage does.

    That includes `UnknownOutcome`, so a publish that is sent again needs the same idempotency key.
    """
    return error.code.is_retryable or error.code.code == UnknownOutcome.kind


def lease_of(message: Message) -> str:
    """Returns the lease id of a pulled message."""
    assert message.lease is not None
    return message.lease.id


def as_ranges(lease_ids: Sequence[str]) -> list[str]:
    """Returns one id for each run of successive leases of a pull. A node reads a range as fast as a single id."""
    joined: list[str] = []
    start = 0
    while start < len(lease_ids):
        first, end = lease_ids[start], start + 1
        if (match := _LEASE_ID.fullmatch(first)) is not None:
            before, offset, after = match[1], int(match[2]) - start, match[3]
            while end < len(lease_ids) and lease_ids[end] == f"{before}{offset + end}{after}":
                end += 1
            if end - start > 1:
                first = f"{before}{offset + start}-{offset + end - 1}{after}"
        joined.append(first)
        start = end
    return joined


@lru_cache(maxsize=1000)
def _warn_of_unpaused(topic: str) -> None:
    log.warning(
        "A job of topic %s was postponed, but its key was not paused. That needs a partition key, and keys that take "
        "turns, as with the topic's fairness 'key'.",
        topic,
    )


def _warn(failed: Iterable[FailedLease], topic: str, what: str) -> None:
    """Logs one line for each reason, because an election can fail thousands of leases at once."""
    for detail, count in Counter(each.detail for each in failed).items():
        others = f" (and {count - 1} more)" if count > 1 else ""
        log.warning("A message of topic %s %s%s: %s", topic, what, others, detail)
