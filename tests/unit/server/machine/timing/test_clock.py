"""A jump of log time removes no message, and after a step back every promise about stored messages still holds."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import ReleaseDelayed
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import RaiseVersion, SetClockBack
from falconq_cluster.server.machine.commands.consumers import Expire, Ordering, Redrive
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteTopic, EraseDeleted
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN
from falconq_cluster.server.machine.stored_settings import Retention
from falconq_cluster.server.machine.versions import CLOCK_STEPS_VERSION, EXACT_DELAYS_VERSION, LATEST_VERSION
from falconq_cluster.server.machine.views.jobs import JobViews
from tests.unit.server.machine.delays import delayed, expiring, part
from tests.unit.server.machine.edits import cancel, change, locate
from tests.unit.server.machine.helpers import START_MS, append, node_of_version, problems_of
from tests.unit.server.machine.keyed import Worker, catch_up, keyed_node, lease, put, set_topic
from tests.unit.server.machine.retention import kept, refused, topic, trim
from tests.unit.server.machine.shard_pair import ShardPair

DAY_MS = 86_400_000
YEAR_MS = 365 * DAY_MS


def set_back(node, step_ms=YEAR_MS):
    assert node.result(SetClockBack(0, node.machine.state.clock.offset_ms + step_ms)) == Done()


def kept_after(node, ms):
    node.now_ms += ms
    trim(node)
    return kept(node)


def release(node):
    while (due_ms := node.machine.state.next_release_ms) is not None and due_ms <= node.now_ms:
        node.command(ReleaseDelayed())
        node.reload()


@pytest.fixture
def node():
    """A node that keeps messages for two days, and has one that is a day old."""
    made = node_of_version()
    topic(made, Retention(ms=2 * DAY_MS))
    made.publish("old")
    made.now_ms += DAY_MS
    return made


def test_a_jump_of_a_year_does_not_count_toward_retention(node):
    node.step(YEAR_MS)
    assert kept_after(node, 0) == ["old"]
    node.publish("new")
    node.reload()
    assert kept_after(node, DAY_MS - 1) == ["old", "new"]
    assert kept_after(node, 1) == ["new"]
    assert kept_after(node, DAY_MS) == []


def test_a_short_outage_counts_toward_retention(node):
    node.step(JUMP_MS_MIN - 1)
    assert kept_after(node, DAY_MS - JUMP_MS_MIN + 1) == []


def test_the_jump_with_which_an_upgraded_cluster_starts_does_not_count_either():
    node = node_of_version(CLOCK_STEPS_VERSION - 1)
    topic(node, Retention(ms=DAY_MS))
    node.publish("old")
    node.step(YEAR_MS)
    node.command(RaiseVersion(CLOCK_STEPS_VERSION))
    assert kept_after(node, DAY_MS - 1) == ["old"]


def test_a_step_back_happens_once_and_later_stamps_do_not_undo_it(node):
    node.step(YEAR_MS)
    for _ in range(2):
        assert node.result(SetClockBack(0, YEAR_MS)) == Done()
        node.reload()
        assert node.publish("new").timestamp_ms == START_MS + DAY_MS
    assert node.machine.stamp_ms == START_MS + DAY_MS + YEAR_MS
    assert refused(node.result(SetClockBack(0, 100 * YEAR_MS))) == "precondition_failed"


def test_messages_with_stamps_in_the_future_age_from_the_step_back(node):
    node.step(YEAR_MS)
    node.publish("ahead")
    set_back(node)
    assert kept_after(node, DAY_MS - 1) == ["old", "ahead"]
    assert kept_after(node, DAY_MS) == ["ahead"]
    assert kept_after(node, 1) == []


def test_an_operation_from_before_a_step_back_has_expired(node):
    node.step(YEAR_MS)
    late = append("late", not_after_ms=node.now_ms + 10_000)
    set_back(node)
    assert refused(node.result(late)) == "expired"
    assert node.result(replace(late, not_after_ms=node.now_ms + 10_000)).count == 1


def test_delayed_messages_keep_their_remaining_wait_and_their_order():
    node = node_of_version(limits=MachineLimits(release_keys_max=10))
    node.step(YEAR_MS)
    for number in range(7):
        node.command(delayed(part(f"before{number}", delay_ms=1000 + number)))
    first_id = f"{node.machine.applied_index}.0"
    set_back(node)
    node.command(delayed(part("after", delay_ms=1010)), delayed(part("later", delay_ms=YEAR_MS)))
    assert change(node, first_id, delay_ms=5) == "overloaded"
    node.now_ms += 999
    release(node)
    assert kept(node) == []
    node.now_ms += 11
    release(node)
    assert kept(node) == [*(f"before{number}" for number in range(7)), "after"]
    assert node.machine.state.delays.count == 1
    assert problems_of(node) == []


def due_times(node):
    """Returns the wait that each delayed message has left, in the order of their ids."""
    return [keys.read_delayed_key(key).due_ms - node.now_ms for key in node.store.scan_keys(keys.DELAYED, keys.PLACED)]


@pytest.mark.parametrize("version", [EXACT_DELAYS_VERSION - 1, LATEST_VERSION], ids=["before the upgrade", "after it"])
def test_a_step_back_corrects_only_the_delays_that_were_given_while_log_time_was_ahead(version):
    node = node_of_version(version)
    fixed = replace(part("fixed", delay_ms=0), due_ms=node.now_ms + 7 * DAY_MS)
    node.command(delayed(fixed), delayed(part("early", delay_ms=2 * DAY_MS), part("edited", delay_ms=2 * DAY_MS)))
    edited = f"{node.machine.applied_index}.2"
    node.command(*map(RaiseVersion, range(version + 1, LATEST_VERSION + 1)))
    for _ in range(2):
        node.step(600_000)
        change(node, edited, delay_ms=1000)
        node.command(delayed(fixed), delayed(part("wrong", delay_ms=DAY_MS)))
        set_back(node, 600_000)
        release(node)
    assert due_times(node) == [7 * DAY_MS, 2 * DAY_MS, 1000, *[7 * DAY_MS, DAY_MS] * 2]
    assert problems_of(node) == []


def test_a_delay_from_the_wrong_period_is_corrected_after_an_upgrade_and_a_move():
    pair = ShardPair(["t"])
    for node in (pair.home, pair.other):
        node.step(YEAR_MS)
    pair.home.command(delayed(part("wrong", delay_ms=DAY_MS)))
    pair.move()
    old = node_of_version(EXACT_DELAYS_VERSION - 1)
    old.step(YEAR_MS)
    old.command(delayed(part("wrong", delay_ms=DAY_MS)), RaiseVersion(EXACT_DELAYS_VERSION))
    for node in (pair.home, old):
        set_back(node)
        release(node)
        assert due_times(node) == [pytest.approx(DAY_MS, abs=1000)]


@pytest.mark.parametrize("version", [EXACT_DELAYS_VERSION - 1, LATEST_VERSION], ids=["before the upgrade", "after it"])
def test_only_a_message_from_before_a_step_back_may_have_expired_unnoticed(version):
    node = node_of_version(version)
    node.command(set_topic(), lease())
    before = node.command(expiring("skipped", ttl_ms=DAY_MS)).index
    node.step(YEAR_MS)
    assert Worker(node).pull() == []
    set_back(node)
    node.command(*map(RaiseVersion, range(version + 1, LATEST_VERSION + 1)))
    after = node.command(expiring("done", ttl_ms=DAY_MS)).index
    assert Worker(node).pull(auto_commit=True) == ["done"]
    views = JobViews(node.machine, node.elapsed_ms)
    statuses = [views.follow("t", index, 0, locate(node, f"{index}.0")).together.status for index in (before, after)]
    assert statuses == ["unknown", "acked"]


@pytest.mark.parametrize("waited_ms", [0, 100])
def test_delayed_messages_of_a_deleted_topic_are_uncounted_once(waited_ms):
    node = node_of_version()
    node.step(YEAR_MS)
    node.command(delayed(part("a")), DeleteTopic(0, "t", ANY_VERSION))
    node.now_ms += waited_ms
    release(node)
    set_back(node)
    release(node)
    node.command(EraseDeleted())
    assert node.machine.state.delays.count == 0
    assert problems_of(node) == []


def test_a_message_with_a_stamp_in_the_future_can_be_cancelled():
    node = keyed_node(fairness="key")
    node.step(YEAR_MS)
    index = node.command(put("a1", "a2")).index
    catch_up(node)
    set_back(node)
    assert cancel(node, f"{index}.0") == "done"
    assert Worker(node).pull() == ["a2"]


def test_a_key_that_moves_to_a_new_partition_keeps_its_order_over_a_step_back():
    node = keyed_node(ordering=Ordering.KEY, per_key=10)
    node.step(YEAR_MS)
    node.command(put("a1"))
    set_back(node)
    node.command(set_topic(partitions=2), put("a2", partition=1))
    assert Worker(node).pull() == ["a1", "a2"]


def test_dead_letters_with_stamps_in_the_future_are_redriven():
    node = keyed_node()
    node.step(YEAR_MS)
    node.command(put("a1"))
    worker = Worker(node)
    worker.settle(SettleKind.REJECT, *worker.pull())
    node.command(Expire([("t", "c")], []))
    set_back(node)
    node.command(Redrive(0, "t", 10))
    assert worker.pull() == ["a1"]


def test_a_slow_redrive_goes_on_when_log_time_passes_the_stamps_from_before_a_step_back():
    node = keyed_node()
    node.step(5000)
    node.command(put(*(f"a{number}" for number in range(10))))
    worker = Worker(node)
    worker.settle(SettleKind.REJECT, *worker.pull(10))
    node.command(Expire([("t", "c")], []))
    set_back(node, 5000)
    assert node.result(Redrive(0, "t", 10, rate=1)).count == 10
    for _ in range(10):
        node.now_ms += 1000
        node.command(Expire([], [name for name, each in node.machine.state.topics.items() if each.redrive_left]))
    assert len(worker.pull(10)) == 10


def test_a_move_to_a_shard_that_knows_nothing_of_a_jump_removes_no_message():
    pair = ShardPair(["t"])
    topic(pair.home, Retention(ms=DAY_MS))
    pair.home.publish("old")
    pair.home.step(20 * DAY_MS)
    pair.other.now_ms += 20 * DAY_MS
    pair.home.publish("new")
    pair.move()
    assert kept_after(pair.home, DAY_MS - 1) == ["old", "new"]
    assert kept_after(pair.home, 1) == []
