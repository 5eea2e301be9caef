"""A unique key belongs to its customer, and has one live flow. These tests use plain HTTP where flows need it."""

import pytest

from falconq_cluster.client.errors import MessageNotFound, PreconditionFailed, ProblemError
from tests.cluster.support.waiting import wait_for
from tests.unit.jobs.album import ADMIN

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _as_admin(album):
    album.token = ADMIN


def publish(album, body="album", key="acme", **options):
    options.setdefault("keep_outcome_ms", "1h")
    return album.client.publish(album.albums, body, unique_key="doc-7", partition_key=key, **options)


def split(album, job):
    """Forwards one step and a final job, and returns the response's error code or None."""
    body = {"ack": [job.lease.id], "topic": album.photos, "messages": [{"message": job.message}]}
    body["finalJob"] = {"topic": album.zips, "job": {"message": job.message}}
    return album.post(f"{album.albums}/consumers/c/forward", body).json().get("code")


def ask(album, job):
    messages = [{"message": job.message, "delayMs": HOUR_MS}]
    body = {"ack": [job.lease.id], "topic": album.photos, "messages": messages, "questions": [""]}
    return album.post(f"{album.albums}/consumers/c/forward", body).json().get("code")


def answer(album, value, **flow):
    album.client.answer_flow(album.albums, question_topic=album.photos, answer=value, **flow or {"unique_key": "doc-7"})


def finish(album):
    album.complete(*album.take(album.photos))
    album.complete(*album.take(album.zips))


def waits_for(album, job_id):
    job = album.client.job(album.albums, job_id)
    return job.status, job.awaits


def is_idle(album, topic=None):
    return not album.client.pull(topic or album.albums, "c", wait_ms=0)


@pytest.mark.parametrize("if_waiting", ["keep", "replace"])
def test_two_customers_with_one_unique_key_have_two_jobs(album, if_waiting):
    ids = {key: publish(album, key, key, if_waiting=if_waiting).id for key in ("acme", "birch")}
    assert [job.message for job in album.take(album.albums, 2)] == ["acme", "birch"]
    assert {key: album.client.unique_job(album.albums, "doc-7", partition_key=key).id for key in ids} == ids


def test_a_unique_key_alone_names_a_job_while_only_one_customer_has_it(album):
    first = publish(album).id
    assert album.client.unique_job(album.albums, "doc-7").id == first
    with pytest.raises(MessageNotFound) as missing:
        album.client.unique_job(album.albums, "doc-7", partition_key="birch")
    assert first not in str(missing.value)
    publish(album, key="birch")
    with pytest.raises(ProblemError, match="name the partition key") as refused:
        album.client.cancel_flow(album.albums, unique_key="doc-7")
    assert refused.value.code.status == 409
    own = publish(album, key=None).id
    assert album.client.unique_job(album.albums, "doc-7").id == own


def test_a_customer_whose_job_is_gone_does_not_make_a_key_ambiguous(album):
    publish(album, key="birch", keep_outcome_ms=None)
    album.take(album.albums)[0].ack()
    wait_for("the job is removed", lambda: not album.client.topic(album.albums).stored_count)
    first = publish(album).id
    assert album.client.unique_job(album.albums, "doc-7").id == first


@pytest.mark.parametrize("keep", ["1h", None])
@pytest.mark.parametrize("is_early", [False, True])
def test_a_publish_waits_behind_the_flow_of_its_key(album, keep, is_early):
    publish(album, keep_outcome_ms=keep)
    [job] = album.take(album.albums)
    if not is_early:
        split(album, job)
    second = publish(album, "edited", keep_outcome_ms=keep)
    if is_early:
        split(album, job)
    assert (second.unique, second.due_at, waits_for(album, second.id)) == ("created", None, ("delayed", "flow"))
    assert publish(album, "ignored", keep_outcome_ms=keep).id == second.id
    assert publish(album, "latest", if_waiting="replace", replace_within_ms=1).id == second.id
    assert is_idle(album)
    finish(album)
    assert [(each.id, each.message) for each in album.take(album.albums)] == [(second.id, "latest")]


def test_a_job_behind_a_flow_keeps_its_own_delay_and_expiry(album):
    publish(album)
    split(album, *album.take(album.albums))
    delayed = publish(album, "edited", delay_ms="1h").id
    finish(album)
    wait_for("the flow has ended", lambda: waits_for(album, delayed) == ("delayed", None))
    assert album.client.job(album.albums, delayed).next_try_at is not None


def test_a_job_that_finds_its_key_held_yields_and_its_message_waits(album):
    publish(album)
    [first] = album.take(album.albums)
    second = publish(album, "edited").id
    [late] = album.take(album.albums)
    assert (split(album, first), split(album, late)) == (None, "lease_lost")
    ended = album.client.job(album.albums, second)
    assert (ended.status, waits_for(album, ended.replaced_by)) == ("cancelled", ("delayed", "flow"))
    assert album.client.flow_progress(album.albums, second).flow_status == "running"
    finish(album)
    split(album, *album.take(album.albums))
    finish(album)
    assert album.client.flow_progress(album.albums, second).flow_status == "succeeded"


@pytest.mark.parametrize("moment", ["waits", "runs", "asked"])
def test_a_double_click_gets_one_verdict(album, moment):
    first = publish(album).id
    [job] = album.take(album.albums)
    if moment == "asked":
        ask(album, job)
    second = publish(album).id
    late = album.take(album.albums) if moment == "runs" else []
    answer(album, True, job_id=second)
    if moment != "asked":
        ask(album, job)
    assert [ask(album, each) for each in late] == ["lease_lost"] * len(late)
    [step] = album.take(album.photos)
    assert step.headers["falconq-answer"] == "true"
    album.complete(step)
    assert album.client.unique_job(album.albums, "doc-7").id == first
    assert album.client.flow_progress(album.albums, second).flow_status == "succeeded"
    assert album.client.topic(album.albums).delayed_count == album.client.topic(album.photos).delayed_count == 0


def test_a_change_waits_behind_an_open_question_and_the_answer_goes_to_that_question(album):
    publish(album)
    ask(album, *album.take(album.albums))
    with pytest.raises(PreconditionFailed, match="cancel that flow first"):
        publish(album, "edited", if_waiting="replace")
    assert publish(album, "edited").unique == "created"
    answer(album, True)
    [step] = album.take(album.photos)
    assert (step.message, step.headers["falconq-answer"]) == ("album", "true")
    album.complete(step)
    assert [each.message for each in album.take(album.albums)] == ["edited"]


@pytest.mark.parametrize(("has_asked", "earlier"), [(False, "album"), (True, "first edit")])
def test_the_latest_edit_behind_a_flow_that_asks_gets_a_verdict(album, has_asked, earlier):
    publish(album)
    (ask if has_asked else split)(album, *album.take(album.albums))
    behind = publish(album, earlier).id
    edit = publish(album, "last edit")
    assert (edit.id, edit.unique) == (behind, "replaced")
    assert [publish(album, each).unique for each in ("album", "last edit")] == ["kept"] * 2
    assert album.client.job(album.albums, behind).message == "last edit"


def test_a_changed_job_behind_a_flow_that_has_not_asked_is_kept(album):
    publish(album)
    split(album, *album.take(album.albums))
    assert [publish(album, each).unique for each in ("since 9:00", "since 9:05")] == ["created", "kept"]


def test_a_flow_that_takes_a_key_cancels_its_failed_flow(album):
    failed = publish(album).id
    split(album, *album.take(album.albums))
    album.take(album.photos)[0].reject("it is broken")
    publish(album)
    split(album, *album.take(album.albums))
    with pytest.raises(PreconditionFailed, match="was cancelled"):
        album.client.retry_flow(album.albums, failed)


def test_a_failed_flow_that_is_retried_in_time_holds_its_key_again(album):
    failed = publish(album).id
    split(album, *album.take(album.albums))
    album.take(album.photos)[0].reject("it is broken")
    publish(album, "edited")
    [later] = album.take(album.albums)
    album.client.retry_flow(album.albums, failed)
    assert split(album, later) == "lease_lost"
    finish(album)
    assert [each.message for each in album.take(album.albums)] == ["edited"]


@pytest.mark.parametrize("keep", ["1h", None])
def test_a_cancellation_by_key_takes_the_flow_and_the_job_behind_it(album, keep):
    first = publish(album, keep_outcome_ms=keep).id
    split(album, *album.take(album.albums))
    publish(album, "edited", keep_outcome_ms=keep)
    album.client.cancel_flow(album.albums, unique_key="doc-7")
    assert album.client.flow_progress(album.albums, first, wait_ms=20_000).flow_status == "cancelled"
    publish(album, "new")
    assert [each.message for each in album.take(album.albums)] == ["new"]


def test_a_cancellation_by_key_keeps_an_earlier_job_from_beginning_a_flow(album):
    publish(album)
    [earlier] = album.take(album.albums)
    publish(album, "edited")
    album.client.cancel_flow(album.albums, unique_key="doc-7")
    assert (split(album, earlier), is_idle(album), is_idle(album, album.photos)) == ("lease_lost", True, True)


def test_a_flow_without_a_final_job_or_a_question_does_not_hold_its_key(album):
    publish(album)
    album.forward(album.albums, *album.take(album.albums), ["photo"])
    publish(album, "edited")
    assert [each.message for each in album.take(album.albums)] == ["edited"]


def test_a_cancellation_by_key_also_stops_a_job_that_came_between_a_flow_and_its_repeat(album):
    running = []
    for body in ("album", "edited", "album"):
        publish(album, body)
        running += album.take(album.albums)
    first, edited, repeat = running
    assert (ask(album, first), ask(album, repeat)) == (None, "lease_lost")
    album.client.cancel_flow(album.albums, unique_key="doc-7")
    assert album.client.flow_progress(album.albums, first.id, wait_ms=20_000).flow_status == "cancelled"
    assert ask(album, edited) == "lease_lost"
    assert album.client.job(album.albums, edited.id).replaced_by is None


def test_a_final_job_is_not_started_by_hand_while_an_earlier_job_holds_its_key(album):
    publish(album)
    [slow] = album.take(album.albums)
    failed = publish(album, "edited").id
    split(album, *album.take(album.albums))
    album.client.cancel_message(album.photos, album.client.steps(album.albums, failed).steps[1].id)
    publish(album, "behind")
    album.take(album.albums)[0].ack()
    assert split(album, slow) is None
    final = album.client.job(album.albums, failed).final_job.id
    assert album.client.retry_jobs(album.zips, "c", [final]).count == 0


@pytest.mark.parametrize("edit", ["before", "after", None])
def test_an_answer_follows_a_job_that_has_yielded_only_to_the_same_body(album, edit):
    publish(album)
    [first] = album.take(album.albums)
    publish(album, "seen")
    [seen] = album.take(album.albums)
    ask(album, first)
    if edit == "before":
        publish(album, "unseen")
    assert ask(album, seen) == "lease_lost"
    if edit == "after":
        publish(album, "unseen")
    if edit is None:
        answer(album, True, job_id=seen.id)
    else:
        with pytest.raises(PreconditionFailed, match=r"another message|cancelled|ended"):
            answer(album, True, job_id=seen.id)
    answer(album, 0, job_id=first.id)
    album.complete(*album.take(album.photos))
    ask(album, *album.take(album.albums))
    if edit is not None:
        answer(album, False)
    [step] = album.take(album.photos)
    assert (step.message, step.headers["falconq-answer"]) == (("unseen", "false") if edit else ("seen", "true"))


def test_a_key_that_was_cancelled_has_not_ended_while_a_step_of_its_flow_runs(album):
    publish(album)
    split(album, *album.take(album.albums))
    [step] = album.take(album.photos)
    behind = publish(album).id
    assert not album.client.cancel_flow(album.albums, unique_key="doc-7").ended
    wait_for("the job behind the flow is gone", lambda: waits_for(album, behind)[0] == "cancelled")
    assert not album.client.flow_progress(album.albums, unique_key="doc-7").ended
    album.complete(step)
    assert album.client.flow_progress(album.albums, unique_key="doc-7", wait_ms=20_000).ended


@pytest.mark.parametrize(("order", "expected"), [("123", ["3"]), ("132", ["3"]), ("213", ["3"]), ("312", [])])
def test_of_the_revisions_that_run_at_once_the_latest_one_asks_last(album, order, expected):
    running = {}
    for revision in "123":
        publish(album, revision)
        [running[revision]] = album.take(album.albums)
    assert [ask(album, running[each]) for each in order] == [None, "lease_lost", "lease_lost"]
    assert [each.message for each in album.client.jobs(album.albums, "c", "delayed")] == expected
