"""Celery tasks that exit or are killed. tests/celery_endings.py compares all endings with Redis, in each pool."""

import os
import signal

import pytest
from celery import chord

from tests.cluster.support.celery_endings import End, on_falconq
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import recorded
from tests.cluster.support.waiting import stays

SUCCEEDS_AGAIN, FAILS_AT_ONCE, IS_GIVEN_UP = End(2, "SUCCESS", 0), End(1, "FAILURE", 1), End(3, "FAILURE", 1)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node


def send_chord(application, *names):
    body = application.app.signature("note", ("body",), immutable=True, task_id="body")
    chord([application.signature(name) for name in names], body, app=application.app).delay()


def test_only_a_task_whose_process_is_killed_runs_again_and_its_last_kill_reaches_celery(node, tmp_path):
    ends = {"exits_with_0": FAILS_AT_ONCE, "os_exit_1": FAILS_AT_ONCE, "sigterm_once": SUCCEEDS_AGAIN}
    with on_falconq(node.url, tmp_path) as application:
        for name in ends:
            application.signature(name).delay()
        send_chord(application, "sigkill", "returns")
        with application.workers("-P prefork -c 2"):
            application.settle()
        assert {name: application.end_of(name) for name in ends} == ends
        assert application.end_of("sigkill") == IS_GIVEN_UP
        assert application.end_of("body") == End(0, "FAILURE", 0)
        [(name, reason)] = application.dead_letters().items()
        assert (name, reason.partition(":")[0]) == ("sigkill", "maxCrashes")


def test_a_task_is_not_revoked_because_its_process_has_survived_the_revocation_of_another(node, tmp_path):
    with on_falconq(node.url, tmp_path) as application, application.workers("-P prefork -c 1"):
        control = application.app.control
        application.signature("survives").delay()
        application.until("it runs", lambda: "survives waits" in recorded(tmp_path))
        application.until("it is active", lambda: any((control.inspect(limit=1).active() or {}).values()))
        control.revoke("survives", terminate=True, signal="SIGUSR1")
        application.settle()
        application.run("sigkill_once")
        application.run("passes_on_a_termination")
        assert application.end_of("sigkill_once") == SUCCEEDS_AGAIN
        assert application.end_of("passes_on_a_termination") == FAILS_AT_ONCE


def test_a_task_that_kills_whole_workers_fails_and_the_tasks_that_they_held_succeed(node, tmp_path):
    with on_falconq(node.url, tmp_path) as application:
        send_chord(application, "worker_killed", "returns")
        application.signature("replaces").delay()
        with application.workers("-P solo"):
            application.settle()
        assert application.end_of("worker_killed") == IS_GIVEN_UP
        assert [application.end_of(name).state for name in ("returns", "replaces")] == ["SUCCESS", "SUCCESS"]
        assert application.end_of("body") == End(0, "FAILURE", 0)
        [(name, reason)] = application.dead_letters().items()
        assert (name, reason.partition(":")[0]) == ("worker_killed", "maxCrashes")


async def test_a_suspect_runs_alone_and_is_not_blamed_for_the_kill_that_follows_a_stop(node, tmp_path):
    async def is_alone():
        return "returns" not in recorded(tmp_path)

    with on_falconq(node.url, tmp_path) as application:
        client, topic = application.client, application.topic
        application.signature("waits").delay()
        for _ in range(2):  # These pulls stand for two workers that are killed.
            application.until("it is leased", lambda: client.pull(topic, "celery", lease_ms=100))
        with application.workers("-P threads -c 2") as workers:
            application.until("it runs", lambda: "waits" in recorded(tmp_path))
            application.signature("returns").delay()
            await stays("no other task runs", is_alone, seconds=1)
            os.killpg(workers.pid, signal.SIGTERM)
            await stays("the worker waits for it", is_alone, seconds=3)  # Meanwhile it reports its stop.
        (tmp_path / "go").touch()
        with application.workers("-P threads -c 2"):
            application.settle()
        assert application.end_of("waits") == SUCCEEDS_AGAIN


@pytest.mark.parametrize(("name", "limit"), [("sigkill", "maxCrashes"), ("requeues", "maxDeliveries")])
def test_the_end_reaches_celery_at_the_topics_own_limit(node, tmp_path, name, limit):
    with on_falconq(node.url, tmp_path, **{limit: 2}) as application:
        application.signature(name).delay()
        with application.workers("-P prefork -c 1"):
            application.settle()
        assert application.end_of(name) == End(2, "FAILURE", 1)
        assert application.dead_letters()[name].startswith(limit)
