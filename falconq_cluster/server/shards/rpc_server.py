"""Serves the calls of other nodes (transport/calls.py)."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter
from typing import Any

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.pulls import PullRequest, TopicsPullRequest
from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.homes import Target
from falconq_cluster.server.broker.reads.shared_reads import SharedReads
from falconq_cluster.server.broker.settings_copies import SettingsCopy
from falconq_cluster.server.machine.commands.directory import Member, Shard, ShardState
from falconq_cluster.server.machine.operations.homes import is_foreign, is_foreign_family
from falconq_cluster.server.machine.state.sqs_queues import topic_of
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.copying import Page, page_after, resumed_position
from falconq_cluster.server.shards.directory.inspection import (
    Examination,
    FamilySize,
    add_sizes,
    examine,
    load_of,
    target_of,
)
from falconq_cluster.server.shards.follower import Follower
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport import calls
from falconq_cluster.server.shards.transport.calls import FOLLOW_WAIT_MS

LEADER_CHECK_MS = 250
"""While a shard's long poll for the directory waits here, this member checks this often that it has a leader.

A member that is cut off must quickly send the caller elsewhere, because a new family can't be used until its shard has
copied the directory.
"""
POSITION_WAIT_MS = 1500
STEP_TOPICS = 500
"""The sizes of this many topics are added up in about 3 ms."""
CANDIDATE_MS = 5000
"""A Raft group that waits to be added as a shard is forgotten once it has not called for this long."""


class RpcServer:
    """Serves calls from this node's state."""

    def __init__(self, local: LocalShard, service: Broker, follower: Follower) -> None:
        self._local = local
        self._service = service
        self._follower = follower
        self._sizes: SharedReads[list[FamilySize]] = SharedReads()
        self.handlers: dict[type, Callable[[Any], Awaitable[object]]] = {
            calls.Follow: self._follow,
            calls.Announce: self._announce,
            calls.GetStatus: self._status,
            calls.Reach: lambda _: asyncio.sleep(0),
            calls.GetPage: self._page,
            calls.GetFamilies: self._families,
            calls.Examine: self._examine,
            calls.GetTarget: self._target,
            calls.Match: self._match,
            calls.GetQueues: self._queues,
            calls.GetSettings: self._settings,
        }
        """The handler of each type of call. `Shards` (service.py) adds those of moves and of reported waits."""
        self.heard_ms: dict[str, int] = {}
        """When each shard last asked this member for the directory, by cluster id."""
        self.witness: calls.Candidate | None = None
        """The last caller whose directory proved that this shard 0 is out of date."""
        self._callers: dict[tuple[str, str, str], tuple[Member, int]] = {}
        """The members that called and were not given the directory, with the time of the last call.

        The key is (shard, cluster id, node).
        """

    async def serve(self, call: calls.Call, wait: Wait | None = None) -> object:
        """Returns the call's result. Raises: FalconQError."""
        local = self._local
        if not await local.reach(call.position, local.clock.monotonic_ms() + POSITION_WAIT_MS):
            raise FalconQError("not_ready", f"{local.name} has not copied the directory up to {call.position} yet")
        return await (
            self._watch(call, wait) if isinstance(call, calls.AwaitMessages) else self.handlers[type(call)](call)
        )

    async def _announce(self, call: calls.Announce) -> None:
        if call.last >= self._local.directory.copy.seen:
            self._follower.turn_to(call.addresses)

    async def _page(self, call: calls.GetPage) -> Page:
        await self._catch_up()
        return page_after(self._local.state, call.after)

    async def _families(self, call: calls.GetFamilies) -> list[FamilySize]:
        await self._catch_up()
        return await self.family_sizes(call.family_dots)

    async def _examine(self, call: calls.Examine) -> Examination:
        await self._catch_up()
        return examine(self._local.machine, call.families, call.family_dots)

    async def _target(self, call: calls.GetTarget) -> Target:
        await self._catch_up()
        self._local.check_home(call.topic)
        return target_of(self._local.state, call.topic)

    async def _settings(self, call: calls.GetSettings) -> SettingsCopy:
        await self._catch_up()
        self._local.check_home(call.topic)
        return self._service.copy_settings(call.topic, call.consumer)

    async def foreign_families(self) -> list[FamilySize]:
        """Returns the families that were left here by a move, or came with a backup.

        Families whose home is a lost shard are left out, because this may be their only copy.
        """
        if (layout := self._local.directory.layout) is None or self._local.is_swept:
            return []
        sizes, state = await self.family_sizes(layout.family_dots), self._local.state
        homes = (
            (size, state.directory.home_of(size.family)) for size in sizes if is_foreign_family(state, size.family)
        )
        return [size for size, number in homes if state.directory.shards[number].state is not ShardState.LOST]

    async def family_sizes(self, family_dots: int) -> list[FamilySize]:
        """Returns the families that have topics here, the largest first."""
        return await self._sizes.result(family_dots, partial(self._read_sizes, family_dots))

    async def _read_sizes(self, family_dots: int) -> list[FamilySize]:
        topics = list(dict.values(self._local.state.topics))
        sizes: dict[str, FamilySize] = {}
        for start in range(0, len(topics), STEP_TOPICS):
            if start:
                await asyncio.sleep(0)
            add_sizes(sizes, topics[start : start + STEP_TOPICS], family_dots)
        return sorted(sorted(sizes.values(), key=attrgetter("family")), key=attrgetter("bytes"), reverse=True)

    async def _catch_up(self) -> None:
        await self._service.confirm_read(self._local.clock.monotonic_ms() + POSITION_WAIT_MS)

    def candidates(self) -> list[calls.Candidate]:
        """Returns the groups that have called recently and were not given the directory."""
        since_ms, directory = self._local.clock.monotonic_ms() - CANDIDATE_MS, self._local.directory
        self._callers = {key: caller for key, caller in self._callers.items() if caller[1] >= since_ms}
        groups: dict[tuple[str, str], list[Member]] = {}
        for (name, cluster_id, _), (member, _) in sorted(self._callers.items(), key=lambda item: item[0]):
            shard = directory.shard_named(name)
            if shard is None or shard.cluster_id != cluster_id or self._local.why_unavailable():
                groups.setdefault((name, cluster_id), []).append(member)
        return [calls.Candidate(name, cluster_id, tuple(members)) for (name, cluster_id), members in groups.items()]

    def _entry_of(self, name: str) -> Shard | None:
        """Returns the shard's entry, even if it was removed."""
        entry = self._local.directory.entries.get(f"shard/{name}")
        return entry if isinstance(entry, Shard) else None

    def _shows_replacement(self, call: calls.Follow) -> bool:
        """Whether the call proves that another group has replaced this one as shard 0.

        It does if the caller has copied directory entries from that group which this one lacks.
        """
        local, shard = self._local, self._entry_of(call.shard)
        if not local.is_first or not call.root or local.state.cluster.cluster_id == call.copy.source_id:
            return False
        if local.directory.layout is None:
            return local.state.cluster.cluster_id != call.root
        # A group that is not in the directory may belong to a restore drill, which must not stop the real cluster.
        is_on_record = shard is not None and shard.cluster_id == call.cluster_id
        return is_on_record and call.copy.seen > local.position and local.why_unavailable() is None

    def _forgotten_entries(self, call: calls.Follow) -> changes.Entries:
        """Returns entries that mark the calling shard as lost, or nothing if there is no need.

        They are needed if shard 0 was restored from a backup made before the caller entered service. The caller stops
        serving once it has copied them.
        """
        local, copy, shard = self._local, call.copy, self._entry_of(call.shard)
        if copy.cluster_id != call.cluster_id or copy.source_id == local.cluster_id or copy.seen >= local.position:
            return ()
        if shard is None or (shard.state is ShardState.REMOVED and shard.number < copy.number):
            return changes.unknown_shard(local.directory, call.shard)
        is_split_off = shard.state is ShardState.SPLITTING and shard.number == copy.number
        return changes.loss(local.directory, shard) if is_split_off else ()

    async def _follow(self, call: calls.Follow) -> calls.Followed:
        local, shard = self._local, self._entry_of(call.shard)
        if self._shows_replacement(call):
            self.witness = calls.Candidate(call.shard, call.cluster_id, (call.member,))
            local.doubt()
        if shard is None or shard.cluster_id != call.cluster_id or local.why_unavailable():
            self._callers[call.shard, call.cluster_id, call.member.node] = call.member, local.clock.monotonic_ms()
            self.candidates()  # This forgets the callers that are gone.
        local.check_available()
        layout, until_ms = local.directory.layout, local.clock.monotonic_ms() + FOLLOW_WAIT_MS
        if layout is not None and call.root not in ("", layout.root):
            raise FalconQError("shard_unavailable", f"{call.shard} has the directory of another cluster")
        if layout is not None and (entries := self._forgotten_entries(call)):
            await local.try_change(entries)
            shard = self._entry_of(call.shard)
        # A group that was replaced goes on copying, because that is how it learns to stop serving.
        if layout is None or shard is None or call.cluster_id not in (shard.cluster_id, call.copy.cluster_id):
            text = f"{call.shard} with cluster id {call.cluster_id} is not in the directory"
            command = "add" if local.directory.shard_named(call.shard) is None else "accept"
            raise FalconQError("shard_unavailable", f"{text}; run 'falconq shard {command} {call.shard}'")
        is_on_record = shard.cluster_id == call.cluster_id
        if is_on_record:
            self.heard_ms[call.cluster_id] = local.clock.monotonic_ms()
            await local.try_change(changes.with_member(shard, call.member, call.present))
        after = resumed_position(call.copy, local.state.cluster.cluster_id)
        await self._await_change(after, until_ms)
        number = shard.number if is_on_record else call.copy.number
        return calls.Followed(number, page_after(local.state, after), local.machine.id_index, local.requires_tokens())

    async def _await_change(self, after: int, until_ms: int) -> None:
        """Returns when the directory has new entries, or is known to have none. Raises: not_ready."""
        local = self._local
        while local.raft.leader is not None:
            now_ms = local.clock.monotonic_ms()
            if await local.until(lambda: local.position > after, min(until_ms, now_ms + LEADER_CHECK_MS)):
                return
            if now_ms + LEADER_CHECK_MS >= until_ms:
                if await local.refresh_briefly():
                    return
                break
        raise FalconQError("not_ready", f"this member of {local.name} has no contact with a leader")

    async def _status(self, _call: calls.GetStatus) -> calls.Status:
        local, foreign = self._local, await self.foreign_families()
        topics = dict.values(local.state.topics)
        load = load_of(local.state, topics)
        return calls.Status(
            node=local.member.node,
            leader=local.raft.leader,
            is_in_service=local.why_unavailable() is None,
            copy=local.directory.copy,
            position=local.position,
            copy_age_ms=self._follower.copy_age_ms(),
            topics=len(topics),
            foreign_topics=sum(size.topics for size in foreign),
            messages=sum(topic.retained_count for topic in topics) + load.delayed,
            bytes=load.bytes,
            candidates=self.candidates(),
            version=local.state.cluster.version,
            members_count=len(local.state.cluster.members),
            is_following=self._follower.is_following,
            room=local.room(load),
        )

    async def _match(self, call: calls.Match) -> list[str]:
        if (refusal := self._service.refusal()) is not None:
            raise refusal  # This member may lack topics, so the caller must ask another one.
        state = self._local.state
        names = state.topics.matching([prefix + "*" for prefix in call.prefixes])
        return [name for name in names if not state.topics[name].is_dead_letters and not is_foreign(state, name)]

    async def _queues(self, call: calls.GetQueues) -> calls.Queues:
        await self._catch_up()
        local, state = self._local, self._local.state
        names = (name for name in state.sqs_queues.names.matching([call.prefix + "*"]) if name > call.after)
        own = [name for name in names if not is_foreign(state, topic_of(name))]
        return calls.Queues(own, local.position, local.moved_position)

    async def _watch(self, call: calls.AwaitMessages, wait: Wait | None) -> list[calls.Seen]:
        deadline_ms = self._local.clock.monotonic_ms() + call.wait_ms + POSITION_WAIT_MS
        options = PullRequest(
            topic="",
            consumer="",
            count=call.count,
            wait_ms=call.wait_ms,
            wait=wait,
            worker_info=call.worker,
            pull_id=call.pull_id,
            deadline_ms=deadline_ms,
        )
        request = TopicsPullRequest(consumers=call.consumers, options=options, only_watches=True)
        if call.pull_id:
            parts = await self._service.find_first_try([request.part(*consumer) for consumer in call.consumers])
            for topic, _ in call.consumers:
                self._local.check_home(topic)  # The topic may have moved to another shard meanwhile, with its leases.
            return [calls.Seen(part.topic, part.consumer, None, part.count) for part in parts]
        seen = await self._service.pull_topics(request)
        return [calls.Seen(each.topic, each.consumer or "", each.reason) for each in seen]
