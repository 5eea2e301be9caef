"""Single publishes of one loop iteration: those for one level of a partition share an operation and a waiter.

Rules:
- Each has the outcome that it would have had alone, after the outbox had merged it with the others.
- A publish that a rate quota counts, or that has to be routed again (P16), is proposed alone.
- An operation is withdrawn only when all its publishers are gone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import structlog

from falconq_cluster.broker.api.messages import Published
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Outcome, Waiter, accepted
from falconq_cluster.broker.publishing import Composer, is_misrouted, published_each
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import Append, Appended
from falconq_cluster.machine.commands.base import NO_DEADLINE
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.settings import TopicConfig

Done = Callable[[Published | FalconQError], None]


class SinglePublish:
    """One message, until it has its answer."""

    __slots__ = ("done", "group", "record")

    def __init__(self, group: _Group, record: bytes, done: Done) -> None:
        self.group = group
        self.record = record
        self.done: Done | None = done
        """None once its publisher is gone."""

    def cancel(self) -> None:
        """It gets no answer."""
        self.done = None
        group = self.group
        if group.waiter is not None and not any(each.done for each in group.members):
            group.waiter.cancel()


class SinglePublishes:
    """Collects the plain publishes of one node, and proposes them in the next loop iteration."""

    def __init__(self, proposals: Proposals, composer: Composer) -> None:
        self._proposals = proposals
        self._composer = composer
        self._open: dict[tuple[str, tuple[int, int]], _Group] = {}
        """(topic, (partition, level)) -> the group that takes more messages."""
        self._groups: list[_Group] = []

    def begin(
        self,
        topic: str,
        message: bytes,
        priority: str | int | None,
        partition_key: str | None,
        *,
        deadline_ms: int,
        done: Done,
    ) -> SinglePublish | None:
        """`done` is called later, once. None when the topic is not known here. Raises: unknown_priority."""
        config = self._proposals.topic_config(topic)
        if config is None:
            return None
        place = self._composer.place_of(topic, priority, partition_key, config)
        record = pack_record(message, partition_key)
        group = self._open.get((topic, place))
        if group is None or group.config is not config or not group.count_left or len(record) > group.bytes_left:
            if not self._groups:
                self._proposals.clock.call_later(0, self._propose)
            group = self._open[topic, place] = _Group(self._proposals, topic, config, place, deadline_ms)
            self._groups.append(group)
        group.count_left -= 1
        group.bytes_left -= len(record)
        publish = SinglePublish(group, record, done)
        group.members.append(publish)
        return publish

    def _propose(self) -> None:
        groups, self._groups, self._open = self._groups, [], {}
        for group in groups:
            group.propose()


class _Group:
    """Publishes that become one record batch; the deadline is that of the first."""

    def __init__(
        self, proposals: Proposals, topic: str, config: TopicConfig, place: tuple[int, int], deadline_ms: int
    ) -> None:
        self._proposals, self._topic, self._place, self._deadline_ms = proposals, topic, place, deadline_ms
        self.config = config
        self.count_left = 1 if proposals.rates.limits(topic) else proposals.limits.merge_count_max
        self.bytes_left = proposals.limits.merge_bytes_max
        self.members: list[SinglePublish] = []
        self.waiter: Waiter | None = None

    def propose(self) -> None:
        members = self.members = [each for each in self.members if each.done is not None]
        if not members:
            return
        records, may_create = b"".join([each.record for each in members]), self._proposals.limits.auto_create
        append = Append(
            NO_DEADLINE, self._topic, *self._place, len(members), records, may_create, self.config.partitions
        )
        try:
            self.waiter = self._proposals.submit(append, deadline_ms=self._deadline_ms, done=self._ended)
        except FalconQError as error:
            self._ended(Outcome(error))
        else:
            self.waiter.keeps_route = len(members) > 1

    def _ended(self, outcome: Outcome) -> None:
        members, self.members, self.waiter = self.members, [], None
        if len(members) > 1 and is_misrouted(outcome):
            for member in members:  # The outbox routes appends of one message again by itself.
                member.group = _Group(self._proposals, self._topic, self.config, self._place, self._deadline_ms)
                member.group.members.append(member)
                member.group.propose()
            self._proposals.outbox.partitions_changed(self._topic)
            return
        results: Sequence[Published | FalconQError]
        try:
            results = published_each(accepted(outcome, Appended), outcome.index, self.config.levels)
        except FalconQError as error:
            results = [error] * len(members)
        for member, result in zip(members, results, strict=True):
            try:
                if member.done is not None:
                    member.done(result)
            except Exception:  # noqa: BLE001  # One publisher's defect must not keep the others from their answers.
                structlog.get_logger().exception("waiter_failed", index=outcome.index)
