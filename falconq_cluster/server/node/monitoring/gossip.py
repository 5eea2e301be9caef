"""Members send each other bulletins with their events and their health, so that each can show the whole cluster.

Rules:
- Bulletins bypass the log, because they matter most while there is no leader (docs/internals/design.md).
- Each bulletin has a digest of the sender's events. A member with another digest is sent all events, once a second;
  that repairs lost bulletins, partitions and restarts alike.
- A member that connects gets a bulletin at once, so that a ready cluster has the reports of all its members.
- Fields are only added, with a default: members of other releases read them.
"""

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from falconq_cluster.server.broker.api.workers import WorkerSighting
from falconq_cluster.server.broker.room.waits import RoomWait
from falconq_cluster.server.clock import Alarm, Clock, Periodic
from falconq_cluster.server.gateway.ports import ClusterEvent
from falconq_cluster.server.gateway.rendering.cluster_shapes import ReportAnswer
from falconq_cluster.server.node.monitoring.history import History
from falconq_cluster.server.node.monitoring.workers import ConsumerName, Workers
from falconq_cluster.server.raft.frames import Bulletin, Frame
from falconq_cluster.server.raft.mailbox import Mailbox

REPORT_MS = 1000
LAG_REPORTS = 3
"""Within this many reports, a healthy member applies what is committed and says so."""


class _Content(msgspec.Struct, frozen=True, omit_defaults=True):
    report: ReportAnswer
    digest: bytes
    events: list[ClusterEvent]
    pulling: list[ConsumerName]
    """Consumers whose workers pull from the sender."""
    workers: list[WorkerSighting]
    """The workers that pull from the sender and have told it their names."""
    wants_check: bool
    """Whether an operator has asked all members to check their data."""
    room_waits: list[RoomWait]
    """The writes for already accepted jobs, such as forwards, that the sender has refused for lack of room.

    Only those since its last report are listed.
    """
    requires_tokens: bool = False
    """Whether the sender knows that its cluster requires tokens (token_requirement.py)."""


class Bulletins(Periodic):
    """Sends and reads the bulletins of one member, from `start` to `stop`."""

    def __init__(
        self,
        history: History,
        mailbox: Mailbox,
        *,
        send: Callable[[str, Frame], None],
        report: Callable[[], ReportAnswer],
        workers: Workers,
        clock: Clock,
        requires_tokens: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(clock, REPORT_MS)
        self._history = history
        self._mailbox = mailbox
        self._send = send
        self._workers = workers
        self.requires_tokens = requires_tokens
        self.members_with_tokens: set[str] = set()
        """The members whose last bulletin said that they require tokens. One that is disconnected stays here."""
        self.own_report = report
        self._reports: dict[str, tuple[ReportAnswer, int]] = {}
        """Maps each member to its last report, and the monotonic time at which that arrived."""
        self._commit_indexes: deque[int] = deque(maxlen=LAG_REPORTS + 1)
        """This node's commit index at each of its last periodic reports."""
        self._differing: set[str] = set()
        self.on_check_wanted: Callable[[], None] = lambda: None
        self._exchange_alarm = Alarm(clock, self._exchange)

    def report_of(self, member: str) -> ReportAnswer | None:
        """The last report of another member, with its age; None if it has sent none."""
        if member not in self._reports:
            return None
        report, at_ms = self._reports[member]
        return msgspec.structs.replace(report, age_ms=self._clock.monotonic_ms() - at_ms)

    def reaches(self, member: str, peer: str) -> bool:
        """Whether another member is connected to the peer, according to what that member has reported."""
        return member in self._reports and peer in self._reports[member][0].peers

    def has_reconnected(self, member: str) -> bool:
        """Whether the member's last report came over an earlier connection, and so perhaps from an earlier process."""
        return member in self._mailbox.silent

    @property
    def earlier_commit_index(self) -> int:
        """The commit index that this node had `LAG_REPORTS` periodic reports ago."""
        return self._commit_indexes[0] if self._commit_indexes else 0

    def start(self) -> None:
        self._history.on_event = self._mailbox.on_arrival = self._exchange_soon
        super().start()

    def stop(self) -> None:
        """Stops the periodic reports, and sends one last bulletin with the events that have not been sent yet."""
        self._history.on_event = self._mailbox.on_arrival = lambda: None
        super().stop()
        self._write(self.own_report(), all_events_to=set())

    def request_checks(self) -> None:
        """Asks this member and the connected ones to check their data."""
        self.on_check_wanted()
        self._write(self.own_report(), all_events_to=set(), wants_check=True)

    def _run_once(self) -> None:
        differing, self._differing = self._differing, set()
        report = self.own_report()
        self._commit_indexes.append(report.commit_index)
        pulling, named = self._workers.to_announce(), self._workers.named.to_announce()
        self._write(
            report,
            all_events_to=differing,
            pulling=pulling,
            named=named,
            room_waits=self._workers.room_waits.to_announce(),
        )

    def _exchange_soon(self) -> None:
        """Schedules the reading and sending of bulletins for a later loop iteration.

        The Raft driver may be the caller, and an exception within one of its steps would end the process.
        """
        self._exchange_alarm.set_within(0)

    def _exchange(self) -> None:
        while self._mailbox.unread:
            self._read(*self._mailbox.unread.popleft())
        if self._history.unsent or self._history.has_new_peer:
            self._write(self.own_report(), all_events_to=set())

    def _read(self, member: str, data: bytes) -> None:
        content = msgspec.msgpack.decode(data, type=_Content)
        self._reports[member] = content.report, self._clock.monotonic_ms()
        if content.requires_tokens:
            self.members_with_tokens.add(member)
        else:
            self.members_with_tokens.discard(member)
        if content.wants_check:
            self.on_check_wanted()
        self._workers.heard(content.pulling)
        self._workers.named.heard(member, content.workers)
        self._workers.room_waits.heard(content.room_waits)
        for event in content.events:
            self._history.events.add(event)
        if content.digest == self._history.events.digest():
            self._differing.discard(member)
        else:
            self._differing.add(member)

    def _write(
        self,
        report: ReportAnswer,
        *,
        all_events_to: set[str],
        pulling: Sequence[ConsumerName] = (),
        named: Sequence[WorkerSighting] = (),
        wants_check: bool = False,
        room_waits: Sequence[RoomWait] = (),
    ) -> None:
        events, new = self._history.events, list(self._history.unsent)
        self._history.unsent.clear()
        self._history.has_new_peer = False
        digest = events.digest()
        for member in sorted(self._mailbox.peers):
            sent = events.kept if member in all_events_to else new
            content = _Content(
                report,
                digest,
                sent,
                list(pulling),
                list(named),
                wants_check,
                list(room_waits),
                self.requires_tokens(),
            )
            self._send(member, Bulletin(msgspec.msgpack.encode(content)))
