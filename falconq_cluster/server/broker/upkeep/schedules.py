"""The leader proposes the runs of schedules when they are due, in one entry at a time.

The tokens that have due runs take turns, so that one with many schedules does not make the others late. Beside that,
the leader goes round all schedules, and rewinds those whose next run is too far ahead because log time has gone back.

Nothing that is kept here decides whether a run happens. The next runs are in the machine's state, so a new leader goes
on from there, and a run that is proposed twice takes effect once.
"""

from collections import deque
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from falconq_cluster.server.broker.limits import BrokerLimits, disk_low
from falconq_cluster.server.broker.proposals.waiters import error_of
from falconq_cluster.server.broker.room.waits import RoomWaits
from falconq_cluster.server.broker.schedules.rewinds import rewind_of
from falconq_cluster.server.broker.schedules.runs import due_runs, stored_message
from falconq_cluster.server.broker.schedules.shares import Shares
from falconq_cluster.server.broker.upkeep.duty import Duty
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.schedules import (
    DueRun,
    Rewind,
    RewindSchedules,
    RunDueSchedules,
    ScheduleOwner,
)
from falconq_cluster.server.machine.events import SchedulesRan
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.operations.last_run import CHECKS_MAX, check_count
from falconq_cluster.server.machine.operations.schedules import is_waiting_for
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.raft.ports import RaftView

ScheduleName = tuple[str, str]
"""The topic and the name of a schedule."""

WAIT_MS_MAX = 1_000
"""The leader checks for due runs at least this often, because clocks drift and a family's move may end."""
ROOM_REST_MS = 1_000
"""A run that has found no room is tried again after this time."""
WORK_MAX = 100
"""One log entry has at most about this many runs of schedules."""
MISSED_PER_WORK = 10
"""Counting this many missed times of a cron expression costs as much as a run."""
STEP_MS_MAX = 10
"""The leader spends at most about this long on the runs of one entry, because some cron times are slow to compute."""
CHECK_COUNT, CHECK_EVERY_MS = 20, 1_000
"""This many schedules are checked at this interval for a next run that is too far ahead."""
CATCH_UP_CHECK_COUNT, CATCH_UP_CHECK_EVERY_MS = 100, 20
"""After an election, or after log time has gone back, all schedules are checked once at this faster pace."""


class ScheduleRunner(Duty):
    """Proposes `RunDueSchedules` and `RewindSchedules`."""

    is_due = False

    def __init__(
        self, *, raft: RaftView, views: Callable[[], Views], clock: Clock, limits: BrokerLimits, waits: RoomWaits
    ) -> None:
        super().__init__(raft, clock)
        self._views, self._limits, self._waits = views, limits, waits
        self._resting: dict[tuple[ScheduleOwner | None, str], int] = {}
        """By owner and topic, the monotonic time until which runs that have found no room are not tried again."""
        self.shares = Shares(views, clock, limits)
        self._alarm = self._new_alarm(self.consider)
        self._round: Iterator[ScheduleName] = iter(())
        self._round_ms = 0
        """The monotonic time at which the next schedules are checked for a run that is too far ahead."""
        self._is_catching_up = False

    def _next_operations(self) -> list[AnyOperation]:
        self.is_due = False
        self._alarm.set(WAIT_MS_MAX)
        operation: AnyOperation
        if rewinds := self._rewinds():
            operation = RewindSchedules(rewinds)
        elif runs := self._due_runs():
            operation = RunDueSchedules(runs)
        else:
            return []
        self._alarm.cancel()
        return [operation]

    def ran(self, event: SchedulesRan) -> None:
        """Notes that the proposed command was applied, and pauses the runs that it refused for lack of room."""
        for topic, owner, refusal in event.waiting if self._raft.is_leader else ():
            self._rest(owner, topic)
            if refusal.detail:
                self._waits.note(topic, error_of(refusal))
        self.applied()

    def resume(self) -> None:
        """Starts a fast check of all schedules, because this node may now lead, or log time may have gone back."""
        self._round, self._round_ms, self._is_catching_up = self._all_schedules(), 0, True
        self.consider()

    def consider(self) -> None:
        """Has the leader look for due runs, because the next one may have changed."""
        self._alarm.cancel()
        if self._views().state.schedules.count:
            self._wake()

    def _due_runs(self) -> list[DueRun]:
        """Returns runs that are due, one of each owner in turn."""
        views, now_ms, limits, shares = self._views(), self._raft.log_time_ms(), self._limits, self.shares
        low_disks = self._raft.disks_low()
        self._resting = {name: at_ms for name, at_ms in self._resting.items() if at_ms > self._clock.monotonic_ms()}
        turns, until_ms = self._turns(now_ms), self._clock.monotonic_ms() + STEP_MS_MAX
        runs: list[DueRun] = []
        work = checks = size = 0
        while turns and work < WORK_MAX and checks < CHECKS_MAX and size < limits.command_bytes_max:
            owner, names = turns.popleft()
            if (found := next(names, None)) is None:
                continue
            topic, name = views.state.topics[found[0]], found[1]
            message, row = stored_message(views, *found), topic.schedules[name]
            if not shares.admits(owner, message.quotas):
                self._alarm.set_within(shares.rest_ms(owner))
                continue
            *missed, run = due_runs(topic, name, message, now_ms=now_ms, late_ms_max=limits.schedule_late_ms_max)
            refusal = disk_low(low_disks) if low_disks and run.part is not None else None
            own_size = 0 if run.part is None or refusal else len(run.part.records)
            if (refusal := shares.spend(owner, message.quotas, own_size) or refusal) is not None:
                run = replace(run, part=None, refusal=refusal.code.code)
                self._waits.note(topic.name, refusal)
                if not missed and is_waiting_for(row, run.refusal):
                    # The schedule already waits for this room, so the run need not be proposed.
                    self._rest(owner, topic.name)
                    work += 1
                    turns.append((owner, names))
                    continue
            for each in (*missed, run):
                runs.append(each)
                work += 1 + (each.missed_count // MISSED_PER_WORK if row.timing.cron else 0)
                checks += check_count(topic, row)
                size += 0 if each.part is None else len(each.part.records)
            if self._clock.monotonic_ms() >= until_ms:
                break
            turns.append((owner, names))
        if turns:
            self._alarm.set_within(1)
        return runs

    def _rest(self, owner: ScheduleOwner | None, topic: str) -> None:
        self._resting[owner, topic] = self._clock.monotonic_ms() + ROOM_REST_MS

    def _turns(self, now_ms: int) -> deque[tuple[ScheduleOwner | None, Iterator[ScheduleName]]]:
        """Returns the owners whose runs have waited longest, each with its due schedules."""
        turns: deque[tuple[ScheduleOwner | None, Iterator[ScheduleName]]] = deque()
        for (due_ms, _), owner in self._views().state.schedules.next_owners.in_order():
            if due_ms > now_ms or len(turns) == WORK_MAX:
                self._alarm.set_within(max(due_ms - now_ms, 1))
                break
            if rest_ms := self.shares.rest_ms(owner):
                self._alarm.set_within(rest_ms)
            elif next(self._due_of(owner, now_ms), None) is not None:
                turns.append((owner, self._due_of(owner, now_ms)))
        return turns

    def _due_of(self, owner: ScheduleOwner | None, now_ms: int) -> Iterator[ScheduleName]:
        """Yields the owner's due schedules in the topics that this shard serves."""
        state = self._views().state
        for (first_ms, _), topic in state.schedules.of_owners[owner].next_runs.in_order():
            if first_ms > now_ms:
                self._alarm.set_within(first_ms - now_ms)
                return
            if (owner, topic) not in self._resting and misplaced(state, topic) is None:
                for (due_ms, _), name in state.schedules.of_topics[topic][owner].next_runs.in_order():
                    if due_ms > now_ms:
                        break
                    yield topic, name

    def _rewinds(self) -> list[Rewind]:
        """If it is time, checks the next few schedules, and returns corrections for runs that are too far ahead."""
        state, started_ms, now_ms = self._views().state, self._clock.monotonic_ms(), self._raft.log_time_ms()
        if now_ms <= 0:
            return []
        rewinds: list[Rewind] = []
        if started_ms >= self._round_ms:
            for _ in range(CATCH_UP_CHECK_COUNT if self._is_catching_up else CHECK_COUNT):
                if (found := next(self._round, None)) is None:
                    self._round, self._is_catching_up = self._all_schedules(), False
                    break
                row = state.topics[found[0]].schedules[found[1]]
                if misplaced(state, found[0]) is None:
                    rewind = rewind_of(*found, row, now_ms=now_ms, limits=self._limits)
                    rewinds += [] if rewind is None else [rewind]
                if self._clock.monotonic_ms() >= started_ms + STEP_MS_MAX:
                    break
            self._round_ms = self._clock.monotonic_ms() + (
                CATCH_UP_CHECK_EVERY_MS if self._is_catching_up else CHECK_EVERY_MS
            )
        self._alarm.set_within(self._round_ms - started_ms)
        return rewinds

    def _all_schedules(self) -> Iterator[ScheduleName]:
        """Yields the schedules one by one. Each is looked up only when needed, so the state may change in between."""
        for topic in sorted(self._views().state.schedules.of_topics):
            name = ""
            while (found := self._views().state.topics.get(topic)) and (names := found.schedules.after(name, 1)):
                yield topic, (name := names[0])
