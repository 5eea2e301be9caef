"""The middleware of docs/clients/middleware.md, under `falconq worker`, with the real libraries and PostgreSQL."""

import decimal
import json
import threading
from contextvars import ContextVar

import psycopg
import pytest
from django.core.cache import CacheHandler

from tests.clients.workers.sites import AT_ONCE, new_site
from tests.cluster.support.pages import DOCS, FENCED
from tests.cluster.support.postgres import postgres
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

SENTRY, DJANGO, FLASK, SQLALCHEMY = (text for _, text in FENCED.findall((DOCS / "clients/middleware.md").read_text()))
WORKERS = """
import asyncio, os, time
from pathlib import Path
from application import Client, note, wait_for_gate, worker_of

def make(handler, *middleware):
    def made():
        worker = worker_of(Client.from_env(), handler)
        for each in middleware:
            worker.middleware(each)
        return worker
    return made
"""
TRANSPORT = """
import functools, json, sentry_sdk

class ToFile(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            error = event["exception"]["values"][-1]["value"]
            note("events", json.dumps([event.get("user"), event.get("tags"), error]))

sentry_sdk.init = functools.partial(sentry_sdk.init, "http://key@127.0.0.1:1/1", transport=ToFile)
"""
WITH_SENTRY = """
def handle(job):
    sentry_sdk.set_user({"id": job.message})
    note("starts", 0)
    wait_for_gate()
    raise ValueError(job.message)

async def handle_async(job):
    sentry_sdk.set_user({"id": job.message})
    note("starts", 0)
    await asyncio.to_thread(wait_for_gate)
    raise ValueError(job.message)

threads, tasks = make(handle, sentry_scope), make(handle_async, sentry_scope_async)
"""
WITH_DJANGO = """
import django
from django.conf import settings
from django.db import models, transaction

database = dict(ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT=os.environ["PORT"], CONN_MAX_AGE=None)
settings.configure(DATABASES={"default": dict(database, NAME="postgres", USER="postgres")}, LOGGING={"version": 1})
django.setup()

class Account(models.Model):
    total = models.IntegerField()
    class Meta:
        app_label, db_table = "shop", "account"

def add(message):
    with transaction.atomic():
        account = Account.objects.select_for_update().get()
        if message == "slow":
            wait_for_gate()
        account.total += 1
        account.save()

async def handle_async(job):
    await Account.objects.acount()
    await sync_to_async(add)(job.message)

threads, tasks = make(lambda job: add(job.message), django_connections), make(handle_async, django_connections_async)
"""
WITH_FLASK = """
from flask import current_app, g

def handle(job):
    note("found", f"{current_app.name}/{g.setdefault('first', job.message)}")

threads = make(handle, flask_context)
"""
WITH_SQLALCHEMY = """
from sqlalchemy import text

ADD = text("update account set total = total + 1")

def handle(job):
    session.get().execute(ADD)
    note("added", job.message)
    while job.message == "slow" and not job.is_cancelled:
        time.sleep(0.02)
    assert job.message != "fails"

async def handle_async(job):
    await async_session.get().execute(ADD)
    await asyncio.sleep(3600 if job.message == "slow" else 0)
    assert job.message != "fails"

def without_with(job):
    forgotten = Session(engine)
    forgotten.execute(ADD)
    assert job.delivery_count > 1
    forgotten.commit()

threads, tasks, careless = make(handle, transaction), make(handle_async, transaction_async), make(without_with)
"""
KINDS = pytest.mark.parametrize("kind", ["threads", "tasks"])


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def site(node, tmp_path):
    with new_site(node.url, tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def port():
    with postgres() as started:
        yield started


@pytest.fixture
def database(port, monkeypatch):
    monkeypatch.setenv("PORT", str(port))
    monkeypatch.setenv("DATABASE_URL", f"postgresql+psycopg://postgres@127.0.0.1:{port}/postgres")
    with psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as connection:
        connection.execute("drop table if exists account; create table account as select 1 as id, 0 as total")
        yield connection


def start(site, kind, *parts, **options):
    (site.folder / "shop.py").write_text("\n".join([WORKERS, *parts]))
    return site.start(f"shop:{kind}", **options)


def total(database):
    return database.execute("select total from account").fetchone()[0]


def end_connections(database):
    others = "backend_type = 'client backend' and pid <> pg_backend_pid()"
    assert database.execute(f"select pg_terminate_backend(pid, 60000) from pg_stat_activity where {others}").fetchall()


@KINDS
def test_sentry_gets_each_failure_once_with_its_own_user_and_tags(site, kind):
    names = ["ada", "edsger", "grace"]
    ids = [each.id for each in site.client.publish_batch(site.topic, names)]
    process = start(site, kind, TRANSPORT, SENTRY, WITH_SENTRY)
    site.wait_for_starts(3)
    (site.folder / "gate").touch()
    site.wait_until_settled(3)
    site.stop(process)
    events = sorted(map(json.loads, site.read("events").splitlines()), key=lambda each: each[2])
    assert events == [[{"id": name}, {"job": job_id}, name] for name, job_id in zip(names, ids, strict=True)]


@KINDS
def test_django_recovers_from_lost_connections(site, database, kind):
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 2})
    process = start(site, kind, DJANGO, WITH_DJANGO, concurrency=1)
    site.client.publish(site.topic, 0)
    site.wait_until_settled()
    end_connections(database)
    site.client.publish_batch(site.topic, list(range(10)))
    site.wait_until_settled()
    site.stop(process)
    assert (total(database), site.errors()) == (11, {})
    assert "failed for message" in site.read("output")


@KINDS
def test_a_django_job_that_passes_its_time_limit_frees_its_row_and_never_commits(site, database, kind):
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 2})
    site.client.publish(site.topic, "slow")
    process = start(site, kind, DJANGO, WITH_DJANGO, time_limit_s=3)
    site.wait_until_settled(1)
    (site.folder / "gate").touch()
    site.client.publish(site.topic, 0)
    site.wait_until_settled(1)
    site.stop(process)
    assert (total(database), list(site.errors())) == (1, ["slow"])


def test_each_job_has_a_flask_context_of_its_own(site):
    site.client.publish_batch(site.topic, [1, 2])
    process = start(site, "threads", FLASK, WITH_FLASK, concurrency=1)
    site.wait_until_settled()
    site.stop(process)
    assert sorted(site.read("found").split()) == ["shop/1", "shop/2"]


@KINDS
def test_sqlalchemy_commits_only_the_jobs_that_succeed_and_replaces_lost_connections(site, database, kind):
    process = start(site, kind, SQLALCHEMY, WITH_SQLALCHEMY, time_limit_s=5)
    site.client.publish_batch(site.topic, [1, "fails", 2])
    site.wait_until_settled(1)
    site.client.publish(site.topic, "slow")
    site.wait_until_settled(2)
    end_connections(database)
    site.client.publish(site.topic, 3)
    site.wait_until_settled(2)
    site.stop(process)
    assert (total(database), site.errors().keys()) == (3, {"fails", "slow"})


def test_sqlalchemy_does_not_acknowledge_a_cancelled_job_whose_changes_it_discards(site, database):
    job = site.client.publish(site.topic, "slow", keep_outcome_ms="1h")
    process = start(site, "threads", SQLALCHEMY, WITH_SQLALCHEMY, lease_ms=3000)
    site.wait_for("the job has made its change", lambda: site.read("added"))
    site.client.cancel_jobs(site.topic, ids=[job.id])
    site.wait_until_settled()
    site.stop(process)
    assert (total(database), site.client.job(site.topic, job.id).status) == (0, "cancelled")


def test_a_session_that_a_failed_handler_has_left_open_does_not_block_its_retry(site, database):
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 2})
    site.client.publish(site.topic, 0)
    process = start(site, "careless", SQLALCHEMY, WITH_SQLALCHEMY, "import gc; gc.set_threshold(10**9)")
    wait_for("the retry has committed", lambda: total(database) == 1)
    site.stop(process)


@pytest.mark.parametrize("time_limit_s", [None, 3600])
def test_a_thread_has_its_own_decimal_context_and_keeps_djangos_cache_and_flasks_context(site, time_limit_s):
    caches = CacheHandler({"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}})
    of_flask = ContextVar("flask.app_ctx", default=None)
    shared, seen, both = (decimal.getcontext(), caches["default"], None), [], threading.Barrier(2)

    def handle(_):
        if of_flask.get() is None:
            of_flask.set(object())
        seen.append((decimal.getcontext(), caches["default"], of_flask.get()))
        both.wait(DEADLINE_SECONDS)

    site.client.publish_batch(site.topic, [0] * 6)
    worker = site.client.worker(site.topic, "c", concurrency=2, time_limit_s=time_limit_s)
    worker.handler(handle)
    worker.drain()
    assert [len(set(map(id, each))) for each in zip(shared, *seen, strict=True)] == [1 + 6, 1 + 2, 1 + 2]
