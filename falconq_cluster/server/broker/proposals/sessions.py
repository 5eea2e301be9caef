"""Opens a node's session, which it needs in order to propose commands.

The node proposes an *opening*, a command with a random nonce. The log index of that entry becomes the session's number
(its *epoch*), which each later command carries.

Rules:
- Each start and each installed snapshot opens a new session, with a new nonce (P9).
- If an older opening of the node is applied late, it ends the current session, so the node opens another.
"""

from collections.abc import Callable

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.proposals.queue import ProposalQueue
from falconq_cluster.server.clock import Alarm, Clock
from falconq_cluster.server.machine.commands.cluster import OpenOrigin
from falconq_cluster.server.machine.commands.codec import Command, CommandError, decode_command, encode_command
from falconq_cluster.server.machine.events import OriginOpened
from falconq_cluster.server.raft.frames import Propose
from falconq_cluster.server.raft.ports import RaftView

NONCE_BYTES = 16


class SessionOpening:
    """Proposes the command that opens this node's session, again and again until it is applied."""

    def __init__(
        self,
        *,
        raft: RaftView,
        intake: ProposalQueue,
        clock: Clock,
        limits: BrokerLimits,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._raft = raft
        self._queue = intake
        self._limits = limits
        self._random_bytes = random_bytes
        self._nonce = b""
        self._command = b""
        self._retry = Alarm(clock, self._propose_and_repeat)

    @property
    def is_open(self) -> bool:
        """Whether the session is open, which it is once the latest command to open it has been applied."""
        return bool(self._nonce) and not self._command

    def begin(self) -> None:
        """Starts opening a new epoch."""
        self._nonce = self._random_bytes(NONCE_BYTES)
        self._command = encode_command(Command("", 0, 0, [OpenOrigin(self._raft.node_id, self._nonce)]))
        self._propose_and_repeat()

    def opened(self, event: OriginOpened) -> bool:
        """Handles an applied command that opens a session of this node, and returns whether it is the latest one.

        An older one ends the current session. So another session is then opened, unless that is already under way.
        """
        if event.nonce == self._nonce:
            self._command = b""
            self.stop()
            return True
        if self.is_open:
            self.begin()
        return False

    def propose(self) -> None:
        """Sends the command that opens the session, if it is not applied yet. A new leader may not have it."""
        if not self._command:
            return
        leader = self._raft.leader
        if self._raft.is_leader:
            self._queue.offer_opening(self._raft.node_id, self._command)
            self._raft.request_step()
        elif leader is not None and leader != self._raft.node_id:
            self._raft.send(leader, Propose(self._command))

    def stop(self) -> None:
        """Stops proposing."""
        self._retry.cancel()

    def _propose_and_repeat(self) -> None:
        self.propose()
        self._retry.set(self._limits.open_retry_ms)


def is_opening_of(node: str, data: bytes) -> bool:
    """Whether the command opens a session of this node, and does nothing else."""
    try:
        command = decode_command(data)
    except CommandError:
        return False
    return not command.origin and [type(o) for o in command.operations] == [OpenOrigin] and _node(command) == node


def _node(command: Command) -> str:
    operation = command.operations[0]
    return operation.node if isinstance(operation, OpenOrigin) else ""
