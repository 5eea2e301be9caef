"""A flow is kept until it has ended, and only its steps make a final job due."""

import time

import pytest

from falconq_cluster.client import NewMessage
from falconq_cluster.client.errors import MessageNotFound, PreconditionFailed
from falconq_cluster.server.broker.upkeep import flows
from falconq_cluster.server.machine.views.steps import StepViews
from tests.cluster.support.waiting import wait_for
from tests.unit.jobs.album import LEASE_MS, is_forgotten

KEEP_MS = 300


def outlast_the_keep_time(album):
    """Returns once two plain jobs with that keep time, one after the other, were forgotten in the flow's topics."""
    for topic in (album.albums, album.photos):
        marker = album.client.publish(topic, "marker", keep_outcome_ms=KEEP_MS).id
        album.client.cancel_message(topic, marker)
        wait_for("the marker is forgotten", lambda: is_forgotten(album.client, topic, marker))  # noqa: B023


def let_the_leader_check(album):
    """It checks flows in the order of their changes, so it has seen all earlier ones when another has ended."""
    other = f"{album.albums}.other"
    album.client.put_consumer(other, "c")
    album.client.publish(album.albums, "another")
    album.client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], other, [0], final_job=(other, 1))
    for _ in range(2):
        album.complete(*album.take(other))


def flow_status(album, first):
    return album.client.flow_progress(album.albums, first).flow_status


def wait_until_blocked(album, first):
    wait_for("the final job is blocked", lambda: album.final_status(first) == "skipped")


def delayed_jobs(album, topic):
    return album.get(f"{topic}/consumers/c/jobs?status=delayed")["jobs"]


def final_job(album, first):
    return album.get(f"{album.zips}/messages/{album.client.job(album.albums, first).final_job.id}")


@pytest.mark.slow
def test_a_final_job_waits_beyond_the_keep_time_and_then_gets_all_results(album):
    first = album.begin(["early", "late"], keep=KEEP_MS)
    early, late = album.take(album.photos, 2)
    album.complete(early)
    outlast_the_keep_time(album)
    shown = final_job(album, first)
    assert [shown[name] for name in ("status", "awaits", "dueAt", "nextTryAt")] == ["delayed", "steps", None, None]
    assert album.counts(first) == [(1, 1, 0), (2, 1, 0), (1, 0, 0)]
    album.complete(late)
    assert album.run_final() == ["early", "late"]

    def is_gone():
        try:
            assert flow_status(album, first) == "succeeded"
        except MessageNotFound:
            return True
        return False

    wait_for("the flow is forgotten", is_gone)
    wait_for("its steps are forgotten", lambda: is_forgotten(album.client, album.photos, early.id))


@pytest.mark.slow
def test_a_flow_without_a_final_job_can_be_cancelled_for_as_long_as_a_step_waits(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms=KEEP_MS).id
    album.forward(album.albums, *album.take(album.albums), [NewMessage("reminder", delay_ms="3d")])
    outlast_the_keep_time(album)
    assert flow_status(album, first) == "running"
    album.cancel(first)
    assert delayed_jobs(album, album.photos) == []
    wait_for("the flow is forgotten", lambda: is_forgotten(album.client, album.albums, first))


@pytest.mark.parametrize("retry", ["flow", "job", "redrive", "seek"])
def test_a_dead_step_blocks_the_final_job_until_any_retry_has_succeeded(album, retry):
    client = album.client
    client.put_topic(album.photos, {"retention": {"acked": retry != "seek"}})
    first = album.begin(["bad"])
    [bad] = album.take(album.photos)
    bad.reject("it is blurred")
    wait_until_blocked(album, first)
    assert (flow_status(album, first), client.pull(album.zips, "c")) == ("failed", [])
    assert "a step before this final job has failed" in final_job(album, first)["reason"]
    {
        "flow": lambda: client.retry_flow(album.albums, first),
        "job": lambda: client.retry_jobs(album.photos, "c", [bad.id]),
        "redrive": lambda: client.redrive(album.photos),
        "seek": lambda: client.seek(album.photos, "c", "earliest"),
    }[retry]()
    [again] = album.take(album.photos)
    wait_for("the final job waits again", lambda: album.final_status(first) == "delayed")
    assert (flow_status(album, first), client.pull(album.zips, "c")) == ("running", [])
    album.complete(again)
    assert album.run_final() == ["bad"]
    assert flow_status(album, first) == "succeeded"


@pytest.mark.slow
def test_a_failed_flow_stays_until_its_dead_letters_are_gone_and_takes_its_final_job_with_it(album):
    first = album.begin(["bad", "good"], keep=KEEP_MS)
    bad, good = album.take(album.photos, 2)
    bad.reject("it is blurred")
    album.complete(good)
    wait_until_blocked(album, first)
    outlast_the_keep_time(album)
    assert (flow_status(album, first), album.client.job(album.photos, good.id).result) == ("failed", "good")
    album.client.purge_topic(f"{album.photos}.dead")
    wait_for("the flow is forgotten", lambda: is_forgotten(album.client, album.albums, first))
    wait_for("its final job is gone", lambda: delayed_jobs(album, album.zips) == [])
    assert album.client.pull(album.zips, "c") == []


@pytest.mark.parametrize("end", ["cancelled", "purged", "expired", "topic deleted"])
@pytest.mark.parametrize("despite_failures", [False, True])
def test_a_step_that_ends_without_running_is_a_failure(album, end, despite_failures):
    first, client = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id, album.client
    photo = NewMessage("photo", ttl_ms=1 if end == "expired" else None)
    options = {"final_job": (album.zips, "zip"), "despite_failures": despite_failures}
    [step] = album.forward(album.albums, *album.take(album.albums), [photo], **options)
    {
        "cancelled": lambda: client.cancel_message(album.photos, step.id),
        "purged": lambda: client.purge_topic(album.photos),
        "expired": lambda: None,
        "topic deleted": lambda: client.delete_topic(album.photos),
    }[end]()
    expected = "waiting" if despite_failures else "skipped"
    wait_for(f"the final job is {expected}", lambda: album.final_status(first) == expected)


def test_a_blocked_inner_final_job_blocks_the_outer_one_and_a_retry_revives_both(album):
    first = album.begin(["part"])
    album.forward(album.photos, *album.take(album.photos), ["bad"], final_job=(album.zips, "inner"))
    album.take(album.photos)[0].reject("it is blurred")
    wait_until_blocked(album, first)
    assert album.client.retry_flow(album.albums, first).count == 1
    album.complete(*album.take(album.photos))
    [inner] = album.take(album.zips)
    assert (inner.message, album.final_status(first)) == ("inner", "delayed")
    album.complete(inner)
    assert album.run_final() == ["inner"]


def test_a_cancellation_removes_a_blocked_final_job(album):
    first = album.begin(["bad"])
    album.take(album.photos)[0].reject("it is blurred")
    wait_until_blocked(album, first)
    album.cancel(first)
    assert (album.final_status(first), flow_status(album, first)) == ("cancelled", "cancelled")


def test_nobody_can_give_a_final_job_a_due_time(album):
    first = album.begin(["photo"])
    with pytest.raises(PreconditionFailed, match="is a final job, which waits for its steps"):
        album.client.change_message(album.zips, final_job(album, first)["id"], delay_ms=0)
    assert album.client.pull(album.zips, "c") == []


def test_a_job_without_a_kept_outcome_gets_one_with_the_ends_of_other_consumers(album):
    client = album.client
    client.put_consumer(album.albums, "audit")
    first = client.publish(album.albums, "album", partition_key="acme", unique_key="doc-7").id
    client.pull(album.albums, "audit")[0].ack()
    album.forward(album.albums, *album.take(album.albums), ["photo"], final_job=(album.zips, "zip"))
    album.complete(*album.take(album.photos))
    assert album.run_final() == ["photo"]
    assert flow_status(album, first) == "succeeded"
    shown = album.get(f"{album.albums}/messages/{first}")
    assert (shown["keepOutcomeMs"], shown["partitionKey"], shown["uniqueKey"]) == (86_400_000, "acme", "doc-7")
    assert [each["status"] for each in shown["consumers"]] == ["acked", "acked"]


@pytest.mark.slow
def test_an_endless_chain_goes_on_beyond_the_limit_on_steps_and_keeps_only_its_first_job(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms=KEEP_MS).id
    album.forward(album.albums, *album.take(album.albums), range(1000))
    last, ended, *others = album.take(album.photos, 400)
    album.client.settle(album.photos, "c", ack=[each.lease.id for each in (ended, *others)])
    album.forward(album.photos, last, ["next"])
    wait_for("the ended steps are forgotten", lambda: is_forgotten(album.client, album.photos, ended.id))
    album.client.cancel_flow(album.albums, first)
    assert album.client.pull(album.photos, "c") == []


def test_a_final_job_follows_its_step_at_once_however_many_flows_wait(album, monkeypatch):
    """The leader remembers one position and makes no round, so only the step's event can lead to the task."""
    monkeypatch.setattr(flows, "POSITIONS_MAX", 1)
    monkeypatch.setattr(flows, "ROUND_EVERY_MS", LEASE_MS)
    outer = album.begin(["open", "part"])
    _, part = album.take(album.photos, 2)
    album.forward(album.photos, part, ["photo"], final_job=(album.zips, "inner"))
    [photo] = album.take(album.photos)
    for _ in range(3):
        album.begin([NewMessage("later", delay_ms="3d")])
    checked, read = [], StepViews.read
    monkeypatch.setattr(StepViews, "read", lambda *given: (checked.append(time.monotonic()), read(*given))[1])
    wait_for("the leader is idle", lambda: checked and time.monotonic() - checked[-1] > 2 * flows.LATER_MS / 1000)
    album.complete(photo)
    assert [job.message for job in album.take(album.zips)] == ["inner"]
    assert album.final_status(outer) == "delayed"


def test_a_flow_waits_for_the_steps_of_a_consumer_that_came_after_the_leader_had_passed_the_job(album):
    album.client.put_topic(album.photos, {"retention": {"acked": False}})
    first, parts = album.begin(["photo"]), f"{album.albums}.parts"
    album.client.put_consumer(parts, "c")
    album.client.forward(album.photos, "c", [album.take(album.photos)[0].lease.id], parts, ["of c"])
    let_the_leader_check(album)
    album.client.put_consumer(album.photos, "late")
    [again] = album.client.pull(album.photos, "late", count=1)
    album.client.forward(album.photos, "late", [again.lease.id], parts, ["of late"])
    of_c, of_late = album.take(parts, 2)
    album.complete(of_c)
    let_the_leader_check(album)
    assert album.final_status(first) == "delayed"
    album.complete(of_late)
    assert [job.message for job in album.take(album.zips)] == ["zip"]
