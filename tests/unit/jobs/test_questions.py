"""A question is a step that its answer or its timeout makes due. These tests use plain HTTP."""

import time

import pytest

from falconq_cluster.client.errors import PreconditionFailed
from falconq_cluster.server.broker import broker
from falconq_cluster.server.broker.delivery.reopening import reopening
from tests.cluster.support.waiting import wait_for
from tests.unit.jobs.album import ADMIN, is_forgotten

HOUR_MS = 3_600_000


@pytest.fixture
def first(album):
    album.token = ADMIN
    return album.client.publish(
        album.albums, "album", unique_key="doc-7", keep_outcome_ms="1h", partition_key="acme"
    ).id


def ask(album, *names, topic=None, timeout_ms=HOUR_MS, **more):
    """Lets the topic's next job ask these questions in `photos`, and returns the response's body."""
    [job] = album.take(topic := topic or album.albums)
    messages = [{"message": name, "delayMs": timeout_ms} for name in names]
    body = {"ack": [job.lease.id], "topic": album.photos, "messages": messages, "questions": names, **more}
    return album.post(f"{topic}/consumers/c/forward", body).json()


def answer(album, value, name="", query="uniqueKey=doc-7"):
    """Returns "ok", or why the answer was refused."""
    body = {"topic": album.photos, "name": name, "answer": value}
    found = album.post(f"{album.albums}/messages/-/steps/answer?{query}", body).json()
    return found["details"].get("reason", found["code"]) if "code" in found else "ok"


def answers_seen(album, count=1):
    return [(job.message, (job.headers or {}).get("falconq-answer")) for job in album.take(album.photos, count)]


@pytest.mark.usefixtures("first")
@pytest.mark.parametrize("is_early", [False, True])
def test_the_first_answer_counts_whether_or_not_the_question_was_asked(album, is_early):
    if not is_early:
        ask(album, "")
    assert [answer(album, each) for each in ({"by": "Zoë"}, {"by": "Zoë"}, False)] == ["ok", "ok", "answered"]
    if is_early:
        ask(album, "")
    assert answers_seen(album) == [("", '{"by":"Zoë"}')]
    assert answer(album, {"by": "Zoë"}) == "ok"


def publish_again(album, message="edited", **options):
    keys = {"unique_key": "doc-7", "partition_key": "acme"}
    return album.client.publish(album.albums, message, keep_outcome_ms="1h", **keys, **options).id


def test_a_key_keeps_naming_its_flow_until_the_open_question_is_answered(album, first):
    ask(album, "")
    assert (publish_again(album, "album"), album.client.pull(album.albums, "c")) == (first, [])
    assert answer(album, True) == "ok"
    assert publish_again(album, "album") != first
    assert answers_seen(album) == [("", "true")]


@pytest.mark.parametrize("is_asked", [False, True])
def test_a_job_with_a_question_or_an_answer_is_replaced_only_after_its_flow_was_cancelled(album, first, is_asked):
    if is_asked:
        ask(album, "")
    else:
        assert answer(album, True) == "ok"
    with pytest.raises(PreconditionFailed, match="cancel that flow first"):
        publish_again(album, if_waiting="replace")
    album.cancel(first)
    assert publish_again(album, if_waiting="replace") != first
    ask(album, "")
    assert answer(album, False) == "ok"
    assert answers_seen(album) == [("", "false")]


def test_each_name_has_its_own_answer_and_an_open_question_says_what_it_awaits(album, first):
    ask(album, "legal", "sales", finalJob={"topic": album.zips, "job": {"message": "zip"}})
    assert answer(album, True, "sales") == "ok"
    assert answers_seen(album) == [("sales", "true")]
    steps = album.get(f"{album.albums}/messages/-/steps?uniqueKey=doc-7")["steps"]
    assert [(each["awaits"], each["question"]) for each in steps[1:]] == [
        ("answer", "legal"),
        (None, None),
        ("steps", None),
    ]
    [listed] = album.get(f"{album.photos}/consumers/c/jobs?status=delayed")["jobs"]
    assert (listed["awaits"], listed["question"]) == ("answer", "legal")
    [delayed] = album.get(f"{album.photos}/delayed-messages")["messages"]
    assert listed["publishedAt"] == delayed["publishedAt"] == steps[1]["publishedAt"]
    [flow] = album.get(f"{album.albums}/consumers/c/jobs?status=acked&flows=true")["jobs"]
    assert (flow["id"], flow["uniqueKey"]) == (first, "doc-7")


@pytest.mark.usefixtures("first")
def test_a_question_that_has_timed_out_runs_without_an_answer_and_takes_none(album):
    ask(album, "", timeout_ms=1)
    assert answers_seen(album) == [("", None)]
    assert answer(album, True) == "timed_out"


@pytest.mark.parametrize("is_asked", [False, True])
def test_a_cancelled_flow_takes_no_answer(album, first, is_asked):
    if is_asked:
        ask(album, "")
    album.cancel(first)
    assert (answer(album, True), album.client.pull(album.photos, "c")) == ("cancelled", [])


@pytest.mark.usefixtures("first")
@pytest.mark.parametrize("has_steps", [False, True])
def test_a_flow_that_has_ended_takes_no_answer(album, has_steps):
    if has_steps:
        album.forward(album.albums, *album.take(album.albums), ["photo"])
    album.complete(*album.take(album.photos if has_steps else album.albums))
    assert answer(album, True) == "ended"


def test_an_answer_stays_with_a_dead_question_and_an_early_one_waits_for_a_dead_first_job(album, first):
    album.take(album.albums)[0].reject("it is broken")
    assert answer(album, 7) == "ok"
    album.client.retry_flow(album.albums, first)
    ask(album, "")
    album.take(album.photos)[0].reject("it is broken too")
    album.client.retry_flow(album.albums, first)
    assert answers_seen(album) == [("", "7")]


@pytest.mark.usefixtures("first")
def test_an_old_answer_never_approves_a_second_round(album):
    ask(album, "draft")
    answer(album, True, "draft")
    assert "has asked the question 'draft'" in ask(album, "draft", topic=album.photos)["detail"]


@pytest.mark.usefixtures("first")
def test_bad_questions_and_answers_are_refused(album):
    assert [answer(album, each) for each in (None, "x" * 16_384)] == ["bad_request"] * 2
    queries = "", "uniqueKey=other", "uniqueKey=doc-7&partitionKey=birch"
    assert [answer(album, 1, query=each) for each in queries] == ["bad_request", *["message_not_found"] * 2]
    assert [answer(album, 1, str(name)) for name in range(101)] == ["ok"] * 100 + ["bad_request"]
    assert "a delay as its timeout" in ask(album, "", timeout_ms=0)["detail"]


def test_no_publisher_can_forge_an_answer(album):
    album.client.publish(album.photos, "forged", headers={"falconq-answer": "true"})
    assert answers_seen(album) == [("forged", None)]


@pytest.mark.usefixtures("first")
@pytest.mark.parametrize(
    ("roles", "expected"),
    [
        (["track:albums", "publish:albums.photos"], "ok"),
        (["track:albums*", "consume:albums*"], "forbidden"),
        (["publish:albums.photos"], "forbidden"),
        (["publish:albums*"], "forbidden"),
    ],
)
def test_an_answer_needs_a_role_for_both_topics(album, roles, expected):
    album.token = album.client.create_token("web", roles).token
    assert answer(album, True) == expected


@pytest.mark.usefixtures("first")
def test_answers_count_toward_a_tokens_quotas_but_a_full_one_still_lets_a_flow_finish(album):
    ask(album, "asked")
    album.as_worker({"storedBytes": 1}).close()
    assert [answer(album, True, name) for name in ("early", "asked")] == ["quota_exceeded", "ok"]
    album.client.revoke_token(f"{album.albums}-w")
    album.as_worker({"bytesPerSecond": 10}).close()
    assert [answer(album, "x" * 9000, name) for name in "ab"] == ["ok", "quota_exceeded"]


@pytest.mark.slow
def test_answers_are_forgotten_with_their_flow(album):
    album.token = ADMIN
    first = album.client.publish(album.albums, "album", unique_key="doc-7", keep_outcome_ms=100).id
    assert [answer(album, "x" * 9000, name) for name in ("asked", "never asked")] == ["ok", "ok"]
    assert album.get(album.albums)["stored"]["outcomeBytes"] > 18_000
    ask(album, "asked")
    album.complete(*album.take(album.photos))
    wait_for("the flow is forgotten", lambda: is_forgotten(album.client, album.albums, first))
    assert album.get(album.albums)["stored"]["outcomeBytes"] < 1000


def test_a_job_without_a_kept_outcome_that_asks_after_a_retry_is_answered_by_its_first_id(album):
    album.token, first = ADMIN, album.client.publish(album.albums, "album").id
    album.take(album.albums)[0].reject("it is broken")
    album.client.retry_jobs(album.albums, "c", [first])
    ask(album, "")
    album.client.delete_outcomes(album.albums)
    path = f"{album.albums}/messages/{first}/steps/answer"
    assert album.post(path, {"topic": album.photos, "answer": 7}).status == 200
    assert answers_seen(album) == [("", "7")]
    assert album.client.flow_progress(album.albums, first).flow_status == "running"


def reopen(album):
    """Lets the question's step refuse its answer, and returns the response's error code or None."""
    [step] = album.take(album.photos)
    body = {"lease": step.lease.id, "error": "it is mistyped", "timeoutMs": HOUR_MS}
    code = album.post(f"{album.photos}/consumers/c/reopen", body).json().get("code")
    if code is not None:
        step.reject("its answer can't be read")
    assert album.post(f"{album.photos}/consumers/c/reopen", body).json()["code"] == "lease_lost"
    return code


def open_questions(album):
    return album.get(f"{album.albums}/messages/-/steps/progress?uniqueKey=doc-7")["openQuestions"]


@pytest.mark.usefixtures("first")
def test_an_answer_that_cannot_be_read_reopens_its_question_with_the_same_deadline(album):
    ask(album, "")
    [before] = open_questions(album)
    answer(album, "mistyped")
    assert (open_questions(album), reopen(album)) == ([], None)
    [after] = open_questions(album)
    assert (before["error"], after["error"]) == (None, "it is mistyped")
    assert after["timesOutAt"] == before["timesOutAt"]
    assert [answer(album, each) for each in (True, False)] == ["ok", "answered"]
    assert answers_seen(album) == [("", "true")]


@pytest.mark.usefixtures("first")
def test_a_reopened_question_times_out_without_an_answer(album):
    ask(album, "")
    answer(album, "mistyped")
    reopen(album)
    album.client.change_message(album.photos, open_questions(album)[0]["id"], delay_ms=0)
    assert answer(album, True) == "timed_out"
    [step] = album.take(album.photos)
    assert "falconq-answer" not in (step.headers or {})
    step.release()
    assert reopen(album) == "precondition_failed"


@pytest.mark.usefixtures("first")
@pytest.mark.parametrize("is_read_late", [False, True])
def test_an_answer_that_cannot_be_read_counts_as_none_at_the_deadline(album, is_read_late):
    answer(album, "mistyped")
    ask(album, "", timeout_ms=1 if is_read_late else 1000)
    assert reopen(album) is None
    assert answers_seen(album) == [("", None)]


@pytest.mark.usefixtures("first")
def test_a_question_that_times_out_while_its_reopening_is_on_the_way_runs_without_an_answer(album, monkeypatch):
    def slowly(*arguments):
        request = reopening(*arguments)
        time.sleep(0.5)
        return request

    monkeypatch.setattr(broker, "reopening", slowly)
    answer(album, "mistyped")
    ask(album, "", timeout_ms=500)
    assert reopen(album) is None
    assert answers_seen(album) == [("", None)]


def test_a_dead_step_that_is_retried_after_its_deadline_can_ask_again(album, first):
    answer(album, "mistyped")
    ask(album, "", timeout_ms=1)
    album.take(album.photos)[0].reject("it is broken")
    album.client.retry_flow(album.albums, first)
    assert (reopen(album), answer(album, True)) == (None, "ok")
    assert answers_seen(album) == [("", "true")]


@pytest.mark.usefixtures("first")
def test_only_the_answered_step_of_a_question_can_reopen_it(album):
    album.client.publish(album.photos, "other")
    assert reopen(album) == "precondition_failed"
    ask(album, "", timeout_ms=1)
    assert reopen(album) == "precondition_failed"


@pytest.mark.usefixtures("first")
def test_the_response_says_whether_an_answer_has_met_its_question(album):
    ask(album, "ann")
    path = f"{album.albums}/messages/-/steps/answer?uniqueKey=doc-7"
    found = [album.post(path, {"topic": album.photos, "name": name, "answer": 1}).json() for name in ("ann", "anne")]
    assert [each["asked"] for each in found] == [True, False]


@pytest.mark.usefixtures("first")
def test_answers_for_another_topic_do_not_use_up_the_early_answers(album):
    path = f"{album.albums}/messages/-/steps/answer?uniqueKey=doc-7"
    statuses = [album.post(path, {"topic": "other", "name": str(name), "answer": 1}).status for name in range(101)]
    assert (statuses, answer(album, True)) == ([200] * 100 + [400], "ok")
