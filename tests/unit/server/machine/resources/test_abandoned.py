"""The expiry of consumers.

Before cluster version 14, a consumer that a pull created had a default expiry, which never made its successor repeat a
finished message. Old logs replay by those rules.
"""

import pytest

from falconq_cluster.server.machine.commands.consumers import (
    EXPIRE_AFTER_MS,
    ConsumerSettings,
    Expire,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import Settle, SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, ConfigureTopic
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import LATEST, REJECT, Retention, TopicSettings
from falconq_cluster.server.machine.versions import KEPT_CONSUMERS_VERSION, LATEST_VERSION, NAMED_EXPIRY_VERSION
from tests.unit.server.machine.delays import expiring
from tests.unit.server.machine.helpers import AT_ONCE, node_of_version
from tests.unit.server.machine.keyed import Worker, lease, put, set_topic
from tests.unit.server.machine.retention import kept, trim
from tests.unit.server.machine.scans import remove_settled_now

DAY_MS = 86_400_000
DEFAULT_EXPIRY_VERSION = NAMED_EXPIRY_VERSION - 1


def with_jobs(version=DEFAULT_EXPIRY_VERSION, consumers_max=10, **settings):
    """Returns a node with three jobs, and a worker whose pull has created its consumer and leased them."""
    node = node_of_version(version, MachineLimits(consumers_per_topic_max=consumers_max))
    node.command(set_topic(retry=AT_ONCE, **settings), lease())
    node.command(put("a1"), put("b1"), put("c1"))
    worker = Worker(node)
    assert worker.pull() == ["a1", "b1", "c1"]
    return node, worker


def exists_after(node, ms):
    node.now_ms += ms
    node.command(Expire([("t", "c")], []))
    return node.views.consumer_exists("t", "c")


@pytest.mark.parametrize("fairness", ["none", "key"])
def test_a_consumer_stays_until_the_topic_has_removed_its_finished_jobs(fairness):
    node, worker = with_jobs(fairness=fairness)
    worker.ack("a1", "b1", "c1")
    assert exists_after(node, 13 * DAY_MS)
    node.command(put("d1"))
    node.now_ms += DAY_MS
    trim(node)
    assert kept(node) == ['"d1"']
    assert not exists_after(node, 0)


def test_a_job_that_has_finished_behind_failed_ones_keeps_the_consumer():
    node, worker = with_jobs()
    worker.settle(SettleKind.NACK, "a1", "b1")
    worker.ack("c1")
    assert exists_after(node, 8 * DAY_MS)
    assert sorted(worker.pull()) == ["a1", "b1"]


def test_what_a_seek_has_passed_keeps_the_consumer():
    node, _ = with_jobs()
    node.command(Seek(0, "t", "c", Start(StartKind.LATEST)))
    assert exists_after(node, 8 * DAY_MS)


def test_a_consumer_that_holds_up_a_work_queue_expires_if_the_topic_has_only_its_unfinished_jobs():
    node, worker = with_jobs(retention=Retention(acked=True))
    worker.ack("b1")
    node.command(remove_settled_now(node.machine, "t", node.now_ms + DAY_MS))
    assert kept(node) == ['"a1"', '"c1"']
    assert exists_after(node, EXPIRE_AFTER_MS - 1)
    assert not exists_after(node, 1)


@pytest.mark.parametrize("fairness", ["none", "key"])
@pytest.mark.parametrize("has_other_settled", [True, False])
def test_a_forgotten_consumer_expires_if_it_alone_keeps_its_finished_job_in_a_work_queue(has_other_settled, fairness):
    node = node_of_version(DEFAULT_EXPIRY_VERSION)
    node.command(set_topic(fairness, retention=Retention(acked=True)), put(*(f"a{number}" for number in range(10))))
    worker = Worker(node)
    worker.ack(worker.pull(2)[1])
    node.command(SetConsumer(0, "t", "real", ConsumerSettings()))
    node.command(lease(10 if has_other_settled else 1, consumer="real", auto_commit=True))
    node.command(remove_settled_now(node.machine, "t", node.now_ms + DAY_MS))
    for _ in range(7):
        assert exists_after(node, 0)
        node.now_ms += DAY_MS
        node.command(Settle(0, "t", "real", []))
    assert exists_after(node, 0) != has_other_settled
    trim(node)
    assert len(kept(node)) == (0 if has_other_settled else 10)


def test_expired_messages_that_the_leader_skips_for_an_unused_consumer_do_not_keep_it():
    node = node_of_version(DEFAULT_EXPIRY_VERSION)
    node.command(set_topic(), lease())
    node.now_ms += 2 * DAY_MS
    node.command(expiring("late", ttl_ms=1))
    assert exists_after(node, DAY_MS)
    assert sum(node.views.consumers.consumer("t", "c").lag) == 0
    assert not exists_after(node, 4 * DAY_MS)


@pytest.mark.parametrize(
    "given",
    [{"version": KEPT_CONSUMERS_VERSION - 1}, {"consumer_start": LATEST}, {"consumers_max": 1}],
    ids=["an earlier version", "a successor starts at the end", "the topic needs the place"],
)
def test_a_consumer_expires_on_time(given):
    node, worker = with_jobs(**given)
    worker.ack("a1", "b1", "c1")
    assert not exists_after(node, EXPIRE_AFTER_MS)


@pytest.mark.parametrize("version", [DEFAULT_EXPIRY_VERSION, LATEST_VERSION])
def test_an_expiry_that_somebody_has_chosen_applies_on_time(version):
    node, worker = with_jobs(version)
    worker.ack("a1", "b1", "c1")
    node.command(SetConsumer(0, "t", "c", ConsumerSettings(expire_after_ms=DAY_MS)))
    assert not exists_after(node, DAY_MS)


def with_slow_consumer(version=DEFAULT_EXPIRY_VERSION, **later):
    """Returns a node whose consumer `c` has not finished its jobs, while `fast` has."""
    node, _ = with_jobs(version, retention=Retention(acked=True), overflow=REJECT)
    node.command(ConfigureTopic(0, "t", ANY_VERSION, False, TopicSettings(), later=LaterTopicSettings(**later)))
    node.command(SetConsumer(0, "t", "fast", ConsumerSettings()), lease(10, consumer="fast", auto_commit=True))
    return node


def work_for_days(node, day_count):
    for _ in range(day_count):
        node.now_ms += DAY_MS
        node.command(Settle(0, "t", "fast", []))


def test_the_week_of_a_slower_consumer_begins_when_another_one_returns():
    node = with_slow_consumer()
    assert exists_after(node, 30 * DAY_MS)
    work_for_days(node, 7)
    assert exists_after(node, 0)
    work_for_days(node, 1)
    assert not exists_after(node, 0)


@pytest.mark.parametrize("expire_after_ms", [EXPIRE_AFTER_MS, DAY_MS])
@pytest.mark.parametrize("version", [DEFAULT_EXPIRY_VERSION, LATEST_VERSION])
def test_no_consumer_of_a_work_queue_expires_with_unfinished_jobs(version, expire_after_ms):
    node = with_slow_consumer(version, is_work_queue=True)
    node.command(SetConsumer(0, "t", "c", ConsumerSettings(expire_after_ms=expire_after_ms)))
    work_for_days(node, 30)
    assert exists_after(node, 0)
    node.command(Seek(0, "t", "c", Start(StartKind.LATEST)))
    is_default = expire_after_ms == EXPIRE_AFTER_MS and version == DEFAULT_EXPIRY_VERSION
    assert exists_after(node, 30 * DAY_MS) == is_default
