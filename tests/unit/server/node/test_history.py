"""Operators can read what happened to the cluster: who leads and why, who is gone, and what became of topics."""

from dataclasses import dataclass, field
from pathlib import Path

import falconq_cluster
from falconq_cluster.server.machine.events import ConsumerExpired, DeadLettered, TopicDeleted, TopicPurged
from falconq_cluster.server.node.monitoring.events import EVENTS_MAX
from falconq_cluster.server.node.monitoring.history import CAUSE_MS, CAUSES, PERIOD_MS, QUIET_MS, TEXTS, History
from tests.unit.server.broker.manual_clock import ManualClock


@dataclass
class SetCluster:
    """A cluster as a test wants it."""

    node_id: str = "n1"
    members: tuple[str, ...] = ("n1", "n2", "n3")
    leader: str | None = None
    term: int = 0
    lost: set[str] = field(default_factory=set)

    def is_connected(self, peer: str) -> bool:
        return peer not in self.lost


class Watched:
    """A history of a cluster that changes by hand."""

    def __init__(self) -> None:
        self.clock, self.cluster, self.logged = ManualClock(), SetCluster(), list[str]()
        self.entry = (1, 5)
        self.history = History("n1", self.clock, lambda event, **_: self.logged.append(event), lambda: self.entry)
        self.history.watch(self.cluster)

    def becomes(self, leader: str | None, term: int) -> None:
        self.cluster.leader, self.cluster.term = leader, term
        self.clock.now_ms += PERIOD_MS
        self.clock.run_due()

    def texts(self, *topics: str) -> list[str]:
        return [event.text for event in self.history.events.latest(100, lambda topic: topic in topics)]


def test_a_new_leader_tells_the_reason() -> None:
    watched = Watched()
    watched.becomes("n2", 1)
    assert watched.texts() == []
    watched.cluster.lost = {"n2"}
    watched.becomes(None, 1)
    assert watched.texts() == ["n1 has no leader: n2 was unreachable", "n1 can't reach n2"]
    watched.becomes("n1", 2)
    assert watched.texts()[0] == "n1 became the leader in term 2: n2 was unreachable"
    assert watched.logged == ["member_lost", "leader_lost", "leader_changed"]
    watched.history.log("leader_stepped_down", reason="its disk stalls", term=2)
    watched.becomes("n3", 3)
    assert watched.texts()[0] == "n1 stepped down: its disk stalls"
    watched.becomes("n1", 4)
    assert watched.texts()[0] == "n1 became the leader in term 4: a majority had not heard n3 in time"
    watched.becomes("n3", 5)
    watched.history.log("leadership_transferred", leader="n3", to="n1", term=6)
    watched.becomes("n1", 6)
    assert watched.texts()[0] == "n1 became the leader in term 6: n3 handed over"
    watched.cluster.members = ("n1", "n3")
    watched.becomes("n1", 6)
    assert watched.texts()[0] == "the members are n1, n3; they were n1, n2, n3"


def test_dead_letters_and_refusals_are_events_when_they_begin() -> None:
    watched = Watched()
    for pause_ms, times in ((0, 1), (QUIET_MS - 1, 1), (QUIET_MS - 1, 1), (QUIET_MS, 2)):
        watched.clock.now_ms += pause_ms
        watched.history.applied(DeadLettered("a", "billing", 1))
        watched.history.quota_refused("storedBytes")
        assert watched.logged == ["dead_letters_begun", "quota_refusals_begun"] * times


def test_a_transfer_that_failed_is_no_reason_later() -> None:
    watched = Watched()
    watched.becomes("n1", 1)
    watched.history.log("leadership_transferred", leader="n1", to="n2", term=2)
    watched.clock.now_ms += CAUSE_MS
    watched.becomes("n1", 1)
    watched.becomes(None, 1)
    watched.becomes("n1", 3)
    assert watched.texts()[0] == "n1 became the leader in term 3: a majority had not heard n1 in time"


def test_what_is_logged_is_kept_if_it_is_for_operators() -> None:
    watched = Watched()
    watched.history.log("disk_low", free_bytes=7, mark_bytes=9)
    watched.history.log("readiness_changed", is_ready=False, reasons=["it starts"])
    watched.history.log("readiness_changed", is_ready=True, reasons=[])
    watched.history.log("campaign_started", term=1, last_index=4)
    watched.history.log("readiness_changed", is_ready=False, reasons=["no leader is known"])
    assert watched.texts() == [
        "n1 is not ready: no leader is known",
        "n1 is ready",
        "the disk of n1 is low: 7 bytes are free",
    ]
    assert watched.logged == [
        "disk_low",
        "readiness_changed",
        "readiness_changed",
        "campaign_started",
        "readiness_changed",
    ]


def test_no_event_for_operators_is_logged_past_the_history() -> None:
    source = "".join(file.read_text() for file in Path(falconq_cluster.__file__).parent.rglob("*.py"))
    assert [name for name in (*TEXTS, *CAUSES) if f'log.info("{name}"' in source] == []


def test_an_event_of_a_topic_is_for_those_who_may_see_it_and_has_the_time_of_its_entry() -> None:
    watched = Watched()
    watched.entry = (1, 5)
    watched.history.applied(TopicDeleted("a"))
    watched.entry = (1, 6)
    watched.history.applied(TopicPurged("b", 3, 99))
    watched.entry = (1, 7)
    watched.history.applied(ConsumerExpired("c", "billing", 9))
    assert watched.texts() == []
    assert watched.texts("a", "b")[:2] == ["all 3 messages of b were removed", "the topic a was deleted"]
    assert watched.texts("c")[:1] == ["the consumer billing of c expired: nobody had used it"]
    assert [event.at_ms for event in watched.history.events.latest(2, lambda _: True)] == [7, 6]


def test_the_oldest_events_go_first() -> None:
    watched = Watched()
    for number in range(EVENTS_MAX + 5):
        watched.entry = (1, number)
        watched.history.applied(TopicDeleted(f"t{number}"))
    kept = watched.history.events.latest(EVENTS_MAX + 5, lambda _: True)
    assert (len(kept), kept[0].text, kept[-1].text) == (
        EVENTS_MAX,
        f"the topic t{EVENTS_MAX + 4} was deleted",
        "the topic t5 was deleted",
    )
