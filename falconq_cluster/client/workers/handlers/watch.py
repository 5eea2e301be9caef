"""Watches a worker's running handlers: it logs long ones, and gives up those that exceed the time limit or a stop.

A call that was given up is cancelled, and its outcome is fixed. Under a supervisor, that outcome is held back until the
call's work has ended, so that a job never runs beside its own retry. Without one, nothing can end the work, so the
delivery fails at its time limit, and the work is counted for as long as it goes on.
"""

import sys
import time
from collections.abc import Collection, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import PurePath
from traceback import StackSummary, walk_stack

from falconq_cluster.client.log import log
from falconq_cluster.client.tracebacks import Frame, format_frames
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.handlers.offloads import waits_behind
from falconq_cluster.client.workers.handlers.runners import Ended, Runner, Running
from falconq_cluster.client.workers.job import Work, jobs_of
from falconq_cluster.client.workers.leasing.outcomes import Failed, Released

LOOK_S_MIN, LOOK_S_MAX = 0.01, 0.25
CANCEL_S = 2.0
"""How long a cancelled handler may clean up."""
BLOCKED_S_MIN = 5.0
"""The worker stops if the handlers' loop stays blocked after a call was given up, for this long and one time limit."""
NAMED_MAX = 5
FRAMES_AT_EACH_END = 3


class HandlersStuck(RuntimeError):
    """A worker has stopped, because too many of its handlers did not end after their time limit. Restart it."""


@dataclass(slots=True)
class GivenUp:
    """A call of the handler that the worker has cancelled and given up, but which still runs or has left work."""

    running: Running
    outcome: Failed | Released
    at: float
    is_pending: bool = True
    """Whether the engine has yet to get the outcome."""


class HandlerWatch:
    """Enforces the time limit of running handlers, and logs slow ones. The engine calls `look` every `interval_s`."""

    def __init__(self, runner: Runner, state: RunState) -> None:
        self._runner, self._host, self._topic = runner, state.host, state.source.topic
        self._options = options = state.options
        shortest_s = min(options.warn_after_s, options.time_limit_s or options.warn_after_s)
        self.interval_s = min(max(shortest_s / 10, LOOK_S_MIN), LOOK_S_MAX)
        self.given_up: list[GivenUp] = []
        self._warned: dict[int, tuple[float, float]] = {}
        """The calls that were logged, by the `id` of their work: their start, and when to log them again."""
        self.is_starved = False
        """Whether a job has reached its time limit while queued in a pool that earlier jobs' work still fills."""

    @property
    def pending_count(self) -> int:
        """The number of jobs that were given up, and whose outcomes are held back until their work has ended."""
        return sum(len(jobs_of(each.running[0])) for each in self.given_up if each.is_pending)

    @property
    def is_patient(self) -> bool:
        """Whether an outcome is held back for a call that still has time to clean up."""
        return any(each.is_pending and time.monotonic() - each.at < CANCEL_S for each in self.given_up)

    @property
    def has_work(self) -> bool:
        """Whether work goes on that nobody waits for, and that could keep the process alive."""
        is_left = self.is_starved and any(self._runner.leftovers.copy().values())
        return is_left or not all(self._runner.has_ended(each.running) for each in self.given_up)

    def look(self) -> list[Ended]:
        """Gives up the calls that have reached their time limit, and returns the outcomes that are now due."""
        now, limit_s = time.monotonic(), self._options.time_limit_s
        running = self._runner.running.copy()
        self._log_long(running, now)
        leftovers = self._runner.leftovers
        for key, left in leftovers.copy().items():
            if not any(isinstance(one, Future) and not one.done() for one in left.copy()):
                del leftovers[key]
        due: list[Ended] = []
        if limit_s is not None and running and not self._is_debugged(running.values(), now - limit_s):
            is_blocked = self._runner.blocked_s() > limit_s / 2
            for each in running.values():
                if now - each[1] >= limit_s:
                    self._end_late(each, running.values(), is_blocked=is_blocked)
                    due += [] if self._host.is_supervised else self.take_pending()
        return due

    def give_up(self, running: Running, outcome: Failed | Released) -> bool:
        """Cancels the call, and fixes its outcome. Returns False if the call has just ended by itself."""
        if is_abandoned := self._runner.abandon(running):
            self.given_up.append(GivenUp(running, outcome, time.monotonic()))
        return is_abandoned

    def take_ended(self) -> list[Ended]:
        """Forgets the calls whose work has ended, and returns the outcomes that were held back for them."""
        ended = [each for each in self.given_up if self._runner.has_ended(each.running)]
        for each in ended:
            self.given_up = [other for other in self.given_up if other is not each]
            if isinstance(each.outcome, Failed):
                text = "The handler of topic %s has ended for %s, %.1f s after it was cancelled. Its result is ignored."
                log.warning(text, self._topic, _named(each.running[0]), time.monotonic() - each.at)
        return self._outcomes(ended)

    def take_pending(self) -> list[Ended]:
        """Returns the outcomes that are held back, although their work goes on."""
        return self._outcomes(self.given_up)

    def verdicts(self) -> dict[str, Failed | Released]:
        """Returns the outcomes of the calls that were given up but still run, by lease id, for the supervisor.

        It leaves out the failure of a task that is only stuck in a blocked event loop, since another job may be to
        blame.
        """
        runner = self._runner
        return {
            job.lease.id: each.outcome
            for each in self.given_up
            if isinstance(each.outcome, Released)
            or runner.has_been_told(each.running)
            or runner.is_executing(each.running)
            for job in jobs_of(each.running[0])
        }

    def stuck(self) -> HandlersStuck | None:
        """Returns the error if the worker can't or shouldn't go on in this process."""
        count, of_topic = len(self.given_up), f"of topic {self._topic}"
        if self.is_starved:
            return HandlersStuck(f"calls that handlers {of_topic} have left behind fill a pool")
        if not count:
            return None
        waited_s = time.monotonic() - self.given_up[0].at
        if self._host.is_supervised:
            culprit = next((each for each in self.given_up if isinstance(each.outcome, Failed)), self.given_up[0])
            name = _named(culprit.running[0])
            is_over = waited_s > CANCEL_S
            return HandlersStuck(f"the work of {name} {of_topic} goes on after its time limit") if is_over else None
        if count > self._options.concurrency:
            return HandlersStuck(f"{count} handlers {of_topic} still run after their time limit")
        if min(self._runner.blocked_s(), waited_s) > max(self._options.time_limit_s or 0, BLOCKED_S_MIN):
            return HandlersStuck(f"the event loop of the handlers {of_topic} stays blocked")
        return None

    def described(self, running: Iterable[Running]) -> str:
        """Returns the ids, ages and places of the oldest few of these calls."""
        now, oldest = time.monotonic(), sorted(running, key=lambda each: each[1])
        texts = [
            f"{_named(each[0])} for {now - each[1]:.0f} s in {_place(_frames(self._runner.stack(each)))}"
            for each in oldest[:NAMED_MAX]
        ]
        return "; ".join(texts) + (f"; and {len(oldest) - NAMED_MAX} more" if len(oldest) > NAMED_MAX else "")

    def _is_debugged(self, running: Collection[Running], due_before: float) -> bool:
        """Returns whether a debugger was found, which ends all time limits, since a breakpoint may hold up any job.

        It looks for one only when a call has reached its time limit.
        """
        if not self._host.is_debugged and "bdb" in sys.modules and any(each[1] <= due_before for each in running):
            frames = (frame for top in sys._current_frames().values() for frame, _ in walk_stack(top))  # noqa: SLF001
            debugger = sys.modules["bdb"].Bdb
            if any(
                frame.f_globals.get("__name__") == "pdb"
                or isinstance(getattr(frame.f_trace, "__self__", None), debugger)
                for frame in frames
            ):
                self._host.is_debugged = True
                log.warning("A handler is in the debugger, so this process has no time limits from now on.")
        return self._host.is_debugged

    def _log_long(self, running: dict[int, Running], now: float) -> None:
        """A call is logged again each time its age has doubled."""
        self._warned = {
            key: each for key, each in self._warned.items() if key in running and running[key][1] == each[0]
        }
        due = [
            each
            for key, each in running.items()
            if now >= (self._warned[key][1] if key in self._warned else each[1] + self._options.warn_after_s)
        ]
        if due:
            self._warned |= {id(work): (started_at, now + now - started_at) for work, started_at, _, _ in due}
            log.warning("Handlers of topic %s take long: %s.", self._topic, self.described(due))

    def _end_late(self, running: Running, neighbours: Iterable[Running], *, is_blocked: bool) -> None:
        """Fails a call that has reached its time limit, or releases it if another job has held it up."""
        runner, name, limit_s = self._runner, _named(running[0]), self._options.time_limit_s or 0
        lost = [each.running for each in self.given_up]
        left = [*(each[3] for each in lost), *runner.leftovers.copy().values()]
        is_starved = any(waits_behind(running[3], each) for each in left)
        is_shut_out = (
            is_blocked and not runner.is_executing(running) and any(map(runner.is_executing, [*neighbours, *lost]))
        )
        self.is_starved |= is_starved
        if is_starved or is_shut_out:
            if self.give_up(running, Released()):
                text = "The worker of topic %s releases %s at its time limit, because another job has blocked its %s."
                log.warning(text, self._topic, name, "pool" if is_starved else "event loop")
            return
        if isinstance(failure := runner.held.get(id(running[0])), Failed):
            text = f"{failure}; the handler has left work that exceeded its time limit of {limit_s:g} s"
            if self.give_up(running, Failed(text, traceback=failure.traceback)):
                log.error("The work that %s of topic %s has left exceeded its time limit.", name, self._topic)
            return
        stack = runner.stack(running)
        if self.give_up(running, time_limit_failure(limit_s, _frames(stack))):
            text = "The handler of topic %s exceeded its time limit of %g s for %s. It is here:\n%s"
            log.error(text, self._topic, limit_s, name, "".join(stack.format()).rstrip())

    def _outcomes(self, calls: Iterable[GivenUp]) -> list[Ended]:
        pending = [each for each in calls if each.is_pending]
        for each in pending:
            each.is_pending = False
            self._host.ended(each.running[0], each.outcome)
        return [(each.running[0], each.outcome) for each in pending]


def time_limit_failure(limit_s: float, frames: list[Frame]) -> Failed:
    """Returns the outcome of a handler that has reached its time limit in these frames, the outermost first."""
    text = f"the handler exceeded its time limit of {limit_s:g} s in {_place(frames)}"
    return Failed(text, traceback=format_frames(frames))


def _frames(stack: StackSummary) -> list[Frame]:
    return [Frame(each.filename, each.lineno or 0, each.name) for each in stack]


def _named(work: Work) -> str:
    first, *others = jobs_of(work)
    return f"message {first.id}" + (f" and {len(others)} more" if others else "")


def _place(frames: list[Frame]) -> str:
    """Returns the innermost frames, which show what the handler waits for, and the outermost, which are its own."""
    texts = [f"{each.function} ({PurePath(each.filename).name}:{each.line_number})" for each in reversed(frames)]
    if len(texts) > 2 * FRAMES_AT_EACH_END:
        texts[FRAMES_AT_EACH_END:-FRAMES_AT_EACH_END] = ["..."]
    return ", called from ".join(texts) or "an unknown place, such as a subprocess that the handler has left running"
