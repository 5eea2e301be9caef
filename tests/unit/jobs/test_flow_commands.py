"""The commands show what a flow waits for, answer its questions, and export nothing that would run wrongly."""

import json
import re

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.cli.shell.output import EXIT_REFUSED, EXIT_USAGE
from falconq_cluster.client import Client
from tests.cluster.support.waiting import wait_for
from tests.unit.jobs.album import ADMIN
from tests.unit.jobs.test_questions import HOUR_MS, answer, answers_seen, ask


@pytest.fixture
def run(album):
    def invoke(*words, exit_code=0):
        environment = {"FALCONQ_TOKEN": ADMIN, "COLUMNS": "250"}
        done = CliRunner().invoke(app, [*map(str, words), "--url", album.urls[0]], env=environment)
        assert done.exit_code == exit_code, done.output
        return re.sub(" +", " ", done.output)

    return invoke


@pytest.fixture
def steps(album):
    """A flow's first job, its open questions `legal` and `sales`, and its final job."""
    album.token = ADMIN
    first = album.client.publish(album.albums, "album", unique_key="doc-7", keep_outcome_ms=HOUR_MS)
    ask(album, "legal", "sales", finalJob={"topic": album.zips, "job": {"message": "zip"}})
    return album.client.steps(album.albums, first.id).steps


def block(album, first):
    for name in ("legal", "sales"):
        answer(album, {"by": name}, name)
    for job in album.take(album.photos, 2):
        job.reject("it is broken")
    wait_for("the final job is blocked", lambda: album.final_status(first.id) == "skipped")


def lines(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_jobs_and_lists_say_what_is_awaited_and_since_when(album, run, steps):
    first, legal, _, final = steps
    since = f"waiting since {legal.published_at}\n"
    shown = run("job", "show", album.photos, legal.id)
    assert f"waits for an answer to 'legal'\n{since}times out at {legal.next_try_at}\n" in shown
    shown = run("job", "show", album.zips, final.id)
    assert shown.endswith(f"waits for its steps\n{since}")
    assert "dueAt" not in shown
    shown = run("job", "show", album.albums, "--unique-key", "doc-7", "--steps")
    assert f"waits for an answer to 'sales' since {legal.published_at}" in shown
    assert "an answer to 'legal'" in run("job", "list", album.photos, "--status", "delayed")

    block(album, first)
    shown = run("job", "show", album.zips, final.id)
    assert "skipped (blocked)" in shown
    assert f"waits for a retry of its failed steps\n{since}" in shown
    assert "a retry of its failed steps" in run("job", "list", album.zips, "--status", "delayed")


def test_an_operator_answers_one_question_with_exact_json(album, run, steps):
    _, legal, _, final = steps
    assert "must be JSON" in run("job", "answer", album.photos, legal.id, "yes", exit_code=EXIT_USAGE)
    assert "can't be null" in run("job", "answer", album.photos, legal.id, "null", exit_code=EXIT_REFUSED)
    assert "is no question" in run("job", "answer", album.zips, final.id, "true", exit_code=EXIT_REFUSED)
    run("job", "answer", album.photos, legal.id, '{"limit": 19.90}')
    assert "has been answered" in run("job", "answer", album.photos, legal.id, "false", exit_code=EXIT_REFUSED)
    assert answers_seen(album) == [("legal", '{"limit":19.90}')]
    assert album.client.pull(album.photos, "c") == []


@pytest.mark.usefixtures("steps")
def test_retrying_all_delayed_jobs_times_no_question_out(album, run):
    album.client.publish(album.photos, "reminder", delay_ms=HOUR_MS)
    assert "left out 2 jobs" in run("job", "retry", album.photos, "--status", "delayed", "--yes")
    assert answers_seen(album) == [("reminder", None)]
    assert [answer(album, True, name) for name in ("legal", "sales")] == ["ok", "ok"]


@pytest.mark.parametrize("options", [(), ("--unsettled-by", "c")])
def test_an_export_sets_open_and_answered_questions_aside(album, run, steps, tmp_path, options):
    answer(album, {"approved": True}, "sales")
    album.client.publish(album.photos, "plain")
    assert "questions.jsonl" in run("topic", "export", album.photos, out := tmp_path / "out", *options)
    assert [each["message"] for name in ("messages", "delayed") for each in lines(out / f"{name}.jsonl")] == ["plain"]
    assert [
        (each["message"], each.get("headers", {}).get("falconq-answer")) for each in lines(out / "questions.jsonl")
    ] == [
        ("legal", None),
        ("sales", '{"approved":true}'),
    ]
    assert [(each["id"], each["uniqueKey"]) for each in lines(out / "flows.jsonl")] == [(steps[0].id, "doc-7")]


def test_an_export_sets_the_dead_letters_of_answered_questions_aside(album, run, steps, tmp_path):
    block(album, steps[0])
    assert "questions.jsonl" in run("topic", "export", f"{album.photos}.dead", out := tmp_path / "out")
    assert (len(lines(out / "questions.jsonl")), lines(out / "messages.jsonl")) == (2, [])


@pytest.mark.parametrize("is_blocked", [False, True])
def test_an_export_sets_a_final_job_aside_and_names_its_flow(album, run, steps, tmp_path, is_blocked):
    if is_blocked:
        block(album, steps[0])
    assert "final.jsonl" in run("topic", "export", album.zips, out := tmp_path / "out")
    assert lines(out / "messages.jsonl") == lines(out / "delayed.jsonl") == []
    assert [(each["message"], each.get("dueAt")) for each in lines(out / "final.jsonl")] == [("zip", None)]
    assert [(each["id"], each["keepOutcomeMs"]) for each in lines(out / "flows.jsonl")] == [(steps[0].id, HOUR_MS)]


def test_an_export_looks_up_only_the_jobs_that_do_not_wait(url, client, tmp_path, monkeypatch):
    client.publish_batch("t", list(range(1200)))
    settled, _running = client.pull("t", "c", count=2)
    settled.ack()
    targets, ask_node = [], Client.ask
    monkeypatch.setattr(Client, "ask", lambda self, call: targets.append(call.target) or ask_node(self, call))
    done = CliRunner().invoke(app, ["topic", "export", "t", str(tmp_path / "t"), "--unsettled-by", "c", "--url", url])
    assert done.exit_code == 0, done.output
    lines = (tmp_path / "t/messages.jsonl").read_text().splitlines()
    assert [json.loads(each)["message"] for each in lines] == list(range(1, 1200))
    assert sum("/messages/" in each for each in targets) == 2


def test_an_export_takes_the_keep_times_from_a_list_of_jobs(url, client, tmp_path, monkeypatch):
    client.put_consumer("t", "c")
    client.publish("t", "unkept")
    client.publish("t", "kept", keep_outcome_ms=HOUR_MS)
    client.publish("t", "later", keep_outcome_ms=2 * HOUR_MS, delay_ms=HOUR_MS)
    targets, ask_node = [], Client.ask
    monkeypatch.setattr(Client, "ask", lambda self, call: targets.append(call.target) or ask_node(self, call))
    done = CliRunner().invoke(app, ["topic", "export", "t", str(tmp_path / "t"), "--url", url])
    assert done.exit_code == 0, done.output
    lines = [
        line for name in ("messages", "delayed") for line in (tmp_path / f"t/{name}.jsonl").read_text().splitlines()
    ]
    found = {each["message"]: each.get("keepOutcomeMs") for each in map(json.loads, lines)}
    assert found == {"unkept": None, "kept": HOUR_MS, "later": 2 * HOUR_MS}
    assert not any("/messages/" in each for each in targets)


def test_a_flow_whose_steps_the_token_may_not_see_is_not_taken_for_a_job_that_has_succeeded(album, steps):
    token = album.client.create_token("deploy", [f"manage:{album.albums}", f"consume:{album.albums}"]).token
    for verb, exit_code in (("show", 0), ("retry", EXIT_REFUSED)):
        words = ["job", verb, album.albums, "--unique-key", "doc-7", "--url", album.urls[0]]
        done = CliRunner().invoke(app, words, env={"FALCONQ_TOKEN": token})
        assert (done.exit_code, "lacks the role" in done.output) == (exit_code, True), done.output
