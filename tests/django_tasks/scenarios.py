"""Runs inside a project, whose worker for the backend `default` is running. The arguments name the scenarios."""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from pathlib import Path
from unittest import TestCase, TestSuite, mock

import django
from asgiref.sync import async_to_sync
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import transaction
from django.tasks import exceptions, task_backends
from django.test import override_settings
from django.utils import timezone

from falconq_cluster.client import JobFailed, NoResult, ProblemError
from falconq_cluster.tasks.django import Backend
from falconq_cluster.tasks.django.api import InvalidTask

django.setup()
import samples  # noqa: E402 (it needs the settings)

raises = TestCase().assertRaisesRegex
TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
PAST, FUTURE = (timezone.now() + timedelta(hours=hours) for hours in (-1, 1))


def finished(result):
    deadline = time.monotonic() + 120
    while result.refresh() or not result.is_finished:
        assert time.monotonic() < deadline, result
        time.sleep(0.05)
    return result


def job_id_of(result):
    return ".".join(result.id.split("-")[1:3])


def all_signals():
    *lines, _half_written = Path("signals").read_text().split("\n")
    return map(json.loads, lines)


def signals_of(result):
    sent = all_signals()
    return [each for each in sent if each["result"]["id"] == result.id]


def enqueue_samples():
    return {
        "nothing": samples.nothing.enqueue(),
        "arguments": samples.echo.enqueue(1, "ü", (2.5, None), b"text", 2**70, key={"a": [True]}),
        "priority": samples.echo.using(priority=-100).enqueue(),
        "due": samples.echo.using(run_after=PAST).enqueue(),
        "delayed": samples.echo.using(run_after=FUTURE).enqueue(),
        "async": async_to_sync(samples.echo_later.aenqueue)(3),
        "context": samples.look_at_itself.enqueue(),
        "query": samples.query.enqueue(),
        "async failure": samples.fail_later.enqueue(),
        **{kind: samples.fail.enqueue(kind) for kind in ("value", "own", "exit", "interrupt")},
    }


def comparable(fields):
    """Checks the fields that differ from run to run, and keeps what both backends must agree on."""
    assert 0 < len(fields["id"]) < 64
    times = [datetime.fromisoformat(fields[name]) for name in TIMES if fields[name]]
    assert times == sorted(times), fields
    assert all(PAST < each < FUTURE for each in times), fields
    errors = []
    for error in fields["errors"]:
        lines = error["traceback"].splitlines()
        own_frames = [line.rpartition("samples.py")[2] for line in lines if "samples.py" in line]
        errors.append(error | {"traceback": (lines[0], own_frames, lines[-1])})
    present = {name: fields[name] is not None for name in ("id", *TIMES)}
    return fields | present | {"errors": errors, "worker_ids": list(map(bool, fields["worker_ids"]))}


def observe(work):
    results = enqueue_samples()
    seen = {name: {"enqueued": comparable(samples.shown(result))} for name, result in results.items()}
    work()
    for name, result in results.items():
        if name != "delayed":
            finished(result)
        seen[name]["looked up"] = comparable(samples.shown(result.task.get_result(result.id)))
        # The enqueuer may be slower than the worker.
        sent = sorted(signals_of(result), key=lambda each: each["signal"] != "task_enqueued")
        seen[name]["signals"] = [each | {"result": comparable(each["result"])} for each in sent]
    with raises(exceptions.TaskResultMismatch, "samples.nothing"):
        samples.echo.get_result(results["nothing"].id)
    with raises(exceptions.TaskResultDoesNotExist, "123"):
        samples.echo.get_result("123")
    with raises(TypeError, "Unsupported type"):
        samples.echo.enqueue(PAST)
    return seen


def comparison():
    ours = observe(lambda: None)
    with override_settings(TASKS={"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}):
        call_command("migrate", "django_tasks_database", verbosity=0)
        theirs = observe(lambda: call_command("db_worker", "--batch", "--no-startup-delay", "--no-reload", verbosity=0))
    assert [len(each["signals"]) for each in theirs.values()] == [1 if name == "delayed" else 3 for name in theirs]
    for name, expected in theirs.items():
        for sent in expected["signals"]:
            if sent["result"]["status"] in ("RUNNING", "SUCCESSFUL"):
                assert sent["sender"] == "instance"
                sent["sender"] = "class"
        assert ours[name] == expected, f"{name}:\n{ours[name]}\n{expected}"


def results_and_bad_input():
    backend = task_backends["default"]
    result = finished(samples.echo.enqueue("breaks the receiver"))
    assert result.status == "SUCCESSFUL"
    [ended] = (each for each in signals_of(result) if each["signal"] == "task_finished")
    assert result.worker_ids == ended["result"]["worker_ids"]
    start, _, secret = result.id.rpartition("-")
    for wrong in (f"{start}-{secret[::-1]}", f"default-{'9' * 14}-99999-{secret}", f"other-1-0-{secret}", "", None):
        with raises(exceptions.TaskResultDoesNotExist, ""):
            backend.get_result(wrong)

    with mock.patch.object(timezone, "now", return_value=timezone.now() + timedelta(hours=1)):
        from_a_fast_clock = samples.echo.enqueue()
    ended = finished(from_a_fast_clock)
    assert ended.enqueued_at <= ended.started_at <= ended.finished_at, ended

    for unstorable in (samples.return_much, samples.return_a_set):
        result = finished(unstorable.enqueue())
        assert result.status == "SUCCESSFUL"
        with raises(NoResult, "has succeeded, but has no result"):
            _ = result.return_value

    redriven = finished(samples.need_a_file.enqueue("needed"))
    assert redriven.errors[0].exception_class is FileNotFoundError
    Path("needed").write_text("here")
    job_id = job_id_of(redriven)
    assert backend.client.retry_jobs("django.default", "django", [job_id]).count == 1
    assert finished(redriven).return_value == "here"
    assert signals_of(redriven)[-1]["result"]["status"] == "SUCCESSFUL"
    assert not backend.cancel(redriven.id)

    for refresh in (lambda each: each.refresh(), lambda each: async_to_sync(each.arefresh)()):
        cancelled = samples.nothing.using(run_after=FUTURE).enqueue()
        assert backend.cancel(cancelled.id)
        refresh(cancelled)
        assert (cancelled.status, cancelled.errors[0].exception_class) == ("FAILED", JobFailed)
        assert "cancelled" in cancelled.errors[0].traceback
        with raises(exceptions.TaskResultDoesNotExist, cancelled.id):
            backend.get_result(cancelled.id)

    assert finished(samples.preparations.enqueue()).return_value == ["manage", "urls"]

    waiting = samples.nothing.using(run_after=FUTURE).enqueue()
    call = backend.client.job("django.default", job_id_of(waiting)).message | {"task": "os.mkdir", "args": ["made"]}
    for message, reason in ((call, "os.mkdir is not a task"), ("text", "Call")):
        published = backend.client.publish("django.default", message, keep_outcome_ms=60_000)
        with raises(JobFailed, reason):
            backend.client.wait("django.default", published.id, timeout_s=120)
    assert not Path("made").exists()

    with override_settings(USE_TZ=False, TIME_ZONE="America/Chicago"):
        naive = samples.nothing.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
        due_at = backend.client.job("django.default", job_id_of(naive)).next_try_at
        assert abs(datetime.fromisoformat(due_at) - naive.task.run_after.astimezone()) < timedelta(seconds=1)
        assert timezone.is_naive(backend.get_result(result.id).finished_at)

    backend.client.put_topic("django.retrying.bare", {"levels": ["0"]})
    without_consumer = samples.nothing.using(backend="retrying", queue_name="bare").enqueue()
    assert task_backends["retrying"].get_result(without_consumer.id).status == "READY"

    with raises(ValueError, "Out of range"):
        samples.echo.enqueue(float("nan"))
    with raises(InvalidTask, "up to 32"):
        samples.echo.using(backend="retrying", queue_name="x" * 33)
    for options, text in (({"url": ""}, "no option 'url'"), ({"max_attempts": 0}, "at least 1")):
        with raises(ImproperlyConfigured, text):
            Backend("default", {"OPTIONS": options})
    for arguments, text in (
        ("mail", "not among the QUEUES"),
        ("--backend none", "doesn't exist"),
        ("--backend retrying", "name the queues"),
        ("--concurrency 0", "at least 1"),
        ("--processes 0", "at least 1"),
        ("--backend default --backend retrying", "more than once"),
    ):
        with raises(CommandError, text):
            call_command("falconq_worker", *arguments.split())


@contextmanager
def worker(arguments, start=("manage.py", "falconq_worker"), cwd=None):
    with subprocess.Popen([sys.executable, *start, *arguments.split()], cwd=cwd) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def other_starts():
    def preparations(queue_name):
        return finished(samples.preparations.using(backend="retrying", queue_name=queue_name).enqueue()).return_value

    Path("elsewhere").mkdir()
    Path("elsewhere/samples.py").touch()  # It must not hide the project's module.
    with worker("--backend retrying script --live", ("../manage.py", "falconq_worker"), "elsewhere"):
        assert preparations("script") == ["manage", "urls", "--live"]
    call = "from django.core.management import call_command as c; c('falconq_worker', 'called', backend='retrying')"
    with worker("", ("manage.py", "shell", "-v0", "-c", call)):
        assert preparations("called") == []


def priorities_and_retries():
    def enqueue(task, *args, queue_name="q" * 32, **options):
        return task.using(backend="retrying", queue_name=queue_name, **options).enqueue(*args)

    ordered = [enqueue(samples.nothing, priority=each) for each in (-100, -1, 0, 1, 2, 4, 100)]
    assert len(ordered[0].id) < 64
    client = task_backends["retrying"].client
    with worker(f"--backend retrying {'q' * 32} slow --concurrency 1 --time-limit-s 5"):
        ids = [finished(each).id for each in ordered]
        sent = all_signals()
        started = [each["result"] for each in sent if each["signal"] == "task_started"]
        assert [each["task"]["priority"] for each in started if each["id"] in ids] == [100, 2, 4, 1, 0, -1, -100]

        cured, postponed = (enqueue(samples.misbehave_once, how) for how in ("raise", "postpone"))
        failed, rejected = (enqueue(samples.fail, kind) for kind in ("value", "reject"))
        assert (finished(cured).return_value, cured.attempts, cured.worker_ids[0]) == (2, 2, "")
        assert [each.exception_class for each in cured.errors] == [samples.Declined]
        assert (finished(postponed).return_value, postponed.attempts) == (1, 1)
        assert (finished(failed).status, failed.attempts, failed.errors[0].exception_class) == ("FAILED", 2, ValueError)
        assert [each["signal"] for each in signals_of(failed)].count("task_finished") == 1
        assert (finished(rejected).status, rejected.attempts) == ("FAILED", 1)
        assert finished(enqueue(samples.misbehave_once, "crash")).return_value == 2

        client.put_topic("django.retrying.slow", {"maxDeliveries": 1})
        [error] = finished(enqueue(samples.hang, queue_name="slow")).errors
        assert (error.exception_class, "time limit of 5 s" in error.traceback) == (JobFailed, True), error


def full_queue():
    client, topic = task_backends["retrying"].client, "django.retrying.full"
    samples.nothing.using(backend="retrying", queue_name="full").enqueue()
    client.put_topic(topic, {"quotas": {"storedBytes": 1}})
    with worker("--backend retrying sending --time-limit-s 3"):
        sender = samples.send.using(backend="retrying", queue_name="sending").enqueue("full")
        deadline = time.monotonic() + 120
        while [each["signal"] for each in signals_of(sender)].count("task_started") < 3:
            sender.refresh()
            assert not sender.is_finished, sender
            assert time.monotonic() < deadline, sender
            time.sleep(0.05)
        client.put_topic(topic, {"quotas": {"storedBytes": 1 << 30}})
        refused = samples.misbehave_once.using(backend="retrying", queue_name="sending").enqueue("no room")
        assert (finished(refused).return_value, refused.errors) == (1, []), refused
        assert (finished(sender).status, sender.attempts, sender.errors) == ("SUCCESSFUL", 1, []), sender
    assert client.topic(topic).stored_count == 2
    settings = client.topic(topic).settings
    assert (settings["workQueue"], settings["retention"].get("ms")) == (True, None)
    assert settings["defaultPriority"] == "0"


def commits():
    def is_published(result):
        try:
            with ThreadPoolExecutor() as outside:
                return bool(outside.submit(samples.look_at_itself.get_result, result.id).result())
        except exceptions.TaskResultDoesNotExist:
            return False

    with raises(ZeroDivisionError, ""), transaction.atomic():
        earlier = samples.echo.enqueue()
        transaction.on_commit(lambda: 1 / 0)
        skipped = samples.echo.enqueue()
    for result in map(finished, (earlier, skipped)):
        assert [each["signal"] for each in signals_of(result)].count("task_enqueued") == 1

    with transaction.atomic():
        committed = samples.look_at_itself.enqueue()
        with suppress(ZeroDivisionError), transaction.atomic():
            undone = samples.look_at_itself.enqueue()
            raise ZeroDivisionError
        assert not is_published(committed)
        assert samples.look_at_itself.get_result(committed.id).status == "READY"
        with raises(exceptions.TaskResultDoesNotExist, undone.id):
            undone.refresh()
    assert finished(committed).return_value == [1, "RUNNING", "RUNNING", 1, True]
    assert {each["signal"] for each in signals_of(committed)} == {"task_enqueued", "task_started", "task_finished"}
    assert (is_published(undone), signals_of(undone)) == (False, [])

    with transaction.atomic():
        with raises(ProblemError, "body_bytes_max"):
            samples.echo.enqueue("x" * 2**21)
        with raises(ProblemError, "a year"):
            samples.echo.using(run_after=FUTURE + timedelta(days=400)).enqueue()
    hopeful = Backend("default", {"OPTIONS": {"enqueue_on_commit": True, "body_bytes_max": 2**22}})
    called = []
    with TestCase().assertRaises(ProblemError) as raised, transaction.atomic():  # noqa: PT027 (no pytest here)
        refused = [hopeful.enqueue(samples.echo, ["x" * 2**21], {}) for _ in range(2)]
        following = samples.echo.enqueue()
        transaction.on_commit(lambda: called.append("the application's callback"))
    assert called
    assert all(each.id in note for each, note in zip(refused, raised.exception.__notes__, strict=True))
    assert finished(following).status == "SUCCESSFUL"

    with override_settings(TASKS={"default": {"BACKEND": "falconq_cluster.tasks.django.Backend"}}):
        assert not run_checks()


def captured_callbacks():
    """`default` is not the first database here, and is the one whose callbacks a test captures."""

    class Test(django.test.TestCase):
        databases = "__all__"

        def test(self):
            with self.captureOnCommitCallbacks(execute=True) as callbacks:
                result = samples.echo.enqueue()
            assert (len(callbacks), finished(result).status) == (1, "SUCCESSFUL")

    TestSuite([Test("test")]).debug()


def declared_topics():
    class Moment(datetime):
        """As pendulum and freezegun have them."""

    client, task = task_backends["retrying"].client, samples.echo.using(backend="retrying", queue_name="own")
    for queue_name, settings in (("own", {"workQueue": True}), ("aged", {"retention": "14d"})):
        client.put_topic(f"django.retrying.{queue_name}", {"levels": ["low", "normal", "high"], **settings})
        task = task.using(queue_name=queue_name, run_after=Moment.fromisoformat(PAST.isoformat()))
        results = [task.using(priority=each).enqueue(each) for each in (-100, -1, 0, 1, 100)]
        levels = [client.job(f"django.retrying.{queue_name}", job_id_of(each)).priority for each in results]
        assert levels == ["low", "low", "normal", "high", "high"]
        with worker(f"--backend retrying {queue_name}"):
            assert [finished(each).return_value for each in results][-1] == [[100], {}]
        deadline = time.monotonic() + 120
        while queue_name == "own" and client.topic("django.retrying.own").stored_count:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        found = task.get_result(results[-1].id)
        assert (found.args, found.task.priority, found.return_value) == ([100], 100, [[100], {}])
        progress = client.job(f"django.retrying.{queue_name}", job_id_of(found)).progress
        assert "samples.echo" not in str(progress), progress

    large = task.using(queue_name="own").enqueue(text := os.urandom(2000).hex())
    with worker("--backend retrying own"):
        finished(large)
    while client.topic("django.retrying.own").stored_count:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    found = task.get_result(large.id)
    assert (found.return_value, large.id in repr(found)) == ([[text], {}], True)
    with TestCase().assertRaisesRegex(NoResult, "too large"):  # noqa: PT027 (the project has no pytest)
        _ = found.args

    without_call = task.using(queue_name="own").enqueue()
    [pulled] = client.pull("django.retrying.own", "django", wait_ms=20_000)
    client.settle("django.retrying.own", "django", ack=[pulled.lease.id])
    while client.topic("django.retrying.own").stored_count:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert finished(without_call).status == "SUCCESSFUL"


for scenario in sys.argv[1:]:
    globals()[scenario]()
