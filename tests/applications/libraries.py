"""The oldest supported versions of the task libraries, and the applications that pin them."""

import re
import sys

import pytest

from falconq_cluster.testing.node import running_node
from tests.applications.environments import CLIENT, broker_of, installed
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import run, tool
from tests.tutorial import INSTALL_SECONDS

TASKS = """
import os, pathlib, time
from celery import Celery, group, signals
from flask import Flask, current_app

Flask("shop").app_context().push()
app = Celery("tasks", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.conf.worker_prefetch_multiplier = 1

@app.task(acks_late=True)
def total(numbers):
    return sum(numbers)

@app.task(bind=True)
def replaced(self, has_group):
    last = group(total.si([1]), total.si([2])) if has_group else total.si([3]).set(task_id=self.request.id + "-own")
    return self.replace(total.si([]) | last)

@app.task
def echo(value):
    return value

@app.task(time_limit=1)
def hangs():
    time.sleep(600)

@app.task
def note_failure(request, error, traceback):
    pathlib.Path("failed").write_text(current_app.name)

@signals.task_revoked.connect
def note_revocation(**_):
    pathlib.Path("revoked").write_text(current_app.name)

@app.task
def slow():
    pathlib.Path("started").touch()
    while not pathlib.Path("gate").exists():
        time.sleep(0.05)
    return "done"
"""
CALLS = """
from celery import chord, group
from tasks import app, echo, replaced, total

assert chord([total.s([1, 2]), total.s([3, 4])], total.s()).delay().get(timeout=120) == 10
assert isinstance(total.delay(None).get(timeout=120, propagate=False), TypeError)
header = [replaced.s(True), replaced.s(False), echo.s(4)]
assert chord(header, echo.s()).delay().get(timeout=120) == [[1, 2], 3, 4]
failing = chord([total.si(None) | group(echo.si(1), echo.si(2)), echo.s(3)], echo.s()).delay()
assert "TypeError" in repr(failing.get(timeout=120, propagate=False))
assert app.control.ping(limit=1, timeout=120)
"""


@pytest.mark.parametrize(
    "application",
    [
        "apache-airflow==3.3.2 apache-airflow-providers-celery==3.26.0 celery<5.7",
        "apache-superset==6.1.0",
        "nautobot==3.3.0",
        "weblate==2026.10.1",
        "pretix==2026.10.1",
        "pretalx==2026.1.2",
        "invenio-celery==2.2.1",
    ],
)
def test_the_extra_resolves_beside_an_application_without_changing_its_celery(application):
    def celery_of(*requirements):
        command = (tool("uv"), "pip", "compile", "--quiet", "--python", sys.executable, "-")
        resolved = run(*command, stdin="\n".join(requirements), timeout=INSTALL_SECONDS)
        return re.search(r"^celery==.*", resolved, re.MULTILINE)[0]

    assert celery_of(*application.split(), f"{CLIENT}[celery]") == celery_of(*application.split())


@pytest.mark.parametrize("pins", ["celery==5.4.0 kombu==5.4.0", "celery==5.5.*", "celery==5.6.*", "celery==5.7.*"])
def test_celery_runs_workflows_and_an_orderly_stop_loses_no_task(tmp_path, pins):
    with running_node() as node, installed(tmp_path, f"{CLIENT}[celery]", "gevent", "flask", *pins.split()) as place:
        place.variables["BROKER"] = broker_of(node.url)
        (tmp_path / "tasks.py").write_text(TASKS)
        (tmp_path / "calls.py").write_text(CALLS)
        for count, pool in enumerate(("prefork", "gevent"), 1):
            worker = place.start(f"celery -A tasks worker -c 1 -P {pool} --without-mingle")
            place.shell("rm -f started gate; python calls.py")
            if pool == "prefork":  # A greenlet begins without Flask's context, on any broker.
                place.shell("python -c 'from tasks import *; hangs.apply_async(link_error=note_failure.s())'")
                place.shell("python -c 'from tasks import *; hangs.apply_async(expires=0.001)'")
                for name in ("failed", "revoked"):
                    wait_for(
                        f"{name} is noted", lambda name=name: (tmp_path / name).exists() and place.read(name) == "shop"
                    )
            place.shell(f"python -c 'import tasks; tasks.slow.apply_async(task_id=\"{pool}\")'")
            wait_for("the task has started", (tmp_path / "started").exists)
            worker.terminate()
            wait_for("the stop has begun", lambda count=count: place.read("output").count("Warm shutdown") >= count)
            (tmp_path / "gate").touch()
            assert worker.wait(DEADLINE_SECONDS) == 0
            assert place.shell(f"python -c 'import tasks; print(tasks.app.AsyncResult(\"{pool}\").result)'") == "done\n"


def test_a_worker_of_an_earlier_celery_does_not_start_and_says_why(tmp_path):
    with installed(tmp_path, CLIENT, "flask", "celery==5.3.6") as place:
        place.variables["BROKER"] = "falconq://127.0.0.1:1//"
        (tmp_path / "tasks.py").write_text(TASKS)
        assert place.start("celery -A tasks worker").wait(DEADLINE_SECONDS) != 0
        assert "FalconQ needs celery 5.4 or later, but 5.3.6 is installed" in place.read("output")


def test_the_broker_passes_its_tests_with_the_oldest_dramatiq(tmp_path):
    run(tool("uv"), "pip", "install", "--quiet", "--python", sys.executable, "--target", tmp_path, "dramatiq==1.17.0")
    tests = ("-k", "dramatiq", "tests/cluster/tasks/test_brokers.py")
    run(sys.executable, "-m", "pytest", "-q", *tests, timeout=INSTALL_SECONDS, PYTHONPATH=str(tmp_path))


def test_celery_batches_runs_each_task_once_after_an_outage(tmp_path):
    pins = ("celery-batches==0.11", "celery==5.6.*")
    run(tool("uv"), "pip", "install", "--quiet", "--python", sys.executable, "--target", tmp_path, *pins)
    tests = ("-k", "batches", "tests/cluster/tasks/test_celery_room.py")
    shown = run(sys.executable, "-m", "pytest", "-q", *tests, timeout=INSTALL_SECONDS, PYTHONPATH=str(tmp_path))
    assert "3 passed" in shown
