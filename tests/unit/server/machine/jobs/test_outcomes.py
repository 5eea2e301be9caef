"""An id tells what became of its job, however that ended, and everything about it is forgotten in the end."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendMany, AppendManyKept, DedupeId, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import RaiseVersion, SetClockBack
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    Ordering,
    Redrive,
    RedriveToFailed,
    Seek,
    SetBatchingConsumer,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    AckRanges,
    CancelJobs,
    GiveUpJobs,
    LeaseRange,
    RetryJobs,
    Settle,
    SettleItem,
    SettleJobs,
    SettleKind,
    SettleWithDetails,
)
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, RedriveMessageToFailed
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    ConfigureTopic,
    DeleteOutcomes,
    EraseDeleted,
    Purge,
    PurgeWithDelayed,
)
from falconq_cluster.server.machine.events import JobsChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import OUTCOME_BYTES
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.topic_rows import OutcomeTotals
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.operations.forgetting import BEHIND_MS
from falconq_cluster.server.machine.stored_settings import (
    DROP_LOWEST,
    DROP_OLDEST,
    REJECT,
    Quotas,
    Retention,
    Retry,
    TopicConfig,
    TopicSettings,
)
from falconq_cluster.server.machine.versions import JOB_FACTS_VERSION, LATEST_VERSION
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner, retention_command
from falconq_cluster.server.machine.views.settled_scan import WAIT_MS
from tests.unit.server.machine.edits import position_of
from tests.unit.server.machine.helpers import node_of_version, problems_of
from tests.unit.server.machine.leasing import lease_pull, places
from tests.unit.server.machine.scans import remove_settled_now

pytestmark = pytest.mark.rule("P25")
HOUR_MS = 3_600_000


class Jobs:
    """A node with the topic `t`, whose failed messages wait for a minute."""

    def __init__(self, version=LATEST_VERSION, limits=DEFAULT_LIMITS, **config):
        self.node = node_of_version(version, limits)
        self.node.add_topic("t", TopicConfig(retry=Retry(60_000, 60_000), **config))

    def publish(self, count=1, keep_ms=HOUR_MS, key=None, **timing):
        records = b"".join(pack_record(b"%d" % number, key) for number in range(count))
        part = Part(0, 0, count, records, **timing)
        first = self.node.result(AppendManyKept(0, "t", [part], False, keeps_ms=[keep_ms])).first_id
        return [(self.node.machine.id_index, first + number) for number in range(count)]

    def pull(self, consumer="c", count=400, **given):
        return places(self.node.result(lease_pull(count, consumer=consumer, in_flight_max=400, **given)))

    def settle(self, kind, position, detail=b"", consumer="c", reason=""):
        item = SettleItem(kind, *position, bytes(16), -1 if kind is SettleKind.NACK else 0, reason=reason)
        assert self.node.result(SettleWithDetails(0, "t", consumer, [item], [detail])).ok_count == 1

    def act(self, kind, *positions):
        return self.node.result(kind(0, "t", self.topic.receipt_number, "c", list(positions)))

    @property
    def topic(self):
        return self.node.machine.state.topics["t"]

    @property
    def views(self):
        return self.node.views.jobs(self.node.elapsed_ms, self.node.now_ms)

    def position(self, job, topic="t"):
        return position_of(self.node.views, topic, *job)

    def state(self, job, consumer=None):
        view = self.views.follow("t", *job, self.position(job), consumer)
        return view and view.together

    def statuses(self, jobs, consumer=None):
        return [self.state(job, consumer).status for job in jobs]

    def upkeep(self, after_ms=0):
        node = self.node
        node.now_ms += after_ms
        for _ in range(5):
            node.now_ms += 1
            node.command(ReleaseDelayed())
            node.command(EraseDeleted())
            for name in list(node.machine.state.trimmable):
                topic = node.machine.state.topics[name]
                scan = RetentionScanner(node.machine, topic, log_time_ms=node.now_ms, elapsed_ms=node.elapsed_ms)
                scan.look(1 << 30)
                node.command(retention_command([name], [scan.found], scan.gaps))
            node.reload()
        assert problems_of(node) == []

    def assert_all_is_forgotten_later(self):
        for name in list(self.node.machine.state.topics):
            self.node.result(PurgeWithDelayed(0, name))
        for _ in range(6):
            self.upkeep(24 * HOUR_MS)
        assert [key for key, _ in self.node.everything() if key[:1] in keys.OF_OUTCOMES] == []
        assert self.topic.outcomes == OutcomeTotals()


def test_a_result_outlives_its_message_for_as_long_as_its_publisher_asked():
    jobs = Jobs(retention=Retention(acked=True))
    (job,) = jobs.publish()
    assert jobs.state(job).status == "waiting"
    (position,) = jobs.pull()
    assert (jobs.state(job).status, jobs.state(job).started_ms) == ("running", jobs.node.now_ms)
    jobs.settle(SettleKind.ACK, position, b'"done"')
    jobs.upkeep()
    jobs.upkeep(HOUR_MS - 100)
    assert jobs.topic.retained_count == 0
    assert (jobs.state(job).status, jobs.views.result(jobs.state(job))) == ("acked", (b'"done"', ""))
    jobs.upkeep(200)
    assert jobs.state(job) is None
    jobs.assert_all_is_forgotten_later()


def test_successive_acknowledgements_store_what_they_would_store_one_by_one():
    results = [b"" if number % 7 == 0 else b"1" * (1 + number % 3 * 100) for number in range(150)]

    def outcomes(size):
        jobs = Jobs()
        ids = jobs.publish(100) + jobs.publish(10, keep_ms=0) + jobs.publish(40)
        jobs.topic.quotas = Quotas(stored_bytes=jobs.topic.stored_bytes + 12_000)
        items = [SettleItem(SettleKind.ACK, *position, bytes(16)) for position in jobs.pull()]
        # The nack comes first, so the acknowledgement of its message fails.
        items, details = [SettleItem(SettleKind.NACK, 0, 20, bytes(16), -1), *items], [b"", *results]
        failed_count = 0
        for start in range(0, len(items), size):
            settle = SettleWithDetails(0, "t", "c", items[start : start + size], details[start : start + size])
            failed_count += len(jobs.node.result(settle).failed)
        found = [(state.status, *jobs.views.result(state)) for state in map(jobs.state, ids)]
        totals = jobs.topic.outcomes
        jobs.assert_all_is_forgotten_later()
        return found, failed_count, totals

    found, failed_count, _ = together = outcomes(400)
    assert together == outcomes(1)
    assert (found[1], found[20][0], failed_count) == (("acked", results[1], ""), "retrying", 1)
    assert "quota" in found[-1][2]


def test_a_result_that_does_not_fit_into_the_quota_is_left_out_and_the_job_is_acknowledged():
    jobs = Jobs()
    jobs.topic.quotas = Quotas(stored_bytes=1000)
    (job,) = jobs.publish()
    jobs.settle(SettleKind.ACK, *jobs.pull(), b"1" * 1000)
    result, why = jobs.views.result(jobs.state(job))
    assert (jobs.state(job).status, result, "storedBytes" in why) == ("acked", None, True)


def test_ranges_and_automatic_acknowledgements_end_only_their_own_jobs():
    jobs = Jobs()
    jobs.publish(7, keep_ms=0)
    many = jobs.publish(200)
    jobs.pull(count=107, auto_commit=True)
    jobs.pull(count=90)
    jobs.node.result(AckRanges(0, "t", "c", [LeaseRange(0, 110, 70, bytes(16))]))
    expected = ["acked"] * 100 + ["running"] * 3 + ["acked"] * 70 + ["running"] * 17 + ["waiting"] * 10
    assert jobs.statuses(many) == expected
    jobs.node.result(Purge(0, "t"))
    expected = [status if status == "acked" else "purged" for status in expected]
    assert jobs.statuses(many) == expected
    jobs.upkeep()
    assert jobs.statuses(many) == expected
    jobs.assert_all_is_forgotten_later()


def test_each_way_to_end_without_a_worker_has_its_status():
    jobs = Jobs(retention=Retention(ms=600_000))
    jobs.pull()
    expired, (dropped, cancelled, moved) = jobs.publish(ttl_ms=1000), jobs.publish(3)
    delayed = jobs.publish(2, delay_ms=10 * HOUR_MS)
    jobs.node.result(CancelMessage(0, "t", *cancelled, 0, 2))
    jobs.node.result(ChangeMessage(0, "t", *moved, 0, 3, level=1, delay_ms=HOUR_MS))
    jobs.node.result(CancelMessage(0, "t", *delayed[0]))
    everything = [*expired, dropped, cancelled, moved, *delayed]
    jobs.upkeep(2000)
    assert jobs.statuses(everything) == ["expired", "waiting", "cancelled", "delayed", "cancelled", "delayed"]
    jobs.upkeep(600_000)
    jobs.node.result(PurgeWithDelayed(0, "t"))
    for _ in range(2):
        assert jobs.statuses(everything) == ["expired", "dropped", "cancelled", "purged", "cancelled", "purged"]
        jobs.upkeep()
    jobs.assert_all_is_forgotten_later()


def test_deleting_outcomes_spares_jobs_that_are_purged_after_the_request():
    jobs = Jobs()
    (earlier,) = jobs.publish()
    jobs.node.result(Purge(0, "t"))
    jobs.upkeep(10)
    (later,) = jobs.publish()
    jobs.node.result(DeleteOutcomes(0, "t"))
    jobs.node.now_ms += 10
    jobs.node.result(Purge(0, "t"))
    for _ in range(4):
        jobs.upkeep(10)
    assert (jobs.state(earlier), jobs.state(later).status) == (None, "purged")


def test_a_death_keeps_its_facts_if_the_consumer_skips_the_redrive():
    jobs = Jobs()
    (job,) = jobs.publish()
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    dead = jobs.state(job)
    jobs.node.result(Redrive(0, "t", 0))
    jobs.node.result(Seek(0, "t", "c", Start(StartKind.LATEST)))
    assert (jobs.state(job).status, jobs.state(job).started_ms) == ("dead", dead.started_ms)
    assert dead.started_ms


def test_small_dead_letters_of_an_ordered_key_do_not_overtake_large_ones():
    jobs = Jobs()
    node, settings = jobs.node, ConsumerSettings(ordering=Ordering.KEY)
    node.result(SetBatchingConsumer(0, "t", "c", settings, messages_per_key=50))
    for number in range(30):
        record = pack_record(b"%d" % number + b" " * (100_000 if number % 2 else 100), "k")
        node.result(AppendManyKept(0, "t", [Part(0, 0, 1, record)], False, keeps_ms=[0]))
    items = [SettleItem(SettleKind.REJECT, *each, bytes(16)) for each in jobs.pull(bytes_max=1 << 23)]
    assert node.result(Settle(0, "t", "c", items)).ok_count == 30
    for _ in range(10):
        node.command(Expire([("t", "c")], []))
    assert [int(each.message) for each in node.views.peek("t.dead", partition=0, offset=0, count=30)] == [*range(30)]


def test_a_job_that_ran_is_not_called_expired_after_a_seek_back():
    jobs = Jobs()
    (job,) = jobs.publish(keep_ms=0, ttl_ms=100)
    jobs.settle(SettleKind.ACK, *jobs.pull())
    jobs.node.now_ms += 200
    jobs.node.result(Seek(0, "t", "c", Start(StartKind.EARLIEST)))
    assert jobs.state(job).status == "unknown"


def test_a_consumer_that_starts_after_a_job_does_not_change_its_outcome():
    jobs = Jobs(retention=Retention(ms=60_000))
    (job,) = jobs.publish(delay_ms=10)
    jobs.upkeep(10)
    jobs.settle(SettleKind.ACK, *jobs.pull())
    jobs.pull("later", level_min=1)
    jobs.node.result(Seek(0, "t", "later", Start(StartKind.LATEST)))
    jobs.upkeep(60_000)
    jobs.pull("last")
    assert [jobs.state(job, name).status for name in (None, "later", "last")] == ["acked", "skipped", "skipped"]


@pytest.mark.parametrize("keep_ms", [0, HOUR_MS])
@pytest.mark.parametrize("ordering", [Ordering.NONE, Ordering.KEY])
def test_an_id_follows_its_job_through_retries_dead_letters_and_redrives_to_one_consumer(keep_ms, ordering):
    jobs = Jobs(retention=Retention(acked=True))
    for name in ("c", "billing"):
        given = ConsumerSettings(ordering=ordering)
        jobs.node.result(SetBatchingConsumer(0, "t", name, given, messages_per_key=1))
    (job,) = jobs.publish(keep_ms=keep_ms, key="a")
    jobs.settle(SettleKind.ACK, *jobs.pull("billing"), consumer="billing")
    for count in range(3):
        (position,) = jobs.pull()
        jobs.settle(SettleKind.NACK, position, b"x" * 2000 + b"\nline 3", reason="KeyError")
        state = jobs.state(job)
        assert (state.status, state.error, state.traceback) == ("retrying", "KeyError", "line 3")
        assert jobs.pull() == []
        assert jobs.act(RetryJobs, position).ok_count == 1
        assert jobs.pull() == [position]
        jobs.settle(SettleKind.NACK, position)
        assert jobs.act(GiveUpJobs, position).ok_count == 1
        jobs.upkeep(5 * HOUR_MS)
        state = jobs.state(job)
        assert (state.status, state.reason, state.tries, state.redrive_count) == ("dead", "givenUp", 2, count)
        assert jobs.views.body("t", *job, jobs.position(job)).message == b"0"
        if count == 1:
            jobs.node.result(RedriveToFailed(0, "t", 0))
        else:
            letter = tuple(map(int, state.dead_letter[1].split(".")))
            at = jobs.position(letter, state.dead_letter[0])
            jobs.node.result(RedriveMessageToFailed(0, "t", *letter, at.partition, at.offset))
        assert (jobs.state(job).status, jobs.pull("billing")) == ("waiting", [])
    jobs.settle(SettleKind.ACK, *jobs.pull(), b"7")
    assert jobs.state(job, "c").status == "acked"
    jobs.upkeep(60_000)
    if keep_ms:
        assert (jobs.state(job).status, jobs.views.result(jobs.state(job, "c"))) == ("acked", (b"7", ""))
    else:
        assert jobs.state(job).status == "unknown"
    jobs.assert_all_is_forgotten_later()


@pytest.mark.parametrize("end", [SettleKind.ACK, SettleKind.REJECT])
def test_a_release_is_no_try_and_a_traceback_stays_with_its_error(end):
    jobs = Jobs()
    (job,) = jobs.publish()
    jobs.settle(SettleKind.RELEASE, *jobs.pull())
    assert jobs.state(job).tries == 0
    jobs.settle(SettleKind.NACK, position := jobs.pull()[0], b"line 1", reason="first")
    jobs.act(RetryJobs, position)
    jobs.settle(end, *jobs.pull(), b"2")
    state = jobs.state(job)
    assert state.tries == 2
    assert (state.error, state.traceback) == (("", "") if end is SettleKind.ACK else ("first", "line 1"))


def test_a_job_that_has_died_with_its_worker_says_so():
    jobs = Jobs(deliveries_max=1)
    crashed, rejected = jobs.publish(2)
    jobs.settle(SettleKind.REJECT, jobs.pull()[1])
    jobs.node.now_ms += HOUR_MS
    jobs.node.command(Expire([("t", "c")], []))
    states = map(jobs.state, (crashed, rejected))
    assert [(each.status, each.tries, each.is_lease_expired) for each in states] == [
        ("dead", 1, True),
        ("dead", 1, False),
    ]


def test_a_dead_letter_stays_if_the_only_consumer_that_should_get_it_is_gone():
    jobs = Jobs()
    (job,) = jobs.publish()
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    jobs.node.result(DeleteConsumer(0, "t", "c"))
    jobs.node.result(RedriveToFailed(0, "t", 0))
    assert (jobs.topic.retained_count, jobs.state(job).status) == (1, "dead")
    assert jobs.node.result(Redrive(0, "t", 0)).count == 1
    assert (jobs.topic.retained_count, jobs.state(job).status) == (2, "waiting")


@pytest.mark.parametrize("is_settled_removed", [False, True])
def test_deleting_the_consumer_of_a_redriven_job_does_not_turn_its_failure_into_a_success(is_settled_removed):
    jobs = Jobs(retention=Retention(acked=is_settled_removed))
    (job,) = jobs.publish()
    jobs.settle(SettleKind.ACK, *jobs.pull("d"), consumer="d")
    jobs.settle(SettleKind.REJECT, *jobs.pull(), reason="bad")
    jobs.node.result(RedriveToFailed(0, "t", 0))
    jobs.node.result(DeleteConsumer(0, "t", "c"))
    assert jobs.pull("d") == []
    jobs.upkeep(WAIT_MS)
    state = jobs.state(job)
    assert (state.consumer, state.status, state.reason, state.redrive_count) == ("c", "dead", "bad", 1)


def test_an_id_follows_a_redrive_to_the_consumer_that_has_replaced_the_failed_one():
    jobs = Jobs()
    (job,) = jobs.publish()
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    jobs.node.result(DeleteConsumer(0, "t", "c"))
    jobs.node.result(SetConsumer(0, "t", "new", ConsumerSettings(Start(StartKind.LATEST))))
    assert jobs.state(job).status == "dead"
    jobs.node.result(Redrive(0, "t", 0))
    assert jobs.state(job).status == "waiting"
    jobs.settle(SettleKind.ACK, *jobs.pull("new"), b"7", consumer="new")
    assert (jobs.state(job).status, jobs.views.result(jobs.state(job))) == ("acked", (b"7", ""))


@pytest.mark.parametrize("delay_ms", [0, 1000])
def test_a_publish_needs_room_in_the_quota_for_its_outcomes(delay_ms):
    jobs = Jobs()
    jobs.topic.quotas = Quotas(stored_bytes=3000)
    jobs.publish(30, delay_ms=delay_ms)
    part = Part(0, 0, 20, pack_record(b"1") * 20, delay_ms=delay_ms)
    refusal = jobs.node.result(AppendManyKept(0, "t", [part], False, keeps_ms=[HOUR_MS]))
    assert refusal.code == "quota_exceeded"
    assert f"unique keys take {jobs.topic.outcomes.size_bytes} bytes" in refusal.detail
    assert jobs.topic.outcomes.size_bytes >= 30 * OUTCOME_BYTES


def test_retrying_a_later_job_of_an_ordered_key_keeps_the_order():
    jobs = Jobs()
    jobs.node.result(SetBatchingConsumer(0, "t", "c", ConsumerSettings(ordering=Ordering.KEY), messages_per_key=3))
    jobs.publish(3, key="a")
    first, second, third = jobs.pull()
    for position in (first, second, third):
        jobs.settle(SettleKind.NACK, position)
    assert (jobs.act(RetryJobs, third).ok_count, jobs.pull()) == (1, [])
    assert (jobs.act(GiveUpJobs, second).ok_count, jobs.pull()) == (1, [])
    assert (jobs.act(RetryJobs, first, second, (9, 9)).ok_count, jobs.pull()) == (1, [first, third])


def test_an_error_with_changing_numbers_does_not_push_other_errors_out():
    jobs = Jobs()
    jobs.publish(10, keep_ms=0)
    for number, position in enumerate(jobs.pull()):
        jobs.settle(SettleKind.NACK, position, reason=f"no order {number}" if number else "the disk is full")
    errors = [error.text for error in jobs.node.views.consumers.consumer("t", "c").errors]
    assert (errors[0], errors[-1]) == ("no order 9", "the disk is full")


def test_each_entry_that_ends_a_job_announces_it_even_within_one_millisecond():
    jobs = Jobs()
    (first, _) = jobs.publish(2)
    for position in jobs.pull():
        applied = jobs.node.command(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, *position, bytes(16))]))
        assert JobsChanged("t", first[0], 0) in applied.events


def test_a_job_that_succeeded_stays_so_when_a_consumer_is_created_after_a_purge():
    jobs = Jobs()
    done, lost = jobs.publish(2)
    jobs.settle(SettleKind.ACK, *jobs.pull(count=1))
    jobs.node.result(Purge(0, "t"))
    jobs.pull("later")
    assert jobs.statuses([done, lost]) == ["acked", "purged"]


def test_a_seek_changes_no_outcome_of_a_job_that_is_gone():
    jobs = Jobs()
    jobs.pull("late")
    (skipped,) = jobs.publish()
    jobs.node.result(Seek(0, "t", "late", Start(StartKind.LATEST)))
    (lost,) = jobs.publish()
    for _ in range(2):
        jobs.settle(SettleKind.ACK, *jobs.pull(count=1))
    jobs.node.result(Purge(0, "t"))
    for kind in (StartKind.LATEST, StartKind.EARLIEST):
        jobs.node.result(Seek(0, "t", "late", Start(kind)))
        assert jobs.statuses([skipped, lost]) == ["acked", "purged"]


def test_a_seek_does_not_turn_a_job_without_a_kept_outcome_from_acknowledged_into_skipped():
    jobs = Jobs()
    both = jobs.publish(2, keep_ms=0)
    jobs.settle(SettleKind.ACK, *jobs.pull(count=1))
    jobs.node.result(Seek(0, "t", "c", Start(StartKind.LATEST)))
    assert jobs.statuses(both) == ["unknown", "skipped"]


def test_a_job_before_the_start_of_a_consumer_from_an_earlier_version_is_not_told_as_acknowledged():
    jobs = Jobs()
    jobs.node = node_of_version(9)
    jobs.node.publish("1")
    job = jobs.node.machine.id_index, 0
    jobs.node.result(SetConsumer(0, "t", "c", ConsumerSettings(Start(StartKind.LATEST))))
    jobs.node.command(RaiseVersion(10))
    assert jobs.state(job).status == "unknown"


def test_a_job_that_a_seek_has_passed_in_an_earlier_version_is_not_told_as_acknowledged():
    jobs = Jobs()
    jobs.node = node_of_version(9)
    jobs.node.add_topic("t", TopicConfig())
    jobs.node.result(SetConsumer(0, "t", "c", ConsumerSettings()))
    jobs.node.publish("1")
    job = jobs.node.machine.id_index, 0
    jobs.node.result(Seek(0, "t", "c", Start(StartKind.LATEST)))
    jobs.node.command(RaiseVersion(10))
    assert jobs.state(job).status == "unknown"


def test_a_job_that_expired_before_the_clock_was_set_back_is_not_told_as_acknowledged():
    jobs = Jobs()
    (job,) = jobs.publish(keep_ms=0, ttl_ms=1000)
    jobs.node.now_ms += 2000
    assert jobs.pull() == []
    jobs.node.result(SetClockBack(0, 5000))
    assert jobs.state(job).status == "unknown"


def test_a_job_that_was_redriven_to_one_consumer_can_be_cancelled_after_the_others_have_skipped_it():
    jobs = Jobs()
    (job,) = jobs.publish()
    jobs.settle(SettleKind.ACK, *jobs.pull("billing"), consumer="billing")
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    jobs.node.result(RedriveToFailed(0, "t", 0))
    assert jobs.pull("billing") == []
    copy = map(int, jobs.state(job, "c").id.split("."))
    assert jobs.node.result(CancelMessage(0, "t", *copy, 0, 1)) == Done()
    assert (jobs.state(job).status, jobs.pull()) == ("cancelled", [])


def test_an_id_still_leads_to_a_dead_letter_that_an_edit_has_moved():
    jobs = Jobs()
    (job,) = jobs.publish(keep_ms=0)
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    letter = tuple(map(int, jobs.state(job).dead_letter[1].split(".")))
    jobs.node.result(ChangeMessage(0, "t.dead", *letter, 0, 0, delay_ms=100 * HOUR_MS))
    for name in ("t", "t.dead"):
        jobs.node.result(Purge(0, name))
    jobs.upkeep(5 * HOUR_MS)
    assert jobs.state(job).dead_letter == ("t.dead", "{}.{}".format(*letter))


def test_removing_settled_jobs_counts_their_pages_toward_the_bound_of_an_entry():
    jobs = Jobs(retention=Retention(acked=True))
    jobs.publish()
    jobs.pull()
    for _ in range(100):
        jobs.publish(400)
        jobs.pull(auto_commit=True)
    removal = remove_settled_now(jobs.node.machine, "t", jobs.node.now_ms + WAIT_MS)
    assert 100 < len(jobs.node.command(removal).changes) < 1000


def test_results_go_at_the_rate_at_which_they_come_even_if_the_leader_does_not_keep_up():
    jobs = Jobs()
    for _ in range(30):
        jobs.node.now_ms += 1000
        jobs.publish(50, keep_ms=1000)
        items = [SettleItem(SettleKind.ACK, *position, bytes(16)) for position in jobs.pull()]
        jobs.node.result(SettleWithDetails(0, "t", "c", items, [b"7"] * len(items)))
    # Each second adds 50 results, and one timer for their ends.
    assert sum(key[:1] == keys.KEPT for key, _ in jobs.node.everything()) <= 51 * (1 + BEHIND_MS // 1000)
    assert problems_of(jobs.node) == []


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        (keys.JOBS, "does not have it at offset"),
        (keys.JOBS, "its page of jobs is neither there nor being forgotten"),
        (keys.JOBS, "it has 0 jobs whose outcomes are to be kept, and counts 3"),
        (keys.JOB_POSITIONS, "it has 0 positions of jobs, and counts 3"),
        (keys.DEAD_JOB, "it has 0 dead jobs whose outcomes are kept, and counts 1"),
        (keys.KEPT, "its timer is missing"),
        (keys.KEPT, "bytes of outcomes, and counts"),
        (keys.KEPT, "1 pages of jobs wait for their time, and 0 have one"),
        (keys.DELAYED, "is gone, and its outcome is not recorded"),
    ],
)
def test_the_check_of_a_store_finds_missing_rows_of_outcomes(table, problem):
    jobs = Jobs()
    jobs.publish(3)
    delayed, cancelled = (jobs.publish(keep_ms=HOUR_MS * (table != keys.JOBS), delay_ms=HOUR_MS) for _ in range(2))
    jobs.node.result(CancelMessage(0, "t", *cancelled[0]))
    acked, rejected, _ = jobs.pull()
    jobs.settle(SettleKind.ACK, acked, b"7")
    jobs.settle(SettleKind.REJECT, rejected)
    assert (jobs.statuses(delayed), problems_of(jobs.node)) == (["delayed"], [])
    jobs.node.store.write([(key, None) for key, _ in jobs.node.everything() if key[:1] == table])
    assert any(problem in each for each in problems_of(jobs.node))


def test_a_deletion_of_outcomes_does_not_wait_for_the_erasure_of_settled_messages():
    jobs = Jobs(retention=Retention(acked=True))
    jobs.publish(3)
    for position in jobs.pull():
        jobs.settle(SettleKind.ACK, position, b"1")
    node = jobs.node
    scan = RetentionScanner(node.machine, jobs.topic, log_time_ms=node.now_ms, elapsed_ms=node.elapsed_ms)
    scan.look(1 << 30)
    node.command(retention_command([], [scan.found], scan.gaps))
    node.result(DeleteOutcomes(0, "t"))
    for _ in range(3):
        node.command(retention_command(["t"], [], []))
    assert jobs.topic.has_unerased
    assert (jobs.topic.sweep, jobs.topic.outcomes.size_bytes) == (None, 0)


def test_a_deletion_of_outcomes_ends_although_it_is_requested_again_after_each_step():
    jobs = Jobs(limits=MachineLimits(trim_keys_max=5))
    for _ in range(10):
        jobs.publish()
        jobs.settle(SettleKind.ACK, *jobs.pull(), b"1")
    for _ in range(200):
        jobs.node.result(DeleteOutcomes(0, "t"))
        jobs.node.command(retention_command(["t"], [], []))
    assert jobs.topic.outcomes.size_bytes == 0


def test_a_deletion_of_outcomes_spares_a_job_that_ends_after_the_clock_is_set_back():
    jobs = Jobs(retention=Retention(acked=True))
    [job] = jobs.publish()
    jobs.node.result(DeleteOutcomes(0, "t"))
    assert jobs.node.result(SetClockBack(0, HOUR_MS)) == Done()
    jobs.node.now_ms += 10
    jobs.settle(SettleKind.ACK, *jobs.pull())
    node = jobs.node
    scan = RetentionScanner(node.machine, jobs.topic, log_time_ms=node.now_ms, elapsed_ms=node.elapsed_ms)
    scan.look(1 << 30)
    node.command(retention_command([], [scan.found], scan.gaps))
    jobs.upkeep()
    assert (jobs.topic.sweep, jobs.topic.retained_count, jobs.statuses([job])) == (None, 0, ["acked"])


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_deletion_of_outcomes_reaches_a_job_that_had_ended_before_the_clock_was_set_back(is_cancelled):
    jobs = Jobs(retention=Retention(acked=True))
    jobs.publish()
    [position] = jobs.pull()
    if is_cancelled:
        jobs.act(CancelJobs, position)
    jobs.settle(SettleKind.NACK if is_cancelled else SettleKind.ACK, position)
    jobs.upkeep()
    assert jobs.node.result(SetClockBack(0, HOUR_MS)) == Done()
    jobs.node.result(DeleteOutcomes(0, "t"))
    for _ in range(3):
        jobs.upkeep(10)
    assert jobs.topic.outcomes.size_bytes == 0


def test_a_jump_of_the_clocks_does_not_end_the_history_of_a_cancelled_job():
    jobs = Jobs(overflow=REJECT)
    jobs.topic.config = replace(jobs.topic.config, retention=Retention(bytes=500, acked=True))
    [job] = jobs.publish()
    [position] = jobs.pull()
    jobs.node.result(SettleJobs(0, "t", "c", [SettleItem(SettleKind.PROGRESS, *position, bytes(16))], [b"50"], {}))
    jobs.act(CancelJobs, position)
    jobs.settle(SettleKind.NACK, position)
    jobs.node.step(2 * HOUR_MS)
    for _ in range(2):
        jobs.upkeep()
    assert (jobs.topic.retained_count, jobs.state(job).progress) == (0, b"50")


@pytest.mark.parametrize(("keep_ms", "status"), [(HOUR_MS, "skipped"), (0, "unknown")])
def test_a_job_does_not_wait_for_a_deleted_consumer_that_had_tried_it(keep_ms, status):
    jobs = Jobs()
    (job,) = jobs.publish(keep_ms=keep_ms)
    (position,) = jobs.pull("old")
    if not keep_ms:  # Only a death names the consumer then.
        jobs.settle(SettleKind.REJECT, position, consumer="old")
        jobs.node.result(Seek(0, "t", "old", Start(StartKind.EARLIEST)))
        assert jobs.pull("old") == [position]
    jobs.node.result(DeleteConsumer(0, "t", "old"))
    assert jobs.state(job).status == "waiting"
    assert jobs.pull() == [position]
    jobs.settle(SettleKind.ACK, position)
    assert (jobs.state(job).status, jobs.state(job).is_abandoned) == (status, keep_ms > 0)


def forward_to(jobs, position, level=0):
    append = AppendMany(0, "u", [Part(0, level, 1, pack_record(b"1"))], False, (), DedupeId(" key", 0, bytes(16)))
    return jobs.node.result(AckAndAppend(0, "t", "c", [(*position, bytes(16))], append))


def test_a_forward_to_a_level_that_a_full_topic_lacks_is_refused():
    jobs = Jobs()
    jobs.publish()
    jobs.node.add_topic("u", TopicConfig(levels=("only",), retention=Retention(messages=1), overflow=DROP_LOWEST))
    jobs.node.result(AppendMany(0, "u", [Part(0, 0, 1, pack_record(b"1"))], False))
    assert forward_to(jobs, *jobs.pull(), level=2).code == "unknown_priority"


def test_a_step_is_forwarded_without_its_outcome_if_only_that_has_no_room():
    jobs = Jobs()
    (job,) = jobs.publish()
    jobs.node.add_topic("u", TopicConfig())
    target = jobs.node.machine.state.topics["u"]
    target.quotas = Quotas(stored_bytes=OUTCOME_BYTES)
    forward_to(jobs, *jobs.pull())
    assert (jobs.state(job).status, target.retained_count, target.outcomes.message_count) == ("acked", 1, 0)


@pytest.mark.parametrize("ordering", [Ordering.NONE, Ordering.KEY])
@pytest.mark.parametrize("end", ["earlier nack", "later nack", "later ack", "expiry"])
def test_the_reader_of_dead_letters_does_not_get_a_deleted_one_again(ordering, end):
    jobs = Jobs()
    first, _ = jobs.publish(2, key="k")
    for position in jobs.pull():
        jobs.settle(SettleKind.REJECT, position)
    node, (holder, letter) = jobs.node, jobs.state(first).dead_letter
    node.result(SetConsumer(0, holder, "reader", ConsumerSettings(ordering=ordering)))

    def pull():
        return places(node.result(replace(lease_pull(1, consumer="reader"), topic=holder)))

    def settle(kind):
        assert node.result(Settle(0, holder, "reader", [SettleItem(kind, 0, 0, bytes(16))])).ok_count == 1

    assert pull() == [(0, 0)]
    if end == "earlier nack":
        settle(SettleKind.NACK)
    assert node.result(CancelMessage(0, holder, *map(int, letter.split(".")), 0, 0)) == Done()
    if end.startswith("later"):
        settle(SettleKind.NACK if end == "later nack" else SettleKind.ACK)
    jobs.upkeep(HOUR_MS)
    assert pull() == [(0, 1)]


def test_cancelling_jobs_of_one_large_batch_reads_it_once():
    jobs = Jobs()
    jobs.node.result(AppendMany(0, "t", [Part(0, 0, 20, pack_record(b"1" * 45_000) * 20)], False))
    jobs.pull(count=1)
    assert jobs.act(CancelJobs, *((0, offset) for offset in range(1, 20))).ok_count == 19


def test_a_job_that_succeeds_after_the_upgrade_keeps_its_error_from_before():
    jobs = Jobs(JOB_FACTS_VERSION - 1)
    (job,) = jobs.publish()
    jobs.settle(SettleKind.NACK, *jobs.pull(), reason="timeout")
    jobs.node.command(RaiseVersion(JOB_FACTS_VERSION))
    jobs.upkeep(60_000)
    jobs.settle(SettleKind.ACK, *jobs.pull())
    assert (jobs.state(job).status, jobs.state(job).earlier_error) == ("acked", "timeout")
    jobs.assert_all_is_forgotten_later()


@pytest.mark.parametrize("overflow", [DROP_OLDEST, DROP_LOWEST])
def test_outcomes_that_stay_with_their_messages_never_fill_a_topic_that_drops_messages(overflow):
    jobs = Jobs(overflow=overflow)
    jobs.topic.config = replace(jobs.topic.config, retention=Retention(bytes=10_000))
    jobs.publish(300)
    assert jobs.topic.retained_bytes < 10_000 < jobs.topic.outcomes.size_bytes
    first, second, *_ = jobs.pull()
    jobs.settle(SettleKind.ACK, first, b"1" * 10_000)
    jobs.settle(SettleKind.ACK, second, b"2")
    refusal = jobs.node.result(AppendManyKept(0, "t", [Part(0, 0, 1, pack_record(b"1"))], False, keeps_ms=[1]))
    assert (refusal.code, jobs.topic.result_bytes) == ("topic_full", 10_000 + OUTCOME_BYTES)
    assert "falconq topic delete-outcomes t" in refusal.detail
    assert "dead" not in refusal.detail
    jobs.node.result(DeleteOutcomes(0, "t"))
    jobs.upkeep()
    assert jobs.statuses(jobs.publish()) == ["waiting"]


def test_a_running_job_that_is_cancelled_has_its_last_try():
    jobs = Jobs()
    (job,) = jobs.publish()
    (position,) = jobs.pull(lease_ms=1000)
    assert jobs.act(CancelJobs, position).ok_count == 1
    assert (jobs.state(job).status, jobs.state(job).is_cancelling) == ("running", True)
    jobs.node.now_ms += 120_000  # The worker has vanished, and the lease and any backoff are over.
    assert jobs.pull() == []
    jobs.node.command(Expire([("t", "c")], []))
    assert jobs.state(job).status == "cancelled"


def test_cancelled_jobs_give_their_room_back_each_time():
    jobs = Jobs(overflow=REJECT)
    jobs.topic.config = replace(jobs.topic.config, retention=Retention(bytes=10_000, acked=True))
    jobs.pull()
    for first in range(0, 240, 80):
        jobs.publish(80, keep_ms=0)
        assert jobs.act(CancelJobs, *((0, offset) for offset in range(first, first + 80))).ok_count == 80
        assert jobs.topic.outcomes.size_bytes > 10_000
        jobs.upkeep()
        assert jobs.topic.stored_bytes == 0


def test_a_job_that_succeeds_without_a_result_counts_as_much_as_in_earlier_versions():
    jobs = Jobs()
    jobs.publish(key="a long partition key")
    jobs.settle(SettleKind.ACK, *jobs.pull())
    assert jobs.topic.outcomes.size_bytes == OUTCOME_BYTES


def test_a_cancelled_job_is_not_kept_much_longer_than_its_publisher_asked():
    jobs = Jobs(retention=Retention(acked=True))
    jobs.pull()
    jobs.publish(keep_ms=1000)
    jobs.act(CancelJobs, (0, 0))
    for _ in range(3):
        jobs.upkeep(6000)
    assert jobs.topic.stored_bytes == 0


def test_cancelled_jobs_whose_messages_leave_late_do_not_keep_a_topic_full():
    jobs = Jobs(overflow=REJECT)
    jobs.topic.config = replace(jobs.topic.config, retention=Retention(bytes=10_000, acked=True))
    jobs.pull(consumer="c")
    jobs.pull(consumer="late")
    jobs.publish(80, keep_ms=1000)
    jobs.act(CancelJobs, *((0, offset) for offset in range(80)))
    jobs.upkeep(12_000)
    assert jobs.topic.outcomes.size_bytes > 10_000
    for position in jobs.pull(consumer="late"):
        jobs.settle(SettleKind.ACK, position, consumer="late")
    for _ in range(3):
        jobs.upkeep(5000)
    assert jobs.topic.stored_bytes == 0


@pytest.mark.parametrize("neighbour", ["dead", "running"])
def test_a_job_is_forgotten_at_its_own_time_whatever_becomes_of_the_others_in_its_page(neighbour):
    jobs = Jobs(retention=Retention(acked=True))
    ids = jobs.publish(64, keep_ms=1000)
    positions = jobs.pull(lease_ms=HOUR_MS)
    straggler, position = ids.pop(30), positions.pop(30)
    if neighbour == "dead":
        jobs.settle(SettleKind.REJECT, position, reason="bad")
        jobs.node.command(Expire([("t", "c")], []))
    for each in positions:
        jobs.settle(SettleKind.ACK, each, b'"%s"' % (b"r" * 100))
    for _ in range(3):
        jobs.upkeep(WAIT_MS)
        jobs.node.command(remove_settled_now(jobs.node.machine, "t", jobs.node.now_ms))
    jobs.upkeep(WAIT_MS)
    assert jobs.topic.outcomes.size_bytes < 4 * OUTCOME_BYTES
    assert [jobs.state(job) for job in ids] == [None] * 63
    assert jobs.state(straggler).status == neighbour
    jobs.assert_all_is_forgotten_later()


def test_a_dead_job_whose_letter_is_deleted_early_frees_its_room_when_its_own_time_is_over():
    jobs = Jobs(retention=Retention(acked=True, bytes=1 << 20))
    (job,) = jobs.publish(keep_ms=5000)
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    jobs.upkeep()
    jobs.node.result(Purge(0, "t.dead"))
    jobs.upkeep(4000)
    assert jobs.state(job).status == "dead"
    for _ in range(2):
        jobs.upkeep(1100)
    assert jobs.topic.outcomes.size_bytes == 0


def test_a_work_queue_without_a_limit_of_bytes_forgets_the_histories_of_deleted_dead_letters():
    jobs = Jobs(retention=Retention(acked=True, messages=10), overflow=REJECT)
    later = LaterTopicSettings(is_work_queue=True)
    jobs.node.result(ConfigureTopic(0, "t", ANY_VERSION, is_change=True, given=TopicSettings(), later=later))
    jobs.publish(keep_ms=0)
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    jobs.upkeep()
    assert jobs.topic.outcomes.size_bytes > 0
    jobs.node.result(Purge(0, "t.dead"))
    jobs.upkeep()
    assert jobs.topic.outcomes.size_bytes == 0


def test_a_delayed_job_leaves_no_history_if_its_dead_letter_is_deleted_before_its_message_is_erased():
    jobs = Jobs(retention=Retention(acked=True, bytes=1 << 20))
    jobs.publish(keep_ms=0, delay_ms=100)
    jobs.upkeep(100)
    jobs.settle(SettleKind.REJECT, *jobs.pull())
    for name in ("t", "t.dead"):
        jobs.node.result(Purge(0, name))
    jobs.upkeep()
    assert jobs.topic.outcomes.size_bytes == 0
