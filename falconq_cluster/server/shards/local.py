"""This node's shard, for asynchronous code: its state, its engine, and waiting for its copy of the directory."""

import asyncio
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from msgspec.structs import astuple

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import check_home
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.homes import Homes
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.capacity import limits_within
from falconq_cluster.server.machine.commands.cluster import RaiseIds
from falconq_cluster.server.machine.commands.directory import (
    NOWHERE,
    ChangeDirectory,
    DirectoryOperation,
    Entry,
    Member,
)
from falconq_cluster.server.machine.commands.imports import ImportOperation
from falconq_cluster.server.machine.events import DirectoryChanged, Event
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.operations.directory import OUTDATED
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.raft.fresh_ids import fresh_id_index
from falconq_cluster.server.raft.ports import EventLog, RaftView
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.directory.copying import PAGE_ENTRIES_MAX
from falconq_cluster.server.shards.directory.inspection import Load
from falconq_cluster.server.shards.transport.calls import CALL_MS


class LocalShard(AsyncEngine):
    """One member's view of its shard."""

    def __init__(
        self,
        engine: BrokerEngine,
        loop: asyncio.AbstractEventLoop,
        *,
        name: str,
        member: Member,
        spare_bytes: Callable[[], int] = lambda: sys.maxsize,
        check_indexes: Callable[[], Iterator[int]] = lambda: iter(()),
        log_event: EventLog = lambda *_, **__: None,
    ) -> None:
        """The member's `shard_address` is empty if other shards can't connect to this node."""
        super().__init__(engine, loop)
        self.name = name
        self.member = member
        self.requires_tokens: Callable[[], bool] = lambda: False
        """Returns whether this node knows that its cluster requires tokens."""
        self.first_shard_requires_tokens = False
        """Whether the member of shard 0 has said so, from which this node has last copied the directory."""
        self.spare_bytes = spare_bytes
        """Returns how many message bytes a move may add to each member. It is negative if there is no room."""
        self.check_indexes = check_indexes
        """Starts a stepwise check of the indexes of the store's LevelDB tables (`Store.check_indexes`)."""
        self.log_event = log_event
        self.clock = engine.clock
        self.auto_create = engine.limits.auto_create
        self.pull_bytes_max = engine.limits.pull_bytes_max
        self.has_shards = False
        """Whether requests need routing. It is False in a cluster that has only shard 0."""
        self.position = self.moved_position = 0
        self.cluster_id = ""
        """The group's id as of the last change of the directory."""
        self._fenced: set[str] = set()
        self._doubted_serial: int | None = None
        self.is_swept = False
        """Whether this group is known to have no topics that belong elsewhere."""
        self.on_change: Callable[[], None] = lambda: None
        self._changed = asyncio.Event()
        engine.listen(self.refresh, frozenset((DirectoryChanged,)))
        self.refresh()

    @property
    def state(self) -> State:
        """The state is read-only, and is valid until the caller's next await."""
        return self._engine.machine.state

    @property
    def directory(self) -> Directory:
        return self.state.directory

    @property
    def raft(self) -> RaftView:
        return self._engine.raft

    @property
    def is_first(self) -> bool:
        return self.name == FIRST_SHARD

    @property
    def machine(self) -> Machine:
        return self._engine.machine

    def present_members(self) -> tuple[str, ...] | None:
        """Returns the group's members and learners, or None unless this node leads, and so knows them for sure."""
        record = self.state.cluster
        learners = () if record.changes is None else record.changes.addresses
        return (*record.members, *learners) if self.raft.is_leader else None

    def deadline_ms(self) -> int:
        """Returns a fresh deadline for one call or proposal.

        The request's own deadline is not used, because waiting for a hung shard may already have used it up.
        """
        return self.clock.monotonic_ms() + CALL_MS

    def room(self, used: Load) -> Load:
        """Returns the capacity that the shard has left, given the load that it already has."""
        own = self._engine.limits
        most = limits_within(self.machine.limits, own.capacity)
        limits = most.topics_max, most.delayed_max, most.held_max, most.dedupe_max, own.schedules_max
        counts = (limit - count for limit, count in zip(limits, astuple(used)[1:], strict=True))
        return Load(self.spare_bytes(), *counts)

    async def catch_up(self) -> None:
        """Waits until this member has applied all of its shard's commits. Raises: not_ready, shard_unavailable."""
        if not await self.refresh_briefly():
            raise FalconQError("not_ready", f"this member of {self.name} has no contact with a leader; retry")
        self.check_available()

    def watch_entries(self, listener: Callable[[Applied], None] | None) -> None:
        self._engine.on_entry = listener

    def use_homes(self, homes: Homes) -> None:
        self._engine.homes = homes

    def refresh(self, _events: Sequence[Event] = ()) -> None:
        """Handles a change of the directory, and wakes the tasks that wait for one."""
        directory = self.directory
        self.has_shards = directory.layout is not None or not self.is_first or self.is_doubted
        self.cluster_id = self.state.cluster.cluster_id
        # If a family's move was abandoned, its target may still hold copied topics, which must be deleted. So
        # `is_swept` is reset whenever a family stops moving.
        is_lifted, self._fenced = not self._fenced <= directory.moving.keys(), set(directory.moving)
        self.is_swept = self.is_swept and self.moved_position == directory.moved_position and not is_lifted
        self.position, self.moved_position = directory.position, directory.moved_position
        self.on_change()
        self._changed.set()
        self._changed = asyncio.Event()

    def doubt(self) -> None:
        """Makes this member of shard 0 stop serving at once, before its log records that the group was replaced."""
        if not self.is_doubted:
            self._doubted_serial = self.directory.copy.serial
            self.refresh()

    @property
    def is_doubted(self) -> bool:
        return self._doubted_serial is not None and self._doubted_serial == self.directory.copy.serial

    @property
    def _awaits_state(self) -> bool:
        """Whether the state is empty because of a repair or a new disk, so that it says nothing about the group."""
        return self.raft.is_repairing or (not self.state.cluster.cluster_id and self.raft.leader is not None)

    def check_state(self) -> None:
        """Raises: not_ready, which sends clients to another member, while this one waits for its data."""
        if self._awaits_state:
            raise FalconQError("not_ready", f"this member of {self.name} has not copied its data yet; ask another one")

    def why_unavailable(self) -> str | None:
        """Returns why this group does not serve as a shard, and how to fix that, or None if it does."""
        name = self.name
        if not self.has_shards or (self.state.shard_number != NOWHERE and not self.is_doubted):
            return None
        if self._awaits_state:
            return f"this member of {name} has not copied its data yet; ask another one"
        if self.directory.layout is None and self.raft.leader is None and not self.is_doubted:
            text = f"this member of {name} has no data and no leader: start the other members"
            return f"{text}, or run 'falconq node recover' if a majority has lost its data"
        if self.is_first:
            text = f"{name} was restored or replaced, and may not know where topics live"
            return f"{text}: run 'falconq shard adopt', unless another {name} serves"
        if self.directory.layout is None:
            text = f"this group is not in the directory of shards: run 'falconq shard add {name}'"
            return f"{text}, or 'falconq shard accept {name}' if it replaces a shard of that name"
        return f"the directory does not name this group as {name}: run 'falconq shard accept {name}'"

    def check_available(self) -> None:
        """Raises: shard_unavailable, or not_ready if only this member can't serve."""
        if (reason := self.why_unavailable()) is not None:
            self.check_state()
            raise FalconQError("shard_unavailable", reason, details={"shard": self.name})

    def check_home(self, topic: str) -> None:
        """Raises: wrong_shard, family_moving or shard_unavailable, unless this shard serves the topic."""
        check_home(self._engine.views(), topic)

    async def until(self, is_done: Callable[[], bool], deadline_ms: int | None) -> bool:
        """Waits for a condition on the directory, and returns whether it holds."""
        if not is_done():
            with suppress(TimeoutError):
                left_s = None if deadline_ms is None else (deadline_ms - self.clock.monotonic_ms()) / 1000
                async with asyncio.timeout(left_s):
                    while not is_done():
                        await self._changed.wait()
        return is_done()

    async def until_or_cut_off(self, is_done: Callable[[], bool], deadline_ms: int) -> bool:
        """Waits as `until` does, but gives up once this node is unfit to serve, so that the client can try another."""
        await self.until(lambda: is_done() or self.raft.unfit is not None, deadline_ms)
        return is_done()

    async def reach(self, position: int, deadline_ms: int) -> bool:
        """Waits until this node has copied the directory up to the change `position`, and returns whether it has."""
        return await self.until_or_cut_off(lambda: self.position >= position, deadline_ms)

    async def commit(self, operation: DirectoryOperation | ImportOperation | RaiseIds, deadline_ms: int = 0) -> None:
        """Raises: FalconQError."""
        await self.apply(operation, deadline_ms or self.deadline_ms())

    async def raise_ids(self, id_index: int | None) -> None:
        """Makes this shard's new ids higher than those of another shard, whose families may come here (P14).

        `id_index` is the upper bound of that shard's ids, or None if it is unknown. Shard 0 sends its own bound along
        with the directory, so that the other shards can raise their ids too.
        Raises: FalconQError.
        """
        own = self.machine.id_index
        if id_index is None:
            id_index = fresh_id_index(own, self.clock.wall_ms(), self._engine.random_bytes)
        if id_index > own:
            await self.commit(RaiseIds(NO_DEADLINE, id_index))

    async def try_change(self, entries: Sequence[Entry], deadline_ms: int = 0) -> bool:
        """Changes the directory, and returns False if the entries are outdated. Raises: FalconQError."""
        try:
            if entries:
                await self.commit(ChangeDirectory(NO_DEADLINE, tuple(entries)), deadline_ms)
        except FalconQError as error:
            if error.code.code != OUTDATED.code:
                raise
            return False
        return True

    async def change(self, plan: Callable[[Directory], Sequence[Entry]]) -> None:
        """Plans and applies a change, and retries if another change came first. Raises: FalconQError."""
        while not await self.try_change(plan(self.directory)):
            pass  # The refusal came from the log, so this node has the other change by now.

    async def change_all(self, plan: Callable[[Directory], Sequence[Entry]]) -> None:
        """Applies a plan in as many changes as its size requires. Raises: FalconQError."""
        last = None
        while entries := tuple(plan(self.directory))[:PAGE_ENTRIES_MAX]:
            if entries == last:
                raise refused(OUTDATED.detail)
            last = entries
            await self.try_change(entries)
