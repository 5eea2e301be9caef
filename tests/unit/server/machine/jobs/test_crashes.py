"""The evidence that a job ends its worker's process (P32)."""

import pytest

from falconq_cluster.server.machine.commands.deliver import LeasePull, SettleCrashes, SettleItem, WorkerPull
from falconq_cluster.server.machine.commands.deliver import SettleKind as Kind
from falconq_cluster.server.machine.commands.topics import ConfigureTopic
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import reason_of
from falconq_cluster.server.machine.stored_settings import Retry, TopicSettings
from tests.unit.server.machine.helpers import Node, node_of_version
from tests.unit.server.machine.leasing import places

pytestmark = pytest.mark.rule("P32")

NONCE, LEASE_MS = bytes(16), 1000


@pytest.fixture
def node():
    return node_of_version()


class Queue:
    """A topic with two jobs, at the offsets 0 and 1."""

    def __init__(self, node: Node, deliveries_max=20, crashes_max=None):
        self.node = node
        given = TopicSettings(deliveries_max=deliveries_max, retry=Retry(0, 0))
        node.result(ConfigureTopic(0, "t", 0, False, given, later=LaterTopicSettings(crashes_max=crashes_max)))
        node.publish("poison", "sound")

    def pull(self, count=2, kind=WorkerPull):
        """Returns for each job that it gets whether it must run alone."""
        pulled = places(self.node.result(kind(0, "t", "c", count, 1 << 20, LEASE_MS, 0, NONCE, 0)))
        in_flight = self.node.machine.state.topics["t"].consumers["c"].in_flight
        evidence = {offset: in_flight.get(0, offset).row.crashes for _, offset in pulled}
        return {offset: bool(each and each.is_suspect) for offset, each in evidence.items()}

    def settle(self, *items):
        made = [SettleItem(kind, 0, offset, NONCE) for kind, offset in items]
        assert self.node.result(SettleCrashes(0, "t", "c", made, [b""] * len(made), {})).failed == []

    def expire(self):
        self.node.now_ms += LEASE_MS + 1

    @property
    def dead_count(self):
        letters = self.node.machine.state.topics.get("t.dead")
        return 0 if letters is None else letters.partitions[0].next_offset


def test_a_job_whose_lease_expires_three_times_while_it_runs_alone_is_dead_after_five_starts(node):
    queue = Queue(node)
    for _ in range(2):
        assert queue.pull() == {0: False, 1: False}
        queue.expire()
    assert queue.pull() == {0: True, 1: True}
    queue.settle((Kind.ACK, 1))
    for remaining in ({0: True}, {0: True}, {}):
        queue.settle((Kind.ALONE, 0))
        queue.expire()
        assert queue.pull() == remaining
    dead = node.machine.state.topics["t"].consumers["c"].in_flight.first_dead()
    assert reason_of(dead.row) == "maxCrashes: the job ended or froze its worker's process 3 times while it ran alone"


@pytest.mark.parametrize(("kind", "expected"), [(WorkerPull, {0: True, 1: True}), (LeasePull, {})])
def test_only_a_worker_that_isolates_suspects_loses_no_last_try_to_a_neighbour(node, kind, expected):
    queue = Queue(node, deliveries_max=2)
    queue.pull(kind=kind)
    queue.settle((Kind.NACK, 0), (Kind.NACK, 1))
    queue.pull(kind=kind)
    queue.expire()
    assert queue.pull(kind=kind) == expected


@pytest.mark.parametrize("was_released", [False, True])
def test_a_job_with_a_single_delivery_does_not_start_again_after_its_lease_has_expired(node, was_released):
    queue = Queue(node, deliveries_max=1)
    queue.pull()
    if was_released:
        queue.settle((Kind.RELEASE, 0), (Kind.RELEASE, 1))
        assert len(queue.pull()) == 2
    queue.settle((Kind.ALONE, 0), (Kind.STOPPING, 0))
    queue.expire()
    assert queue.pull() == {}


def test_a_lost_lease_leaves_a_job_all_its_tries_and_no_more(node):
    queue = Queue(node, deliveries_max=2)
    queue.pull()
    queue.expire()
    for dead_count in (0, 2):
        assert len(queue.pull()) == 2
        queue.settle((Kind.NACK, 0), (Kind.NACK, 1))
        assert queue.dead_count == dead_count


@pytest.mark.parametrize(("settings", "crash_count"), [((20, 1), 1), ((2, 5), 2), ((4, 0), 4), ((0, 1), None)])
def test_reported_crashes_end_a_job_at_the_lower_limit_unless_its_topic_retries_for_ever(node, settings, crash_count):
    queue = Queue(node, *settings)
    queue.pull()
    queue.settle((Kind.ACK, 1))
    for count in range(1, 6):
        queue.settle((Kind.ALONE, 0), (Kind.CRASH, 0))
        if not queue.pull():
            assert (count, queue.dead_count) == (crash_count, 1)
            return
    assert crash_count is None


def test_an_ordinary_failure_or_a_stop_of_a_job_that_runs_alone_is_no_crash(node):
    queue = Queue(node, crashes_max=1)
    queue.pull()
    queue.settle((Kind.CRASH, 0), (Kind.CRASH, 1))
    assert queue.pull() == {0: True, 1: True}
    queue.settle((Kind.ALONE, 0), (Kind.NACK, 0), (Kind.ALONE, 1), (Kind.RELEASE, 1))
    assert queue.pull() == {0: False, 1: True}
    queue.expire()
    assert (len(queue.pull()), queue.dead_count) == (2, 0)


def test_a_job_that_is_killed_after_its_worker_was_asked_to_stop_is_not_to_blame(node):
    queue = Queue(node, deliveries_max=2, crashes_max=1)
    for _ in range(6):
        assert len(queue.pull()) == 2
        queue.settle((Kind.ALONE, 0), (Kind.STOPPING, 0))
        queue.expire()


def test_a_job_that_postpones_itself_after_each_crash_is_still_found(node):
    queue = Queue(node)
    queue.pull()
    queue.settle((Kind.ACK, 1))
    crash_count = 0
    while not queue.dead_count:
        assert crash_count < 6
        queue.settle((Kind.CRASH, 0))
        crash_count += 1
        for is_postponed in (True, False):
            if queue.pull().get(0):
                queue.settle((Kind.ALONE, 0))
            if is_postponed and not queue.dead_count:
                node.result(SettleCrashes(0, "t", "c", [SettleItem(Kind.RELEASE, 0, 0, NONCE, 1)], [b""], {}))
                queue.expire()


def test_the_neighbours_of_a_reported_crash_are_cleared_once_when_another_job_crashes_alone(node):
    queue = Queue(node)
    queue.pull()
    for is_neighbour_suspect in (False, True):
        queue.settle((Kind.CRASH, 0), (Kind.CRASH, 1))
        assert queue.pull(1) == {0: True}
        queue.settle((Kind.ALONE, 0), (Kind.CRASH, 0))
        assert queue.pull() == {0: True, 1: is_neighbour_suspect}
