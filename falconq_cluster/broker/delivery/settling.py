"""Proposes a request that acknowledges, nacks, rejects, extends or releases leases."""

from __future__ import annotations

from collections.abc import Callable

from falconq_cluster.broker.api.messages import Settled, SettleRequest
from falconq_cluster.broker.delivery.lease_ids import Settlement, as_ranges
from falconq_cluster.broker.delivery.results import known_config
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Outcome, Pending, Waiter, accepted
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.deliver import AckRanges, LeaseSettled


class Settling(Pending[Settled | FalconQError]):
    """One such request. It is proposed at once, so a pull that starts afterwards sees its effect."""

    __slots__ = ("_levels", "_proposals", "_request", "_settlement", "_waiter")

    def __init__(
        self, proposals: Proposals, request: SettleRequest, done: Callable[[Settled | FalconQError], None]
    ) -> None:
        super().__init__(done)
        self._proposals = proposals
        self._request = request
        self._levels: tuple[str, ...] = ()
        self._settlement: Settlement | None = None
        """It stays None for acknowledgements that travel as ranges."""
        self._waiter: Waiter | None = None
        if proposals.topic_config(request.topic) is None:
            proposals.freshness.when_fresh(lambda _is_sure: self._begin())  # The topic may be new.
        else:
            self._begin()

    def _given_up(self) -> None:
        if self._waiter is not None:
            self._waiter.cancel()

    def _begin(self) -> None:
        if self.done is None:
            return
        proposals, request, views = self._proposals, self._request, self._proposals.views()
        try:
            self._levels = known_config(views, request.topic).levels
            if views.version >= AckRanges.since and (ranges := as_ranges(request)) is not None:
                self._waiter = proposals.submit(ranges, deadline_ms=request.deadline_ms, done=self._applied)
                return
            settlement = self._settlement = Settlement(request, self._levels, views.version)
            if not settlement.items:
                self.finish(settlement.settled(None, proposals.raft.applied_index))
                return
            self._waiter = proposals.submit(settlement.operation(), deadline_ms=request.deadline_ms, done=self._applied)
            self._waiter.may_merge = True
        except FalconQError as error:
            self.finish(error)

    def _applied(self, outcome: Outcome) -> None:
        try:
            result = accepted(outcome, LeaseSettled)
        except FalconQError as error:
            self.finish(error)
            return
        metrics, topic, settlement = self._proposals.metrics, self._request.topic, self._settlement
        if settlement is not None:
            metrics.count_settled(topic, settlement.items, {index for index, _, _ in result.failed})
        else:
            metrics.count_acked(topic, result.ok_count)
            if not result.failed:
                self.finish(Settled(ok_count=result.ok_count, failed=[], index=outcome.index))
                return
            settlement = Settlement(self._request, self._levels)
        self.finish(settlement.settled(result, outcome.index))
