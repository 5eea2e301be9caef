"""Turns requests about schedules into log operations, and reads schedules for responses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from falconq_cluster.broker.api.schedules import ScheduleInfo, ScheduleSettings
from falconq_cluster.broker.delivery.results import known_config
from falconq_cluster.broker.proposals.futures import AwaitedProposals
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Cancellable, Outcome, accepted
from falconq_cluster.broker.quotas.token_quotas import Account
from falconq_cluster.broker.schedules.runs import next_run_ms, part_of, stored_message
from falconq_cluster.broker.schedules.timing import first_run_ms
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import Appended, Duplicate
from falconq_cluster.machine.commands.base import NO_DEADLINE, Done
from falconq_cluster.machine.commands.schedules import (
    DeleteSchedule,
    PauseSchedule,
    RunSchedule,
    ScheduleOperation,
    ScheduleSet,
    SetSchedule,
)
from falconq_cluster.machine.operations.homes import misplaced
from falconq_cluster.machine.state.state import TopicState

PAGE_BYTES_MAX = 1 << 20
"""A page of schedules ends once their messages have this size."""


class Schedules:
    """Serves the requests about schedules on one node. Each method raises FalconQError."""

    def __init__(
        self, proposals: Proposals, waits: AwaitedProposals, confirm_read: Callable[[int], Awaitable[None]]
    ) -> None:
        self._confirm_read = confirm_read
        self._proposals = proposals
        self._waits = waits

    async def get(self, topic: str, name: str) -> ScheduleInfo:
        """Returns the schedule as this node has it, after a refresh if it is missing there."""
        found = self._proposals.views().state.topics.get(topic)
        if found is None or name not in found.schedules:
            await self._waits.fresh()
        return self._info(topic, name)

    async def page(self, topic: str, after: str, limit: int) -> tuple[list[ScheduleInfo], bool]:
        """Returns schedules whose names follow `after`, and whether there are more."""
        if topic not in self._proposals.views().state.topics:
            await self._waits.fresh()
        names, size = self._topic(topic).schedules.after(after, limit + 1), 0
        page: list[ScheduleInfo] = []
        while len(page) < min(len(names), limit) and size < PAGE_BYTES_MAX:
            page.append(self._info(topic, names[len(page)]))
            size += len(msgspec.msgpack.encode(page[-1].message))
        return page, len(page) < len(names)

    async def put(self, topic: str, name: str, settings: ScheduleSettings, *, deadline_ms: int) -> ScheduleInfo:
        """Creates or replaces the schedule. Only another timing changes its next run."""
        limits, message = self._proposals.limits, msgspec.msgpack.encode(settings.message)
        if len(message) > limits.schedule_bytes_max:
            text = f"the message has {len(message)} bytes, and schedule_bytes_max is {limits.schedule_bytes_max}"
            raise FalconQError("body_too_large", f"{text}; schedule a reference to the data instead")
        while True:
            try:
                return await self._changed(await self._setting(topic, name, settings, deadline_ms), deadline_ms)
            except FalconQError as error:
                if error.code.code != "precondition_failed":  # Otherwise a run came first, so the next one is later.
                    raise

    async def _setting(self, topic: str, name: str, settings: ScheduleSettings, deadline_ms: int) -> SetSchedule:
        now_ms = await self._confirmed_now_ms(deadline_ms)
        next_ms, found = first_run_ms(settings.timing, now_ms), self._topic(topic)
        if found.is_dead_letters:
            raise FalconQError("bad_request", f"topic {topic!r} holds dead letters, so it can't have a schedule")
        part_of(found, name, settings.message, next_ms)  # The runs of a message that doesn't fit would all be refused.
        message, count_max = msgspec.msgpack.encode(settings.message), self._proposals.limits.schedules_max
        return SetSchedule(NO_DEADLINE, topic, name, settings.timing, settings.options, message, next_ms, count_max)

    async def delete(self, topic: str, name: str, *, deadline_ms: int) -> int:
        """Deletes the schedule, and returns the log index of the deletion."""
        outcome = await self._waits.outcome(DeleteSchedule(NO_DEADLINE, topic, name), deadline_ms)
        accepted(outcome, Done)
        return outcome.index

    async def pause(self, topic: str, name: str, *, is_paused: bool, deadline_ms: int) -> ScheduleInfo:
        """Pauses or resumes the schedule."""
        now_ms = await self._confirmed_now_ms(deadline_ms)
        row = self._info(topic, name).row
        next_ms = 0 if is_paused else next_run_ms(row, now_ms)
        operation = PauseSchedule(NO_DEADLINE, topic, name, is_paused, row.version, next_ms)
        return await self._changed(operation, deadline_ms)

    async def run(
        self, topic: str, name: str, *, key: str | None, account: Account | None = None, deadline_ms: int
    ) -> ScheduleInfo:
        """Publishes the schedule's message now. A retry with the same idempotency key publishes nothing."""
        now_ms = await self._confirmed_now_ms(deadline_ms)
        info = self._info(topic, name)
        part, routed_by = part_of(self._topic(topic), name, info.message, now_ms)
        if account is not None and account.usage is not None:
            account.usage.check(len(part.records))
            account.usage.take(1, len(part.records))
        operation = RunSchedule(NO_DEADLINE, topic, name, info.row.version, part, routed_by, key or "")
        return await self._changed(operation, deadline_ms)

    async def _confirmed_now_ms(self, deadline_ms: int) -> int:
        """Returns the log time once this node is up to date, since an operation carries what follows from both."""
        await self._confirm_read(deadline_ms)
        if (now_ms := self._proposals.raft.log_time_ms()) <= 0:
            raise FalconQError("not_ready", "this node does not know the cluster's time yet; ask another one")
        return now_ms

    async def _changed(self, operation: ScheduleOperation, deadline_ms: int) -> ScheduleInfo:
        """Proposes the operation, and returns the schedule as its entry has left it."""

        def read(outcome: Outcome) -> ScheduleInfo | FalconQError:
            result = outcome.result
            try:
                if not isinstance(result, ScheduleSet | Appended | Duplicate):
                    accepted(outcome, Done)
                is_new = isinstance(result, ScheduleSet) and result.is_new
                return self._info(operation.topic, operation.name, is_new=is_new)
            except FalconQError as error:
                return error

        def begin(done: Callable[[ScheduleInfo | FalconQError], None]) -> Cancellable:
            return self._proposals.submit(operation, deadline_ms=deadline_ms, done=lambda outcome: done(read(outcome)))

        info: ScheduleInfo | FalconQError = await self._waits.result_of(begin)
        if isinstance(info, FalconQError):
            raise info
        return info

    def _topic(self, topic: str) -> TopicState:
        views = self._proposals.views()
        if topic not in views.state.topics and (refused := misplaced(views.state, topic)) is not None:
            raise FalconQError(refused.code, refused.detail)
        known_config(views, topic)
        return views.state.topics[topic]

    def _info(self, topic: str, name: str, *, is_new: bool = False) -> ScheduleInfo:
        row = self._topic(topic).schedules.get(name)
        if row is None:
            raise FalconQError("schedule_not_found", f"topic {topic!r} has no schedule {name!r}")
        message, index = stored_message(self._proposals.views(), topic, name), self._proposals.raft.applied_index
        return ScheduleInfo(topic=topic, name=name, row=row, message=message, index=index, is_new=is_new)
