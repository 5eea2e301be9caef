"""No token leaves a Celery worker, however it was configured."""

import json
import os
from urllib.parse import quote
from uuid import uuid4

import pytest
from celery import Celery
from kombu import pools

from falconq_cluster.client import Client
from tests.cluster.support.celery_workers import worker
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

SECRET_PART = "never-shown-anywhere"
TOKEN = f"{SECRET_PART}+{SECRET_PART}="
COMMANDS = ("stats", "conf", "report", "active_queues", "registered", "active", "reserved", "scheduled", "ping")


def settings_for(way, place):
    address = f"falconq://:{quote(TOKEN, safe='')}@{place}"
    plain, option = f"falconq://{place}", {"token": TOKEN}
    return {
        "address": {"broker_url": address, "result_backend": address},
        "several": {"broker_url": f"{address};{address}", "result_backend": address},
        "directions": {"broker_read_url": address, "broker_write_url": address, "result_backend": address},
        "options": {
            "broker_url": plain,
            "result_backend": plain,
            "broker_transport_options": option,
            "result_backend_transport_options": option,
        },
    }[way]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=TOKEN, admin_token=TOKEN) as started:
        yield started


@pytest.mark.parametrize("way", ["address", "several", "directions", "options"])
def test_no_reply_event_log_error_or_topic_name_has_the_token(node, tmp_path, caplog, way):
    settings = settings_for(way, f"{node.url.removeprefix('http://')}/{uuid4().hex}")
    variables = os.environ | {"BROKER": "", "SETTINGS": json.dumps(settings), "DONE": str(tmp_path / "done")}
    with Celery(set_as_current=False) as app, worker("w", variables, tmp_path / "log", "-E", "-l", "debug"):
        app.conf.update(settings)
        assert app.send_task("note", ["x"]).get(timeout=DEADLINE_SECONDS) == "x"
        shown = [repr(app.send_task("note").get(timeout=DEADLINE_SECONDS, propagate=False)), app.backend.as_uri()]
        wait_for("the worker takes commands", lambda: app.control.ping(limit=1))
        for name in COMMANDS:
            shown.append(getattr(app.control.inspect(limit=1, timeout=DEADLINE_SECONDS), name)())
            assert shown[-1]
        app.backend.client.close()
    pools.reset()
    with Client(node.url, token=TOKEN) as client:
        for topic in client.topics():
            shown += [topic.name, *(each.message for each in client.replay(topic.name, count=1000).messages)]
    assert SECRET_PART not in f"{shown} {(tmp_path / 'log').read_text()} {caplog.text}"
    assert "may be redelivered" not in caplog.text
