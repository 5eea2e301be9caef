"""Unique jobs take little room, drop nothing and starve no job."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendUnique, Part, Uniqueness
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.deliver import Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.topics import EraseDeleted, PurgeWithDelayed
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import UNIQUE_KEY, pack_record, write_headers
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.operations.forgetting import needs_sweep
from falconq_cluster.server.machine.operations.retention import SLACK_COUNT
from falconq_cluster.server.machine.stored_settings import (
    BY_KEY,
    REJECT,
    STRICT,
    UNFAIR,
    WEIGHTED,
    Fairness,
    Retention,
    Scheduler,
    TopicConfig,
)
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import LATEST_VERSION, WHOLE_FLOWS_VERSION
from falconq_cluster.server.machine.views.unique_keys import UniqueKeyViews
from tests.unit.server.machine.helpers import AT_ONCE, node_of_version, problems_of
from tests.unit.server.machine.leasing import lease_pull, places
from tests.unit.server.machine.scans import remove_settled_now, trim_now

pytestmark = pytest.mark.rule("P28")


def unique(message, key="k", within_ms=10**9, level=0, **timing):
    part = Part(0, level, 1, pack_record(b"%d" % message), **timing)
    return AppendUnique(0, "t", [part], False, keeps_ms=[0], unique_key=key, replaces=True, replace_within_ms=within_ms)


def node_with(limits=DEFAULT_LIMITS, version=LATEST_VERSION, **config):
    node = node_of_version(version, limits)
    node.add_topic("t", TopicConfig(**config))
    return node


def upkeep(node, after_ms=0):
    node.now_ms += after_ms
    for _ in range(4):
        node.command(remove_settled_now(node.machine, "t", node.now_ms))
        node.command(trim_now(node.machine, ["t"], node.now_ms))
    assert problems_of(node) == []


@pytest.mark.parametrize("delay_ms", [0, 10**6])
def test_many_replacements_behind_another_job_leave_the_topic_small(delay_ms):
    node = node_with()
    node.publish("first")
    before = len(node.everything())
    for start in range(0, 400, 20):
        node.command(*(unique(number, delay_ms=delay_ms) for number in range(start, start + 20)))
        upkeep(node)
    topic = node.machine.state.topics["t"]
    assert topic.retained_count + topic.delayed_count == 2
    assert len(node.everything()) <= before + 6


def test_a_delayed_job_is_replaced_without_a_search_through_deleted_keys(monkeypatch):
    node = node_with()
    node.result(unique(0, delay_ms=1000))
    monkeypatch.setattr(Transaction, "last_key", lambda *_: pytest.fail("the job was searched for"))
    node.command(*(unique(number, delay_ms=1000 + number) for number in range(3)))
    assert node.result(unique(3, delay_ms=500)).uniqueness is Uniqueness.REPLACED


def test_a_reminder_can_be_postponed_however_long_ago_it_was_set():
    node = node_with()
    node.result(unique(1, within_ms=250, delay_ms=9000))
    node.now_ms += 8000
    assert node.result(unique(2, within_ms=250, delay_ms=9000)).uniqueness is Uniqueness.REPLACED


def test_constant_updates_do_not_starve_a_job():
    node = node_with()
    results = []
    for number in range(5):
        results.append(node.result(unique(number, within_ms=50, delay_ms=200)).uniqueness)
        node.now_ms += 100
    assert [each is Uniqueness.CREATED for each in results] == [True, False, False, True, False]


@pytest.mark.parametrize(
    ("old", "new"), [({"delay_ms": 9000}, {"delay_ms": 10}), ({"delay_ms": 9000}, {}), ({}, {"level": 1})]
)
def test_version_11_replaces_a_job_of_any_age_if_it_would_run_after_the_new_content(old, new):
    node = node_with(version=11)
    node.result(unique(1, within_ms=250, **old))
    node.now_ms += 300
    assert node.result(unique(2, within_ms=250, **new)).uniqueness is Uniqueness.REPLACED
    node.now_ms += 300
    assert node.result(unique(3, within_ms=250, **new)).uniqueness is Uniqueness.CREATED


@pytest.mark.parametrize("upgraded_before", [2, 3])
def test_a_job_from_before_version_15_stays_superseded_when_its_key_gets_further_jobs(upgraded_before):
    node = node_with(version=WHOLE_FLOWS_VERSION - 1, retry=AT_ONCE)

    def edit(number):
        if number == upgraded_before:
            node.result(RaiseVersion(WHOLE_FLOWS_VERSION))
        record = pack_record(b"%d" % number, "acme", write_headers({UNIQUE_KEY: "k"}))
        node.result(replace(unique(number), parts=[Part(0, 0, 1, record)]))

    def lease(lease_ms):
        leased = node.result(lease_pull(1, lease_ms=lease_ms))
        return [each.message for each in node.views.read_ranges("t", [found.messages for found in leased.ranges])]

    edit(0)
    assert lease(1000) == [b"0"]
    edit(1)
    edit(2)
    assert lease(60_000) == [b"2"]
    edit(3)
    node.now_ms += 2000
    assert lease(60_000) + lease(60_000) + lease(60_000) == [b"3"]
    assert problems_of(node) == []


def test_the_limit_of_delayed_messages_refuses_only_what_adds_one():
    node = node_with(MachineLimits(delayed_per_topic_max=1))
    node.result(unique(1, delay_ms=9000))
    node.result(unique(1, "ready"))
    assert node.result(unique(2, delay_ms=9000)).uniqueness is Uniqueness.REPLACED
    assert node.result(replace(unique(2, "ready", delay_ms=9000), replaces=False)).uniqueness is Uniqueness.KEPT
    assert [node.result(unique(2, key, delay_ms=9000)).code for key in ("ready", "new")] == ["delayed_full"] * 2
    assert node.consume() == ["1"]


def test_keys_do_not_fill_a_topic_that_drops_its_oldest_messages():
    node = node_with(retention=Retention(bytes=1 << 20))
    for start in range(0, 2000, 40):  # The rows of these keys take more room than their messages.
        results = node.command(*(unique(number, f"{number:250}") for number in range(start, start + 40))).results
        assert {getattr(each, "code", None) for each in results} == {None}


def test_a_replacement_in_a_full_topic_is_credited_with_the_old_content_and_drops_nothing():
    node = node_with(retention=Retention(messages=2), overflow=REJECT)
    node.publish("first")
    node.result(unique(1))
    assert node.result(unique(2)).uniqueness is Uniqueness.REPLACED
    assert node.result(unique(3, "other")).code == "topic_full"
    results = [each for _ in range(30) for each in node.command(*map(unique, [2] * 100)).results]
    assert results[-1].code == "topic_full", "the leader has not freed the room of the old contents"
    assert node.machine.state.topics["t"].retained_count < SLACK_COUNT
    assert [each for _ in range(10) for each in node.consume()] == ["first", "2"]

    node = node_with(retention=Retention(messages=2))
    node.publish("first")
    results = [each for _ in range(30) for each in node.command(*map(unique, range(100))).results]
    assert getattr(results[-1], "code", "") == "overloaded"
    assert node.machine.state.topics["t"].retained_count < SLACK_COUNT
    node.command(trim_now(node.machine, ["t"], node.now_ms))
    for _ in range(10):
        upkeep(node)
    assert node.result(unique(7)).uniqueness is Uniqueness.REPLACED
    upkeep(node)
    assert node.consume() == ["first", "7"]


def test_a_key_is_forgotten_soon_after_its_job():
    node = node_with(retention=Retention(acked=True))
    node.command(*(unique(number, str(number)) for number in range(10)))
    node.consume(9)
    upkeep(node)
    upkeep(node, 11_000)
    assert [key[-1:] for key, _ in node.everything() if key[:1] == keys.UNIQUE] == [b"9"]
    node.consume()
    upkeep(node)
    upkeep(node, 40_000)
    assert node.machine.state.topics["t"].outcomes.size_bytes == 0


def test_the_key_of_a_dead_job_is_known_while_its_dead_letter_is():
    node = node_with(retention=Retention(acked=True))
    node.result(unique(1))
    (position,) = places(node.result(lease_pull(1)))
    node.result(Settle(0, "t", "c", [SettleItem(SettleKind.REJECT, *position, bytes(16))]))
    upkeep(node)
    upkeep(node, 3_600_000)
    assert node.machine.state.topics["t"].retained_count == 0
    keys = UniqueKeyViews(node.views.jobs(0), node.machine.state.topics["t"])
    assert keys.find("k", None) is not None


@pytest.mark.parametrize("is_purged", [False, True])
def test_removing_delayed_jobs_frees_the_room_of_their_keys(is_purged):
    node = node_with(retention=Retention(bytes=1 << 20, acked=True), overflow=REJECT)
    topic = node.machine.state.topics["t"]
    for _ in range(2):
        jobs = node.command(*(unique(1, f"{number:256}", delay_ms=10**9) for number in range(480))).results
        upkeep(node)
        assert topic.outcomes.size_bytes > 1 << 18
        cancellations = [CancelMessage(0, "t", job.id_index, job.first_id) for job in jobs]
        node.command(*([PurgeWithDelayed(0, "t")] if is_purged else cancellations))
        while needs_sweep(node.machine.state, topic):
            upkeep(node)
        assert (topic.stored_bytes, topic.unique_count) == (0, 0)


@pytest.mark.parametrize(
    ("policy", "fairness", "change", "expected"),
    [
        (STRICT, UNFAIR, {"level": 0}, Uniqueness.CREATED),
        (STRICT, UNFAIR, {"records": pack_record(b"2", "other")}, Uniqueness.CREATED),
        (WEIGHTED, BY_KEY, {}, Uniqueness.CREATED),
        (WEIGHTED, UNFAIR, {"level": 0}, Uniqueness.REPLACED),
        (STRICT, UNFAIR, {"partition": 1}, Uniqueness.REPLACED),
        (STRICT, BY_KEY, {"records": pack_record(b"2", "other")}, Uniqueness.REPLACED),
        (STRICT, UNFAIR, {"delay_ms": 0}, Uniqueness.REPLACED),
    ],
)
@pytest.mark.parametrize("version", [11, LATEST_VERSION])
def test_only_version_11_predicts_whether_a_job_runs_first(policy, fairness, change, expected, version):
    """The first job is due, but has not been released."""
    scheduler = Scheduler(policy, (("low", 1), ("high", 2)) if policy == WEIGHTED else ())
    node = node_with(version=version, partitions=2, scheduler=scheduler)
    node.machine.state.topics["t"].fairness = Fairness(fairness)
    node.result(first := unique(1, within_ms=1, level=1, delay_ms=100))
    node.now_ms += 200
    result = node.result(replace(first, parts=[replace(first.parts[0], **change)]))
    assert result.uniqueness is (expected if version == 11 else Uniqueness.CREATED)


def test_keys_do_not_keep_a_topic_that_drops_messages_at_its_quota():
    node = node_with(retention=Retention(bytes=1 << 20))
    topic = node.machine.state.topics["t"]
    topic.quotas = replace(topic.quotas, stored_bytes=3 << 19)
    for start in range(0, 2400, 100):
        results = node.command(*(unique(10**599, f"{number:256}") for number in range(start, start + 100))).results
        assert {each.uniqueness for each in results} == {Uniqueness.CREATED}
        node.command(trim_now(node.machine, ["t"], node.now_ms))
    for _ in range(4):
        upkeep(node)
    assert topic.unique_count <= 1.15 * topic.retained_count < 2000


def test_the_keys_of_purged_jobs_leave_with_their_outcomes():
    node = node_with(retention=Retention(bytes=1 << 20, acked=True), overflow=REJECT)
    topic = node.machine.state.topics["t"]
    node.command(*(replace(unique(1, f"{number:256}", delay_ms=10**9), keeps_ms=[6000]) for number in range(480)))
    node.command(PurgeWithDelayed(0, "t"))
    for after_ms in (0, 0, 0, 0, 7000, 0, 0, 0):
        node.command(EraseDeleted())
        upkeep(node, after_ms)
    assert topic.stored_bytes < 1 << 17  # A few keys wait for their timers, since room is no longer short.
