"""The leader's proposal queue: which commands enter the log, and in which order.

Rules:
- An origin numbers the commands of each of its sessions (*epochs*). Within one Raft term, the leader accepts them in
  that order, without a gap or a repeat. It begins after the last one that was applied before the term's first entry
  (P9).
- A change of term clears the queue: the next leader reads each origin's position from its machine.
- Its size is bounded by the number of members times what each may have outstanding.
- Operations that this version can't decode are not appended (machine/commands/codec.py).
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from falconq_cluster.server.broker.limits import BrokerMetrics
from falconq_cluster.server.machine.commands.codec import CommandError, Header, appendable, read_header
from falconq_cluster.server.machine.machine import Machine


@dataclass(slots=True)
class _Origin:
    """The session and the sequence number that the leader expects of one node's next command."""

    epoch: int
    next_sequence: int
    is_gap_reported: bool = False


class ProposalQueue:
    """Accepts commands while this node is the leader.

    It drops commands that are repeated or out of order. The state machine would tolerate them, so this only saves work.
    """

    def __init__(self, machine: Callable[[], Machine], metrics: BrokerMetrics) -> None:
        self._machine = machine
        self._metrics = metrics
        self._term = 0
        self._origins: dict[str, _Origin] = {}
        self._queue: deque[bytes] = deque()
        self._openings: dict[str, bytes] = {}

    @property
    def term(self) -> int:
        """The term in which commands are accepted; 0 while this node is not the leader."""
        return self._term

    @property
    def queue_count(self) -> int:
        return len(self._queue)

    def begin(self, term: int) -> bool:
        """Starts to accept commands in `term`. Returns False if it already did.

        This node must be the leader, and must have applied the term's first entry, its no-op.
        """
        if term == self._term:
            return False
        self._reset(term)
        return True

    def end(self) -> None:
        """Stops accepting commands: the term or the leader has changed."""
        if self._term:
            self._reset(0)

    def _reset(self, term: int) -> None:
        self._term = term
        self._origins.clear()
        self._queue.clear()
        self._openings.clear()

    def offer(self, origin: str, epoch: int, sequence: int, command: bytes) -> int | None:
        """Accepts the command if it is the next one of its origin.

        If an earlier command is missing, this returns that command's sequence number, but only the first time.
        Otherwise it returns None.
        """
        known = self._origin(origin, epoch)
        if known is None:
            return None
        if sequence == known.next_sequence:
            known.next_sequence += 1
            known.is_gap_reported = False
            self._queue.append(self._appendable(origin, epoch, sequence, command))
            return None
        if sequence < known.next_sequence:
            self._metrics.repeat_count += 1
            return None
        self._metrics.gap_count += 1
        if known.is_gap_reported:
            return None
        known.is_gap_reported = True
        return known.next_sequence

    def _appendable(self, origin: str, epoch: int, sequence: int, command: bytes) -> bytes:
        taken = appendable(command, Header(origin, epoch, sequence))
        if taken is not command:
            structlog.get_logger().warning("operations_not_known", origin=origin, sequence=sequence)
        return taken

    def offer_opening(self, node: str, command: bytes) -> None:
        """Accepts the command that opens a node's session, unless the same command was accepted in this term."""
        if self._term and self._openings.get(node) != command:
            self._openings[node] = command
            self._queue.append(command)

    def connections_changed(self) -> None:
        """Lets `offer` report each origin's missing command again, because the earlier report may have been lost."""
        for known in self._origins.values():
            known.is_gap_reported = False

    def origin_opened(self, node: str) -> None:
        """Forgets a node's old session, because it has opened a new one. Commands of the old session are dropped."""
        self._origins.pop(node, None)

    def expected(self, origin: str) -> tuple[int, int] | None:
        """The next (epoch, sequence) expected of the origin; None before its first epoch."""
        state = self._machine().origin(origin)
        known = None if state is None else self._origin(origin, state.epoch)
        return None if known is None else (known.epoch, known.next_sequence)

    def take(self, bytes_max: int) -> list[bytes]:
        """Removes and returns the next commands for the log, of about this size; at least one if there is any."""
        taken: list[bytes] = []
        size = 0
        while self._queue and (not taken or size + len(self._queue[0]) <= bytes_max):
            command = self._queue.popleft()
            size += len(command)
            taken.append(command)
        return taken

    def _origin(self, origin: str, epoch: int) -> _Origin | None:
        """Returns what is expected next from the origin, or None if `epoch` is not its current session."""
        if not self._term:
            return None
        state = self._machine().origin(origin)
        if state is None or state.epoch != epoch:
            return None
        known = self._origins.get(origin)
        if known is None:
            known = self._origins[origin] = _Origin(epoch, state.last_sequence + 1)
        return known


def has_header(command: bytes, header: Header) -> bool:
    """Whether the command has this header. A command whose header this release can't read passes too."""
    try:
        return read_header(command) == header
    except CommandError:
        return True
