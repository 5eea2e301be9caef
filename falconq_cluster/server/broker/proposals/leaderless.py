"""How long a node has been without a leader: after a while, operations are refused instead of waiting for one."""

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.proposals.proposer import Proposer
from falconq_cluster.server.clock import Alarm, Clock


class Leaderless:
    """Ends the waiting operations of a proposer after `no_leader_wait_ms`."""

    def __init__(self, proposer: Proposer, clock: Clock, limits: BrokerLimits) -> None:
        self._proposer = proposer
        self._limits = limits
        self._alarm = Alarm(clock, self._refuse)
        self.is_too_long = False

    def observe(self, leader: str | None) -> None:
        """Called whenever leadership may have changed."""
        if leader is not None:
            self.stop()
        elif not self.is_too_long:
            self._alarm.set_within(self._limits.no_leader_wait_ms)

    def stop(self) -> None:
        self._alarm.cancel()
        self.is_too_long = False

    def _refuse(self) -> None:
        self.is_too_long = True
        text = f"there has been no leader for {self._limits.no_leader_wait_ms} ms; nothing was applied"
        self._proposer.refuse_waiting(lambda: self._limits.no_leader(text))
