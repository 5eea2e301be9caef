"""The cluster's schedules in place of `celery beat`, against a real node."""

import json
import logging
import subprocess
import sys
import uuid
from contextlib import ExitStack
from datetime import datetime, timedelta
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from celery import Celery, Task, signals
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab, schedule
from celery_singleton import Singleton
from kombu import pools

from falconq_cluster.celery.schedules import put_schedule, sync_beat_schedule
from falconq_cluster.celery.transport.channel import payload_of
from falconq_cluster.client.calls.schedule_sets import all_schedules
from tests.cluster.support.waiting import wait_for

LEAP_DAY = crontab(0, 0, day_of_month=29, month_of_year=2)
APPLICATION = """
from celery import Celery, signals
from falconq_cluster.celery.schedules import sync_beat_schedule

app = Celery("shop", broker="{broker}")
options = dict(expires=3600, countdown=0.1)
app.conf.beat_schedule = dict(tick=dict(task="shop.note", schedule=1, args=["tick"], options=options))

@app.task(bind=True)
def note(self, text):
    with open("runs", "a") as file:
        print(text, self.request.id, self.request.expires, file=file)

@signals.worker_ready.connect
def declare(**_):
    sync_beat_schedule(app)
"""


@pytest.fixture
def deploy(falconq_url):
    """Returns a function that makes an application with the task `report`, as a new deployment would."""
    with ExitStack() as stack:
        stack.callback(pools.reset)

        def new_app(name="shop", *, host="", task_options=None, **config):
            app = stack.enter_context(
                Celery(name, broker=f"{falconq_url.replace('http', 'falconq')}/{host}", set_as_current=False)
            )
            app.conf.update(config)

            @app.task(name="report", shared=False, **task_options or {})
            def report(kind="daily"): ...

            return app

        yield new_app


def entry(**fields):
    return {"task": "report", "schedule": LEAP_DAY, **fields}


def places(client):
    return [f"{each.topic}/{each.schedule}" for each in all_schedules(client.ask)]


def test_a_declaration_takes_no_lock_of_the_task_and_warns_that_runs_take_none(deploy, falconq_client, caplog):
    locks = []

    class Single(Singleton):
        singleton_backend = SimpleNamespace(lock=lambda name, *_, **__: not locks.append(name))

    app = deploy(task_options={"base": Single}, beat_schedule={"daily": entry()})
    sync_beat_schedule(app)
    assert (places(falconq_client), locks) == (["celery/daily"], [])
    assert "Singleton.apply_async can't guard" in caplog.text
    app.tasks["report"].delay()
    assert len(locks) == 1


@pytest.mark.parametrize(("options", "lock_count"), [({}, 1), ({"call_apply_async": False}, 0)])
def test_a_declaration_calls_an_unknown_class_unless_the_entry_forbids_it(deploy, falconq_client, options, lock_count):
    locks = []

    class Locking(Task):
        def apply_async(self, *arguments, **options):
            locks.append(self.name)
            return super().apply_async(*arguments, **options)

        def after_return(self, *_):
            locks.remove(self.name)

    sync_beat_schedule(deploy(task_options={"base": Locking}, beat_schedule={"daily": entry(options=options)}))
    assert (places(falconq_client), len(locks)) == (["celery/daily"], lock_count)


def test_a_task_class_still_chooses_the_options_of_its_schedule(deploy, falconq_client):
    class Routed(Task):
        def apply_async(self, *arguments, **options):
            return super().apply_async(*arguments, **options | {"queue": "mail"})

    sync_beat_schedule(deploy(task_options={"base": Routed}, beat_schedule={"daily": entry()}))
    assert places(falconq_client) == ["mail/daily"]


def test_every_field_of_an_entry_is_carried_over(deploy, falconq_client):
    options = {"queue": "mail", "priority": 7, "partition_key": "acme", "headers": {"team": "sales"}, "time_limit": 9}
    entries = {
        "first Monday!": entry(schedule=crontab(0, 9, "mon", "1-7"), args=("monthly",), options=options),
        "elsewhere": {"task": "known.by.name", "schedule": timedelta(hours=5), "kwargs": {"full": True}},
    }
    app = deploy(timezone="Asia/Tokyo", beat_schedule=entries, task_routes={"known.*": {"queue": "other"}})
    app.add_periodic_task(90.5, app.tasks["report"].s("often"), name="added", skip_if_unsettled=True)
    monday, elsewhere, added = sync_beat_schedule(app)
    at = datetime.fromisoformat(monday.next_run_at).astimezone(ZoneInfo("Asia/Tokyo"))
    assert (at.hour, at.minute, at.isoweekday(), at.day <= 7) == (9, 0, 1, True)
    assert (monday.topic, monday.priority, monday.partition_key) == ("mail", "7", "acme")
    assert {"team": "sales", "timelimit": [9, None]}.items() <= monday.message["headers"].items()
    assert json.loads(monday.message["body"])[0] == ["monthly"]
    assert (elsewhere.topic, elsewhere.every_ms) == ("other", 18_000_000)
    assert json.loads(elsewhere.message["body"])[1] == {"full": True}
    assert (added.topic, added.every_ms, added.skip_if_unsettled) == ("celery", 90_500, True)
    assert sync_beat_schedule(app) == [monday, elsewhere, added]
    assert {topic.stored_count for topic in falconq_client.topics(fresh=True)} == {0}


def test_a_deployment_removes_only_its_own_dropped_or_moved_schedules(deploy, falconq_client):
    sync_beat_schedule(deploy(beat_schedule={name: entry() for name in ("kept", "dropped", "moved")}))
    sync_beat_schedule(deploy("blog", beat_schedule={"digest": entry()}))
    sync_beat_schedule(deploy(host="staging", beat_schedule={"dropped": entry()}))
    falconq_client.put_schedule("celery", "by-hand", 1, cron="@yearly")
    falconq_client.pause_schedule("celery", "kept")
    kept, _ = sync_beat_schedule(deploy(beat_schedule={"kept": entry(), "moved": entry(options={"queue": "slow"})}))
    others = ["celery/by-hand", "celery/digest", "staging.celery/dropped"]
    assert (places(falconq_client), kept.paused) == (sorted([*others, "celery/kept", "slow/moved"]), True)
    with pytest.raises(ValueError, match="celery/digest belongs to the set 'blog@celery'"):
        sync_beat_schedule(deploy(beat_schedule={"digest": entry()}))
    sync_beat_schedule(deploy())
    assert places(falconq_client) == others


def test_all_unsupported_entries_are_reported_and_nothing_changes(deploy, falconq_client):
    class Sunrise(BaseSchedule): ...

    class Holidays(crontab):
        def is_due(self, _):
            return False, 60

    wrong = {
        "solar": entry(schedule=Sunrise()),
        "subclass": entry(schedule=Holidays()),
        "clock": entry(schedule=crontab(nowfun=datetime.now)),
        "election": entry(schedule=crontab(0, 9, "tue", "2-8")),
        "fast": entry(schedule=0.5),
        "rounded": entry(schedule=schedule(7 * 60, relative=True)),
        "text": entry(schedule="0 9 * * *"),
        "lazy": entry(args=[BeatLazyFunc(str)]),
        "arguments": entry(args=[1, 2, 3]),
        "unserializable": entry(args=[object()]),
        "typo": entry(arguments=[1]),
        "id": entry(options={"task_id": "same"}),
        "choice": entry(options={"missed": "never"}),
        "unrouted": entry(options={"exchange": "nowhere", "routing_key": "x"}),
    }
    sync_beat_schedule(deploy(beat_schedule={"old": entry()}))
    with pytest.raises(ValueError, match="no schedule was changed") as raised:
        sync_beat_schedule(deploy(beat_schedule={"new": entry(), **wrong}))
    assert [line.split()[1] for line in str(raised.value).splitlines()[1:]] == [f"{name}:" for name in wrong]
    assert places(falconq_client) == ["celery/old"]


def test_expires_and_countdown_count_from_each_run(deploy, falconq_client):
    app = deploy(task_options={"expires": 600}, beat_schedule={"late": entry(options={"countdown": 30})})
    [stored] = sync_beat_schedule(app)
    assert (stored.ttl_ms, sync_beat_schedule(app)) == (600_000, [stored])
    falconq_client.run_schedule("celery", "late")
    [run] = falconq_client.pull("celery", "celery")
    headers, sent = payload_of(run, "celery")["headers"], datetime.fromisoformat(run.timestamp)
    assert [(datetime.fromisoformat(headers[name]) - sent).total_seconds() for name in ("eta", "expires")] == [30, 600]


def test_a_worker_that_declares_the_entries_runs_them(falconq_url, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION.format(broker=falconq_url.replace("http", "falconq")))
    command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "--pool", "solo", "--without-mingle"]
    runs = tmp_path / "runs"
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            wait_for("two runs have ended", lambda: runs.exists() and runs.read_text().count("\n") >= 2)
        finally:
            worker.kill()
    first, second = (line.split() for line in runs.read_text().splitlines()[:2])
    assert (first[0], first[1] != second[1], first[2] < second[2]) == ("tick", True, True)


def test_a_run_carries_nothing_of_the_declaring_call(deploy, caplog):
    def trace(headers, properties, **_):
        headers["traceparent"] = headers["request_id"] = properties["span"] = uuid.uuid4().hex

    app = deploy(beat_schedule={"traced": entry()})
    signals.before_task_publish.connect(trace)
    try:
        assert sync_beat_schedule(app) == sync_beat_schedule(app)
    finally:
        signals.before_task_publish.disconnect(trace)
    assert "leaves out the headers request_id, which" in caplog.text


def test_results_that_do_not_expire_are_cleaned_up_as_under_beat(deploy, tmp_path):
    [cleanup] = sync_beat_schedule(deploy(result_backend=f"file://{tmp_path}"))
    assert (cleanup.schedule, cleanup.cron, cleanup.ttl_ms) == ("celery.backend_cleanup", "0 4 * * *", 43_200_000)
    assert sync_beat_schedule(deploy(result_backend=f"file://{tmp_path}", result_expires=None)) == []


def test_a_crontab_is_in_the_zone_of_the_application_and_a_string_in_utc(deploy, falconq_client):
    app = deploy(timezone="Asia/Tokyo")
    put_schedule("text", app.signature("known.by.name"), cron="0 9 * * *")
    put_schedule("tokyo", app.signature("report"), cron=crontab(0, 9))
    put_schedule("weekend", app.signature("report"), cron=crontab(0, 9, "sat-sun"), time_zone="Europe/Berlin")
    found = [(each.cron, each.time_zone) for each in falconq_client.schedules("celery", fresh=True)]
    assert found == [("0 9 * * *", "UTC"), ("0 9 * * *", "Asia/Tokyo"), ("0 9 * * 0,6", "Europe/Berlin")]


def test_put_schedule_warns_of_misleading_configurations(deploy, caplog):
    def warnings(app, **options):
        caplog.clear()
        put_schedule("s", app.tasks["report"].s(), **{"cron": "@yearly", **options})
        return " ".join(each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING)

    assert warnings(deploy(), skip_if_unsettled=True) == ""
    assert warnings(deploy(host="staging")) == ""
    assert warnings(deploy(timezone="Etc/UTC")) == warnings(deploy(timezone="Asia/Tokyo"), time_zone="UTC") == ""
    assert "Asia/Tokyo" in warnings(deploy(timezone="Asia/Tokyo"))
    assert "acks_late" in warnings(deploy(task_options={"acks_late": False}), skip_if_unsettled=True)
    assert "either day field" in warnings(deploy(), cron="0 9 1-7 * mon")
    assert "falconq schedule delete celery s`" in warnings(deploy(task_routes={"report": {"queue": "slow"}}))
