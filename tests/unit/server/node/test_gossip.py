"""Members end up with the same events, whatever became of their bulletins."""

import random
from functools import partial

import pytest

from falconq_cluster.server.broker.jobs.workers import WorkerRegistry
from falconq_cluster.server.broker.room.waits import RoomWaits
from falconq_cluster.server.gateway.rendering.cluster_shapes import CheckAnswer, DiskAnswer, ReportAnswer
from falconq_cluster.server.node.monitoring.events import EVENTS_MAX
from falconq_cluster.server.node.monitoring.gossip import REPORT_MS, Bulletins
from falconq_cluster.server.node.monitoring.history import History
from falconq_cluster.server.node.monitoring.workers import ANNOUNCED_MAX, Workers
from falconq_cluster.server.raft.frames import Bulletin, Frame
from falconq_cluster.server.raft.mailbox import Mailbox
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.node.test_history import SetCluster

PERIOD_MS = 100
NAMES = ("n1", "n2", "n3")
REPORT = ReportAnswer(
    0, "", [], 1, 1, 9, 9, 9, {}, 500, 0, 0, 0, DiskAnswer(1, 2), [], CheckAnswer(None, None, False, None)
)


class Members:
    """Three members on a network that loses a share of all frames."""

    def __init__(self, seed: int = 0) -> None:
        self.clock, self.chance, self.loss = ManualClock(), random.Random(seed), 0.0
        self.histories: dict[str, History] = {}
        self.bulletins: dict[str, Bulletins] = {}
        self.mailboxes = {name: Mailbox() for name in NAMES}
        self.pulling: dict[str, set[tuple[str, str]]] = {name: set() for name in NAMES}
        self.workers = {
            name: Workers(
                self.pulling[name].copy, WorkerRegistry(name, self.clock, 10), RoomWaits(self.clock), self.clock
            )
            for name in NAMES
        }
        self.sent: list[tuple[str, int]] = []
        for name in NAMES:
            self.start(name)
            self.mailboxes[name].peers = {other for other in NAMES if other != name}

    def start(self, name: str) -> None:
        history = self.histories[name] = History(name, self.clock, lambda event, **_: None, lambda: (0, 0))
        send = partial(self._send, name)
        self.bulletins[name] = Bulletins(
            history,
            self.mailboxes[name],
            send=send,
            report=lambda: REPORT,
            workers=self.workers[name],
            clock=self.clock,
        )
        self.bulletins[name].start()

    def _send(self, sender: str, to: str, frame: Frame) -> None:
        assert isinstance(frame, Bulletin)
        self.sent.append((to, len(frame.content)))
        if self.chance.random() >= self.loss:
            self.mailboxes[to].received(sender, frame)

    def run(self, duration_ms: int) -> None:
        for _ in range(duration_ms // PERIOD_MS):
            self.clock.now_ms += PERIOD_MS
            self.clock.run_due()


@pytest.mark.parametrize("seed", range(5))
def test_after_losses_and_a_restart_all_have_the_same_events_and_send_them_no_more(seed: int) -> None:
    members = Members(seed)
    members.loss = 0.7
    for number in range(2 * EVENTS_MAX):
        members.histories[members.chance.choice(NAMES)].log("disk_low", free_bytes=number)
        if number % 20 == 0:
            members.run(PERIOD_MS)
    members.bulletins["n2"].stop()
    members.start("n2")
    members.loss = 0
    members.run(4 * REPORT_MS)
    first, second, third = (history.events.kept for history in members.histories.values())
    assert first == second == third
    assert len({event.id for event in first}) == EVENTS_MAX
    members.sent.clear()
    members.run(REPORT_MS)
    assert [size < 400 for _, size in members.sent] == [True] * 6


def test_the_report_of_a_silent_member_stays_and_says_its_age() -> None:
    members = Members()
    assert members.bulletins["n2"].report_of("n1") is None
    members.run(REPORT_MS + PERIOD_MS)
    members.loss = 1
    members.run(5000)
    report = members.bulletins["n2"].report_of("n1")
    assert report is not None
    assert (report.last_index, report.age_ms // 1000) == (9, 5)


def test_every_member_learns_of_all_workers_in_bulletins_of_bounded_size() -> None:
    members = Members()
    members.pulling["n2"] |= {("jobs", f"worker-{number}") for number in range(3 * ANNOUNCED_MAX)}
    members.run(6 * REPORT_MS)
    assert [workers.take_seen().keys() for workers in members.workers.values()] == [members.pulling["n2"]] * 3
    assert max(size for _, size in members.sent) < 20 * ANNOUNCED_MAX


def test_a_member_that_connects_gets_a_report_before_the_next_periodic_one() -> None:
    members, cluster = Members(), SetCluster(lost={"n2", "n3"})
    members.histories["n1"].watch(cluster)
    members.run(PERIOD_MS)
    members.sent.clear()
    cluster.lost.remove("n2")
    members.histories["n1"].look_soon()
    members.run(2 * PERIOD_MS)
    assert [to for to, _ in members.sent].count("n2") == 1
