"""Turns requests about schedules into log operations, and reads schedules for responses."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import chain, islice

import msgspec
from msgspec.structs import astuple, replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.publish import KEEP_OUTCOME_MS
from falconq_cluster.server.broker.api.schedules import ScheduleAccount, ScheduleInfo, ScheduleSettings, keeps_skipping
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import check_home, known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import ProposalResult, accepted
from falconq_cluster.server.broker.quotas.token_quotas import SHARE, Account, Usages
from falconq_cluster.server.broker.room.disclosure import for_writer
from falconq_cluster.server.broker.schedules.cron import check_steps
from falconq_cluster.server.broker.schedules.runs import next_run_ms, part_of, spans_of, stored_message
from falconq_cluster.server.broker.schedules.skipping import CONSUMERS_ASKED_MAX, awaited_job, is_skipping
from falconq_cluster.server.broker.schedules.timing import first_run_ms
from falconq_cluster.server.broker.topic_defaults import CreateTopic
from falconq_cluster.server.machine.commands.append import Appended, Duplicate
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done
from falconq_cluster.server.machine.commands.schedules import (
    ANY_SCHEDULE,
    NO_SCHEDULE,
    DeleteSchedule,
    DeleteScheduleVersion,
    PauseSchedule,
    RunSchedule,
    ScheduleOperation,
    ScheduleOwner,
    ScheduleSet,
    SetKeptSchedule,
    SetSchedule,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, EXISTING_VERSION, MISSING_VERSION
from falconq_cluster.server.machine.format.topic_rows import ScheduleRow
from falconq_cluster.server.machine.operations.homes import is_foreign, misplaced
from falconq_cluster.server.machine.state.leases_in_flight import InFlightCount
from falconq_cluster.server.machine.state.state import TopicState, new_topic

PAGE_BYTES_MAX = 1 << 20
"""A page of schedules ends once their messages have this size."""
ASKING_BYTES = 10_000
"""Each lookup of a skipping schedule's last job, one per consumer, counts as this many bytes of a page."""
STEP_SCHEDULES = 500


class Schedules:
    """Serves the requests about schedules on one node. Each method raises FalconQError.

    `if_version` is the version that the schedule must have, or else `ANY_VERSION` (no condition), `EXISTING_VERSION`
    (it must exist) or `MISSING_VERSION` (it must not).
    """

    def __init__(
        self,
        engine: BrokerEngine,
        waits: AsyncEngine,
        confirm_read: Callable[[int], Awaitable[None]],
        create_topic: CreateTopic,
    ) -> None:
        self._create_topic = create_topic
        self._confirm_read = confirm_read
        self._engine = engine
        self._waits = waits

    def charge_runs_to(self, usages: Usages) -> None:
        """Makes each run that this node proposes as the leader use up the publish rate of the schedule's token."""
        self._engine.upkeep.schedule_shares.charge = usages.charge

    @property
    def count(self) -> int:
        """The number of schedules in this shard."""
        return self._engine.views().state.schedules.count

    async def get(self, topic: str, name: str) -> ScheduleInfo:
        """Returns the schedule as this node has it, after a refresh if it is missing there."""
        found = self._engine.views().state.topics.get(topic)
        if found is None or name not in found.schedules:
            await self._waits.confirm_unless_cut_off()
        return self._info(topic, name)

    async def page(self, topic: str, after: str, limit: int) -> tuple[list[ScheduleInfo], bool]:
        """Returns schedules whose names follow `after`, and whether there are more."""
        if topic not in self._engine.views().state.topics:
            await self._waits.confirm_unless_cut_off()
        names, size = self._topic(topic).schedules.after(after, limit + 1), 0
        page: list[ScheduleInfo] = []
        while len(page) < min(len(names), limit) and size < PAGE_BYTES_MAX:
            page.append(self._info(topic, names[len(page)]))
            size += self._cost_bytes(page[-1])
        return page, len(page) < len(names)

    def _cost_bytes(self, info: ScheduleInfo) -> int:
        asked_count = min(len(self._topic(info.topic).consumers), CONSUMERS_ASKED_MAX) + 1
        return len(msgspec.msgpack.encode(info.message)) + is_skipping(info.row) * asked_count * ASKING_BYTES

    async def of_all_topics(
        self, is_shown: Callable[[str, str, ScheduleRow], bool], offset: int, limit: int
    ) -> tuple[list[ScheduleInfo], int]:
        """Returns a page of this shard's schedules, and their number. Those that keep skipping come first."""
        state, examined_count = self._engine.views().state, 0
        names: dict[bool, list[tuple[str, str]]] = {True: [], False: []}
        for topic in sorted(state.schedules.of_topics):
            if (found := state.topics.get(topic)) is None or is_foreign(state, topic):
                continue
            for name in list(found.schedules.sorted_names):
                if (row := found.schedules.get(name)) is not None and is_shown(topic, name, row):
                    names[keeps_skipping(row)].append((topic, name))
                examined_count += 1
                if not examined_count % STEP_SCHEDULES:
                    await self._waits.rest(0)
        page, size = [], 0
        for topic, name in islice(chain(names[True], names[False]), offset, offset + limit):
            with suppress(FalconQError):  # It was deleted meanwhile.
                page.append(self._info(topic, name))
                size += self._cost_bytes(page[-1])
            if size >= PAGE_BYTES_MAX:
                size = 0
                await self._waits.rest(0)
        return page, len(names[True]) + len(names[False])

    def of_token(self, token: str, after: tuple[str, str], limit: int) -> list[tuple[str, str]]:
        """Returns the topics and names of the token's first schedules in this shard that follow `after`."""
        state, owner = self._engine.views().state, ScheduleOwner(token)
        found: list[tuple[str, str]] = []
        for topic in sorted(topic for topic, owners in state.schedules.of_topics.items() if owner in owners):
            if topic >= after[0] and not is_foreign(state, topic):
                rows = state.topics[topic].schedules
                names = rows.after(after[1] if topic == after[0] else "", len(rows))
                found += islice(((topic, name) for name in names if rows[name].owner == owner), limit - len(found))
            if len(found) == limit:
                break
        return found

    def check_size(self, settings: ScheduleSettings) -> None:
        """Raises: body_too_large."""
        size = len(msgspec.msgpack.encode(astuple(settings.message)[:-1]))
        size_max = self._engine.limits.schedule_bytes_max
        if size > size_max:
            text = f"the message has {size} bytes, and schedule_bytes_max is {size_max}"
            raise FalconQError("body_too_large", f"{text}; schedule a reference to the data instead")

    async def put(
        self,
        topic: str,
        name: str,
        settings: ScheduleSettings,
        *,
        account: ScheduleAccount | None = None,
        if_version: int = ANY_VERSION,
        deadline_ms: int,
    ) -> ScheduleInfo:
        """Creates or replaces the schedule, which `account` then owns. Its next run changes only if its timing does."""
        self.check_size(settings)
        limits = self._engine.limits
        while True:
            now_ms = await self._confirmed_now_ms(deadline_ms)
            if self._engine.would_create(topic) and misplaced(self._engine.views().state, topic) is None:
                # A schedule that would be refused must not leave a topic behind.
                row = limits.new_topic_row(wants_work_queue=settings.wants_work_queue)
                future = new_topic(topic, row, InFlightCount())
                self._setting(future, name, settings, account, if_version, now_ms=now_ms)
                await self._create_topic(topic, deadline_ms, wants_work_queue=settings.wants_work_queue)
            operation = self._setting(self._topic(topic), name, settings, account, if_version, now_ms=now_ms)
            try:
                return await self._changed(operation, deadline_ms)
            except FalconQError as error:
                if error.code.code != "precondition_failed":  # Retry if a run or a change came first.
                    raise

    def _setting(
        self,
        found: TopicState,
        name: str,
        settings: ScheduleSettings,
        account: ScheduleAccount | None,
        if_version: int,
        *,
        now_ms: int,
    ) -> SetSchedule:
        timing, limits = settings.timing, self._engine.limits
        next_ms, topic = first_run_ms(timing, now_ms), found.name
        if found.is_dead_letters:
            raise FalconQError("bad_request", f"topic {topic!r} holds dead letters, so it can't have a schedule")
        # This raises if the topic lacks the message's partition or priority, which would make every run fail.
        part_of(found, name, settings.message, next_ms)
        row = found.schedules.get(name)
        expected = _expected_version(row, if_version)
        if row is None or row.timing.cron != timing.cron:  # A stored schedule can be set again with its expression.
            check_steps(timing.cron)
        if row is not None and timing.cron and (spans := spans_of(row)) and max(last for _, last in spans) >= next_ms:
            kept = [span for span in spans if span[1] - span[0] <= limits.schedule_hold_ms_max]
            next_ms = next_run_ms(timing, now_ms, spans=kept)
        head = NO_DEADLINE, topic, name, timing, settings.options
        if settings.keep_ms > limits.keep_outcome_ms_max:
            text = (
                f"field 'keepOutcomeMs' is {settings.keep_ms}, and keep_outcome_ms_max is {limits.keep_outcome_ms_max}"
            )
            raise bad_field("keepOutcomeMs", text)
        message = msgspec.msgpack.encode(replace(settings.message, quotas=account and account.quotas))
        owner = None if account is None else account.owner
        fields = *head, message, next_ms, limits.schedules_max, owner, self._share(account), expected
        keep_ms = settings.keep_ms
        if settings.keeps_outcome and not (keep_ms or found.later.keep_outcome_ms):
            keep_ms = min(KEEP_OUTCOME_MS, limits.keep_outcome_ms_max)
        return SetKeptSchedule(*fields, keep_ms=keep_ms)

    def _share(self, account: ScheduleAccount | None) -> int:
        """Returns how many schedules the token may have.

        A token with quotas may use 8/9 of what other tokens have left of `schedules_max`.
        """
        limits, index = self._engine.limits, self._engine.views().state.schedules
        most = index.count + limits.schedules_max + 1
        if account is None or account.quotas is None:
            return most
        if account.is_limited:
            free_count = max(limits.schedules_max - index.count, 0) + index.count_of(account.owner)
            most = -(-free_count * SHARE // (SHARE + 1))
        return min(most, limits.token_schedules_max or most)

    async def delete(self, topic: str, name: str, *, if_version: int = ANY_VERSION, deadline_ms: int) -> int:
        """Deletes the schedule, and returns the log index of the deletion."""
        operation = DeleteSchedule(NO_DEADLINE, topic, name)
        if if_version not in (ANY_VERSION, EXISTING_VERSION):
            await self._confirm_read(deadline_ms)
            expected = _expected_version(self._info(topic, name).row, if_version)
            operation = DeleteScheduleVersion(NO_DEADLINE, topic, name, expected)
        return await self._waits.apply(operation, deadline_ms)

    async def pause(
        self, topic: str, name: str, *, is_paused: bool, if_version: int = ANY_VERSION, deadline_ms: int
    ) -> ScheduleInfo:
        """Pauses or resumes the schedule."""
        now_ms = await self._confirmed_now_ms(deadline_ms)
        row = self._info(topic, name).row
        _expected_version(row, if_version)
        next_ms = 0 if is_paused else next_run_ms(row.timing, now_ms, anchor_ms=row.next_ms, spans=row.spans)
        operation = PauseSchedule(NO_DEADLINE, topic, name, is_paused, row.version, next_ms)
        info = await self._changed(operation, deadline_ms)
        if row.is_paused != is_paused:
            return info
        return replace(
            info, unchanged="the schedule was already paused" if is_paused else "the schedule was not paused"
        )

    async def run(
        self,
        topic: str,
        name: str,
        *,
        key: str | None,
        account: Account | None = None,
        if_version: int = ANY_VERSION,
        deadline_ms: int,
    ) -> ScheduleInfo:
        """Publishes the schedule's message now. A retry with the same idempotency key publishes nothing."""
        now_ms = await self._confirmed_now_ms(deadline_ms)
        info = self._info(topic, name)
        _expected_version(info.row, if_version)
        part, routed_by = part_of(self._topic(topic), name, info.message, now_ms)
        if account is not None and account.usage is not None:
            account.usage.check(len(part.records))
            account.usage.take(1, len(part.records))
        operation = RunSchedule(NO_DEADLINE, topic, name, info.row.version, part, routed_by, key or "")
        try:
            return await self._changed(operation, deadline_ms)
        except FalconQError as error:
            if account is None:
                raise
            raise for_writer(error, account.sees) from None

    async def _confirmed_now_ms(self, deadline_ms: int) -> int:
        """Catches up with the leader and returns the log time, because operations depend on the state and the time."""
        await self._confirm_read(deadline_ms)
        self._engine.thaw()
        if (now_ms := self._engine.raft.log_time_ms()) <= 0:
            raise FalconQError("not_ready", "this node does not know the cluster's time yet; ask another one")
        return now_ms

    async def _changed(self, operation: ScheduleOperation, deadline_ms: int) -> ScheduleInfo:
        """Proposes the operation, and returns the schedule as its entry has left it."""

        def read(applied: ProposalResult) -> ScheduleInfo:
            if not isinstance(result := applied.result, ScheduleSet | Appended | Duplicate):
                accepted(applied, Done)
            return self._info(operation.topic, operation.name, is_new=isinstance(result, ScheduleSet) and result.is_new)

        info = await self._waits.propose_and_read(operation, deadline_ms, read)
        if isinstance(info, FalconQError):
            raise info
        return info

    def _topic(self, topic: str) -> TopicState:
        views = self._engine.views()
        if topic not in views.state.topics:
            check_home(views, topic)
        return known_topic(views, topic)

    def _info(self, topic: str, name: str, *, is_new: bool = False) -> ScheduleInfo:
        row = self._topic(topic).schedules.get(name)
        if row is None:
            raise FalconQError("schedule_not_found", f"topic {topic!r} has no schedule {name!r}")
        message, index = stored_message(self._engine.views(), topic, name), self._engine.raft.applied_index
        raft = self._engine.raft
        awaited = awaited_job(self._engine.views().jobs(raft.elapsed_ms(), raft.log_time_ms()), self._topic(topic), row)
        return ScheduleInfo(
            topic=topic, name=name, row=row, message=message, index=index, is_new=is_new, awaited=awaited
        )


def _expected_version(row: ScheduleRow | None, if_version: int) -> int:
    """Checks `if_version`, and returns the version that the operation must expect. Raises: precondition_failed."""
    if if_version == ANY_VERSION:
        return ANY_SCHEDULE
    if row is None and if_version == MISSING_VERSION:
        return NO_SCHEDULE
    if row is not None and if_version in (EXISTING_VERSION, row.version):
        return row.version
    why = "does not exist" if row is None else "exists" if if_version == MISSING_VERSION else "has another ETag"
    raise FalconQError("precondition_failed", f"the schedule {why}, so the request's condition is false")
