"""The base of the leader's duties. It keeps track of the term, the outstanding commands and the alarms.

A duty only finds its next operations. It keeps no state that matters, because the next leader finds what is left to do
in the machine's state.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from falconq_cluster.server.clock import Alarm, Clock
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, encode_command
from falconq_cluster.server.raft.ports import RaftView


class Duty(ABC):
    """Proposes commands on the leader, and is idle elsewhere."""

    is_due = True
    """Whether the leader's next review asks this duty. A duty that has nothing to do until `_wake` may clear it."""
    _outstanding_max = 1
    """At most this many of the duty's commands are proposed but not yet applied (P12)."""

    def __init__(self, raft: RaftView, clock: Clock) -> None:
        self._raft, self._clock = raft, clock
        self._term = self._outstanding_count = 0
        self._alarms: list[Alarm] = []

    @abstractmethod
    def consider(self) -> None:
        """Asks for a step or sets an alarm, if this node leads. It is called whenever there may be new work."""

    @abstractmethod
    def _next_operations(self) -> Sequence[AnyOperation]:
        """Returns the operations of the next command, or none if nothing is to be proposed now."""

    def take(self) -> list[bytes]:
        """Returns the commands that the leader should append now."""
        self._follow_term()
        commands = []
        while self.is_due and self._outstanding_count < self._outstanding_max and (found := self._next_operations()):
            self._outstanding_count += 1
            commands.append(encode_command(Command("", 0, 0, list(found))))
        return commands

    def applied(self) -> None:
        """Notes that one of the duty's commands was applied, so that another may follow."""
        self._outstanding_count = max(0, self._outstanding_count - 1)
        self.consider()

    def resume(self) -> None:
        """Takes the duty up, because this node may now lead, or log time may have gone back."""
        self.consider()

    def stop(self) -> None:
        for alarm in self._alarms:
            alarm.cancel()

    def _new_alarm(self, callback: Callable[[], None]) -> Alarm:
        self._alarms.append(Alarm(self._clock, callback))
        return self._alarms[-1]

    def _wake(self) -> None:
        if self._raft.is_leader:
            self.is_due = True
            self._raft.request_step()

    def _follow_term(self) -> None:
        if self._term != self._raft.term:
            self._begin_term()

    def _begin_term(self) -> None:
        """Stops waiting for the commands of earlier terms, which may never be applied."""
        self._term, self._outstanding_count = self._raft.term, 0
