"""Scenarios of a project whose backend has an outbox. projects.py runs one at a time, by its name."""

import json
import sys
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import django

django.setup()

from django.db import connection, transaction  # noqa: E402
from django.tasks import task_backends  # noqa: E402
from django.utils import timezone  # noqa: E402
from mysite.tasks import add  # noqa: E402

IDS = Path("ids.json")


def enqueue_during_an_outage():
    """Neither the cluster nor a relay is there."""
    with transaction.atomic():
        committed = add.using(priority=50).enqueue(2, 3)
        assert add.get_result(committed.id).status == "READY"
        with suppress(ZeroDivisionError), transaction.atomic():
            rolled_back = add.enqueue(0, 0)
            raise ZeroDivisionError
    outside = add.enqueue(4, 5)
    committed.refresh()
    assert (committed.status, committed.args, committed.task.priority) == ("READY", [2, 3], 50)
    IDS.write_text(json.dumps([committed.id, outside.id, rolled_back.id]))


def enqueue_without_a_route():
    """A proxy responds with 404, and this process has never reached a node."""
    with transaction.atomic():
        assert add.get_result(add.enqueue(6, 7).id).status == "READY"
        transaction.set_rollback(True)


def finished(result):
    deadline = time.monotonic() + 120
    while not result.is_finished:
        assert time.monotonic() < deadline, result
        time.sleep(0.05)
        result.refresh()  # It must find the task at every moment, in the table or in the cluster.
    return result


def results_after_the_outage():
    committed, outside, rolled_back = json.loads(IDS.read_text())
    assert [finished(add.get_result(each)).return_value for each in (committed, outside)] == [5, 9]
    assert add.get_result(committed).id == committed
    try:
        add.get_result(rolled_back)
    except Exception as error:  # noqa: BLE001 (the class depends on the version of Django)
        found = type(error).__name__
    assert found == "TaskResultDoesNotExist"

    with transaction.atomic():
        refused = add.enqueue(0, 0)
        connection.cursor().execute("UPDATE falconq_outbox SET body = replace(body, '\"0\"', '\"nonsense\"')")
        late = add.using(run_after=timezone.now() + timedelta(days=1)).enqueue(0, 0)
        urgent = add.using(priority=50).enqueue(6, 7)
    assert finished(urgent).return_value == 13
    assert finished(refused).status == "FAILED"
    assert "unknown_priority" in refused.errors[0].traceback
    client = task_backends["default"].client
    assert client.unique_job("django.default", urgent.id[-12:], consumer="django").priority == "50"
    assert client.unique_job("django.default", outside[-12:], consumer="django").priority == "0"
    assert client.unique_job("django.default", late.id[-12:], consumer="django").status == "delayed"
    assert task_backends["default"].cancel(late.id)


def enqueue_for_a_missing_topic():
    """No node can be reached, so the relay's publish will create the topic."""
    add.enqueue(8, 9)


globals()[sys.argv[1]]()
