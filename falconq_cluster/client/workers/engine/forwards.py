"""Sends the forwards of a worker's jobs, and waits with those that find no room or no cluster.

The handler's work is done by then, so a transient error never fails the try. The job keeps its lease, and its forward
is sent again until the response is final, the lease is lost, the job is cancelled, or the worker stops. The lease is
the forward's idempotency key, so that is safe after an unknown outcome too. A drain must end, so it postpones
the job after the client's timeout, unless the disks are low.

Each forward is first sent at once. Those that are refused wait in a queue, called a *line*, for each source and target.
A partition key that is paused in the target has a line of its own. A line retries one forward at a time as a *probe*.
It does so at least every `PROBE_S_MAX`, because the nodes report that a worker waits for room only while they keep
refusing it. Each one that gets through lets two more follow, so a line empties quickly without flooding a topic that is
still full.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from operator import attrgetter
from typing import TypeGuard

from falconq_cluster.client.errors import DiskLow, LeaseLost, ProblemError, UnknownOutcome
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.keeper import Keeper
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.job import Job, forward_of, targets_of
from falconq_cluster.client.workers.leasing.leases import Leases, Source, is_transient
from falconq_cluster.client.workers.leasing.outcomes import NoRoom, Rejected, Released

FIRST_PROBE_S, PROBE_S = 0.05, 0.5
"""The pause between retries of refused forwards doubles from the first value to the second, despite `Retry-After`."""
PROBES_PER_S, PROBE_S_MAX = 20, 4.0
"""If forwards wait for many topics, their pauses grow to keep all retries to this rate, but not beyond this time."""
FOLLOWERS_MAX = 16
"""Once a topic has room again, at most this many of a consumer's refused forwards are sent to it at a time."""
ASIDE_BYTES_MAX = 64 * 1024 * 1024
"""A worker stops pulling while the jobs that are set aside take this much, with their forwards."""
JOB_BYTES = 4096
"""Each job counts toward `ASIDE_BYTES_MAX` with this much more than its data, for its Python objects."""
LOG_S, LOGS_MAX = 60.0, 10
"""Within `LOG_S`, waiting forwards are logged once for each target and cause, and at most `LOGS_MAX` times in all."""
HOPELESS = frozenset(("bad_request", "body_too_large", "precondition_failed"))
"""These refuse the forward itself, so its job becomes a dead letter at once. A missing role or topic may yet come."""


@dataclass(slots=True, eq=False)
class _Forward:
    """The forward of one job, from the end of its handler until its outcome."""

    job: Job
    source: Source
    target: str
    size: int = 0
    """The size of the request."""
    lacks_room: bool = False
    """Whether its last refusal came from a limit."""
    paused_key: str | None = None
    """The partition key that a refusal has named as paused in the target."""
    is_aside: bool = False
    line: _Line | None = None
    """The queue of refused forwards in which it waits for its retry, or None until it is first refused."""
    task: asyncio.Task[bool] = field(init=False)

    @property
    def line_name(self) -> tuple[Source, str, str | None]:
        return self.source, self.target, self.paused_key


class _Line:
    """The refused forwards of one consumer to one topic."""

    def __init__(self, pause_s_max: Callable[[], float]) -> None:
        self.members: set[_Forward] = set()
        self.since = time.monotonic()
        self.is_logged = False
        self._turns: dict[_Forward, asyncio.Event] = {}
        """The forwards that wait for a retry, in the order of their last refusals. Setting its event sends one."""
        self._is_turn_of_smallest = False
        self._pause_s, self._pause_s_max = FIRST_PROBE_S, pause_s_max
        self._timer = asyncio.get_running_loop().call_later(FIRST_PROBE_S, self._probe)

    async def wait_for_turn(self, forward: _Forward, timeout_s: float | None) -> None:
        self._turns[forward] = turn = asyncio.Event()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await turn.wait()
        self._turns.pop(forward, None)

    def leave(self, forward: _Forward, *, is_answered: bool) -> None:
        """Removes a forward. If it got a final response (`is_answered`), there may be room, so two more are sent."""
        self.members.remove(forward)
        self._turns.pop(forward, None)
        if not self.members:
            self._timer.cancel()
        elif is_answered:
            self._timer.cancel()
            self._pause_s = FIRST_PROBE_S
            self._timer = asyncio.get_running_loop().call_later(FIRST_PROBE_S, self._probe)
            self._send_next(FOLLOWERS_MAX)
            self._send_next(FOLLOWERS_MAX)

    def _probe(self) -> None:
        self._send_next(1)
        self._pause_s = min(self._pause_s * 2, self._pause_s_max())
        self._timer = asyncio.get_running_loop().call_later(self._pause_s, self._probe)

    def _send_next(self, sending_max: int) -> None:
        """Lets one waiting forward retry, unless `sending_max` are being sent.

        It alternates between the smallest, which is the likeliest to fit, and the one that has waited longest.
        """
        turns = self._turns
        if turns and len(self.members) - len(turns) < sending_max:
            self._is_turn_of_smallest = not self._is_turn_of_smallest
            chosen = min(turns, key=attrgetter("size")) if self._is_turn_of_smallest else next(iter(turns))
            turns.pop(chosen).set()


class Forwards:
    """The forwards in progress of one engine. Only the engine's event loop may use it.

    A job that waits for room in a topic of its own worker is *set aside*: it no longer counts toward the worker's
    concurrency, because the jobs that would free that room are behind it. So is a job whose key is paused in the next
    topic, because the jobs of other keys could go on. Any other waiting job keeps its place, which slows the worker
    down to the pace of the next topic.
    """

    def __init__(
        self,
        state: RunState,
        keeper: Keeper,
        *,
        on_wait: Callable[[bool], None],
        on_ended: Callable[[Job, BaseException | None], None],
    ) -> None:
        """After each refusal, `on_wait` gets whether the job is set aside. `on_ended` gets None for a success."""
        self._state, self._keeper, self._on_wait, self._on_ended = state, keeper, on_wait, on_ended
        self._own_topics = {each.topic for each in state.sources}
        self._forwards: dict[str, _Forward] = {}
        """The forwards by the lease ids of their jobs."""
        self._lines: dict[tuple[Source, str, str | None], _Line] = {}
        self._logged_at: dict[tuple[str, str], float] = {}
        self._aside_bytes = 0
        self.aside_count = 0
        self.is_full = False
        """Whether the jobs that are set aside have reached `ASIDE_BYTES_MAX`."""

    def __len__(self) -> int:
        return len(self._forwards)

    @property
    def no_room_count(self) -> int:
        """The number of forwards that wait for room, and not for the end of an outage."""
        return sum(each.lacks_room for each in self._forwards.values())

    def is_waiting(self, lease_id: str) -> bool:
        """Returns whether this job's forward has been refused, and has not ended."""
        return (forward := self._forwards.get(lease_id)) is not None and forward.line is not None

    def begin(self, job: Job, leases: Leases) -> None:
        """Sends what the job's handler has forwarded. `leases` goes on extending its lease."""
        source = self._state.source_of(job.topic)
        if job.keeps_outcome and job.result is not None:
            text = "The result of message %s of topic %s is not stored, because its job forwards messages."
            log.warning(text, job.id, source.topic)
        # Steps and a final job may have different topics. One that this worker consumes counts as the target.
        target = max(targets_of(job), key=self._own_topics.__contains__)
        self._forwards[job.lease.id] = forward = _Forward(job, source, target)
        forward.task = asyncio.create_task(self._send(forward, leases))
        forward.task.add_done_callback(partial(self._ended, forward, leases))

    def give_up(self, lease_ids: Iterable[str]) -> None:
        """Stops retrying the forwards of these jobs, which are cancelled or have lost their leases.

        A forward that has not been refused yet is left alone, because it may still succeed.
        """
        for lease_id in filter(self.is_waiting, lease_ids):
            self._forwards[lease_id].task.cancel()

    def release_all(self) -> None:
        """Ends all forwards. Their jobs are then released, which fails for one whose forward has arrived after all."""
        if ended := [each for each in self._forwards.values() if not each.task.cancelling() and each.task.cancel()]:
            text = "The worker of topic %s releases the jobs of %s, which will run again."
            log.warning(text, ended[0].source.topic, self.described())

    def described(self) -> str:
        """Returns the number and the targets of the forwards, for the log."""
        targets = sorted({each.target for each in self._forwards.values()})
        return _described(len(self), targets[0]) + (" and others" if len(targets) > 1 else "")

    async def _send(self, forward: _Forward, leases: Leases) -> bool:
        """Returns whether the cluster has settled the job. Raises: ProblemError for a final refusal, and NoRoom."""
        job, lease_id = forward.job, forward.job.lease.id
        if leases.hasten_progress(lease_id):
            await self._keeper.send_progress(job)
        call = forward_of(job, *forward.source)
        call, forward.size, may_be_done = call.changed(may_pause=False), len(call.body), False
        deadline = time.monotonic() + self._state.timeout_s if self._state.is_draining else None
        while lease_id in leases:
            leases.begin_forward(lease_id)
            try:
                await self._state.ask(call, self._state.timeout_s)
            except LeaseLost as error:
                if error.details.get("cancelled"):
                    log.info("Message %s of topic %s was cancelled with its flow.", job.id, forward.source.topic)
                    return True
                break  # The release that follows fails too, and logs one line for all such jobs.
            except ProblemError as error:
                if not is_transient(error):
                    raise
                if job.is_cancelled:
                    break
                may_be_done = may_be_done or isinstance(error, UnknownOutcome)
                refusal = error.__cause__ if is_lack_of_room(error.__cause__) else error
                left_s = None if deadline is None or isinstance(refusal, DiskLow) else deadline - time.monotonic()
                if left_s is not None and left_s <= 0:
                    text = "The drain of topic %s can't forward message %s, and postpones it, which costs no try: %s"
                    log.warning(text, forward.source.topic, job.id, refusal)
                    raise NoRoom from None
                line = self._refused(forward, refusal)
            else:
                return True
            if not may_be_done:  # No forward has settled the lease, so a failed extension means that it is lost.
                leases.end_forward(lease_id, is_settled=False)
            await line.wait_for_turn(forward, left_s)
        return False

    def _refused(self, forward: _Forward, error: ProblemError) -> _Line:
        if forward.paused_key is None and "pausedKey" in error.details:
            self._leave_line(forward, is_answered=False)
            forward.paused_key = str(error.details["pausedKey"])
        if (line := forward.line) is None:
            name = forward.line_name
            line = forward.line = self._lines[name] = self._lines.get(name) or _Line(self._pause_s_max)
            line.members.add(forward)
        if not forward.is_aside and (forward.paused_key is not None or forward.target in self._own_topics):
            forward.is_aside = True
            self._count_aside(forward, 1)
        forward.lacks_room = is_lack_of_room(error)
        self._log_wait(forward, line, error)
        self._on_wait(forward.is_aside)
        return line

    def _leave_line(self, forward: _Forward, *, is_answered: bool) -> None:
        if (line := forward.line) is not None:
            forward.line = None
            line.leave(forward, is_answered=is_answered)
            if not line.members:
                del self._lines[forward.line_name]

    def _ended(self, forward: _Forward, leases: Leases, task: asyncio.Task[bool]) -> None:
        job, topic, line = forward.job, forward.source.topic, forward.line
        error = Released() if task.cancelled() else task.exception() or (None if task.result() else Released())
        del self._forwards[job.lease.id]
        leases.end_forward(job.lease.id, is_settled=error is None)
        self._leave_line(forward, is_answered=not isinstance(error, Released | NoRoom))
        if forward.is_aside:
            self._count_aside(forward, -1)
        if line is not None and not line.members and line.is_logged and error is None:
            text = "The forwards of topic %s to topic %s go on after %.0f s."
            log.info(text, topic, forward.target, time.monotonic() - line.since)
        if isinstance(error, Exception) and not isinstance(error, NoRoom):
            log.error("Message %s of topic %s could not be forwarded.", job.id, topic, exc_info=error)
        if isinstance(error, ProblemError) and error.code.code in HOPELESS:
            is_reopening = "reopening" in job.__dict__
            error = Rejected(error.message if is_reopening else f"its forward was refused: {error.message}", None)
        self._on_ended(job, error)

    def _count_aside(self, forward: _Forward, change: int) -> None:
        self.aside_count += change
        self._aside_bytes += change * (JOB_BYTES + len(forward.job.raw) + forward.size)
        self.is_full = self._aside_bytes >= ASIDE_BYTES_MAX

    def _pause_s_max(self) -> float:
        return min(max(len(self._lines) / PROBES_PER_S, PROBE_S), PROBE_S_MAX)

    def _log_wait(self, forward: _Forward, line: _Line, error: ProblemError) -> None:
        now, code = time.monotonic(), error.code.code
        key = forward.target, code if is_lack_of_room(error) else "outage"
        self._logged_at = {each: at for each, at in self._logged_at.items() if now - at < LOG_S}
        if key not in self._logged_at and len(self._logged_at) < LOGS_MAX:
            self._logged_at[key], line.is_logged = now, True
            age = f", for {now - line.since:.0f} s so far" if now - line.since >= LOG_S else ""
            text = "The worker of topic %s waits with %s%s, which costs no try (%s): %s"
            log.warning(text, forward.source.topic, _described(len(line.members), forward.target), age, code, error)


def is_lack_of_room(error: BaseException | None) -> TypeGuard[ProblemError]:
    """Returns whether a limit has refused the request (status 429), as opposed to an outage."""
    return isinstance(error, ProblemError) and error.code.status == HTTPStatus.TOO_MANY_REQUESTS


def _described(count: int, target: str) -> str:
    return f"{count} {'forward' if count == 1 else 'forwards'} to topic {target}"
