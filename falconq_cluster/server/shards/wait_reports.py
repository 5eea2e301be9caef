"""Tells a shard that the publishes of its jobs wait for room in another shard (P29, P34).

Only the shard of the full topic sees the refusal. The job's own shard needs to know of it for three reasons: to show
why its consumer waits, to recognise a circle of topics that wait for each other, and to let other keys pass one that is
paused further on. A worker repeats a refused publish, so a report that gets lost is followed by another.
"""

import asyncio
from collections.abc import Collection

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.room.waits import REMEMBERED_MS, WAITS_MAX, RoomWait, RoomWaits
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.operations.pauses import can_pause_keys, momentary_pause
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import PROBE_MS, ReportWaits, WaitReport
from falconq_cluster.server.shards.transport.peers import Peers

REPORT_GAP_MS = 250
"""After a call, a node collects further reports for that shard for this long."""
FAILURE_GAP_MS = 2000
"""The same after a failed call."""


class WaitReports:
    """Sends this node's reports, and acts on those of other shards."""

    def __init__(self, local: LocalShard, peers: Peers, waits: RoomWaits) -> None:
        self._local, self._peers, self._waits = local, peers, waits
        self._unsent: dict[int, dict[object, WaitReport]] = {}
        self._senders: dict[int, asyncio.Task[None]] = {}
        """Both are keyed by the shard's number. Each shard has its own task, so one that hangs delays no other."""
        self._is_closed = False

    def send(self, wait: RoomWait, paused_keys: Collection[str]) -> None:
        """Queues a report for the shard of the wait's source."""
        if wait.source is None or self._is_closed:
            return
        number = self._local.directory.shard_of(wait.source[0])
        unsent = self._unsent.setdefault(number, {})
        for key in paused_keys or (None,):
            if len(unsent) < WAITS_MAX:
                unsent[wait.name, key] = WaitReport(wait, key)
        if number not in self._senders:
            self._senders[number] = asyncio.create_task(self._send_all(number))

    async def _send_all(self, number: int) -> None:
        """Sends the reports for one shard, and reports a wait once more if its topic then has room."""
        local, sent = self._local, dict[object, tuple[RoomWait, int]]()
        try:
            while (sent or number in self._unsent) and (shard := local.directory.shards.get(number)):
                now_ms, reports = local.clock.monotonic_ms(), list(self._unsent.pop(number, {}).values())
                sent |= {each.wait.name: (each.wait, now_ms + REMEMBERED_MS) for each in reports}
                for wait, end_ms in list(sent.values()):
                    if has_room := self._waits.has_room(wait.target, wait.limit):
                        reports.append(WaitReport(replace(wait, has_room=True), None))
                    if has_room or end_ms <= now_ms:
                        del sent[wait.name]
                try:
                    if reports:
                        await self._peers.call(shard, ReportWaits(reports=tuple(reports)), type(None), PROBE_MS)
                except FalconQError:
                    await local.rest(FAILURE_GAP_MS)
                else:
                    await local.rest(REPORT_GAP_MS)
        finally:
            del self._senders[number]
            self._unsent.pop(number, None)

    async def receive(self, call: ReportWaits) -> None:
        """Raises: not_ready or shard_unavailable, so that the caller tries a member that can act on the reports."""
        local = self._local
        await local.catch_up()
        state, pauses = local.state, []
        for report in call.reports:
            name, consumer_name = report.wait.source or ("", "")
            topic = None if misplaced(state, name) else state.topics.get(name)
            if topic is None or (consumer := topic.consumers.get(consumer_name)) is None:
                continue
            self._waits.record(report.wait)
            if report.paused_key is not None and can_pause_keys(state, topic, consumer):
                pauses.append(momentary_pause(name, consumer_name, report.paused_key))
        if pauses:
            await local.propose_all(pauses, local.deadline_ms())

    def close(self) -> None:
        self._is_closed = True
        for sender in self._senders.values():
            sender.cancel()
