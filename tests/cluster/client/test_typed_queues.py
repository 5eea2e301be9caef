"""A queue's handler in another process gets exactly what was published, and a rollout kills no job."""

import os
import subprocess
import sys
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Literal
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, model_serializer

from falconq_cluster.client import Client, Handlers, NoResult, Queue
from tests.cluster.support import typed_app as app
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("typed")


@contextmanager
def running_worker(url, log):
    command = [sys.executable, "-m", "falconq_cluster", "worker", f"{app.__name__}:handlers"]
    with log.open("wb") as file:
        process = subprocess.Popen(command, cwd=ROOT, env=os.environ | {"FALCONQ_URL": url}, stdout=file, stderr=file)
    try:
        yield
    finally:
        process.terminate()
        process.wait(DEADLINE_SECONDS)


@pytest.fixture(scope="module")
def client(folder):
    with (
        single_node(folder) as node,
        running_worker(node.url, folder / "log"),
        Client(node.url, timeout_s=DEADLINE_SECONDS) as made,
    ):
        yield made


def handled(client, queue, message):
    return queue.wait(client, queue.publish(client, message).id)


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (
            app.Request(refund=app.PartialRefund(17, 500)),
            "refund has the class PartialRefund",
        ),
        (app.Request(pets=[app.Dog(name="a")]), r"pets\[0\] has the class Dog, but would arrive as Cat"),
        (app.Request(user=app.UserInDB(name="a", password_hash="x")), "user has the class UserInDB"),
        (app.Request(status=app.Shipment.FAILED), "status has the class Shipment, but would arrive as Payment"),
        (app.Request(carrier_status=app.Shipment.SENT), "status has the class Shipment, but would arrive as str"),
        (app.Request(cents=3), "cents would arrive with another value"),
        (app.Request(dry_run=True), "dry_run would arrive with another value"),
    ],
)
def test_a_message_that_would_arrive_changed_is_not_stored(client, message, text):
    with pytest.raises(TypeError, match=text):
        app.REQUESTS.publish_batch(client, [app.Request(), message])
    assert "requests" not in [each.name for each in client.topics(fresh=True)]


def test_a_partial_refund_does_not_become_a_full_one(client):
    with pytest.raises(TypeError, match="PartialRefund"):
        app.REFUNDS.publish(client, app.PartialRefund(17, 500))
    assert handled(client, app.REFUNDS, app.Refund(2**70)).result == app.Paid(order=2**70)


def test_a_result_that_would_be_read_as_another_is_a_logged_result_error(client, folder):
    job = handled(client, app.REFUNDS, app.Refund(0))
    assert (job.status, job.tries) == ("acked", 1)
    with pytest.raises(NoResult, match="class Declined, but would arrive as Paid"):
        _ = job.result
    assert f"{job.id} of topic refunds has succeeded, but" in (folder / "log").read_text()


def test_a_field_that_the_result_type_lacks_is_not_stored(client):
    job = client.job("signups", handled(client, app.SIGNUPS, "ada").id)
    assert (job.has_result, "UserInDB" in job.result_error, "hashed" in repr(job)) == (False, True, False)


def test_a_partial_update_leaves_out_its_unset_none_and_keeps_its_other_defaults(client):
    change = app.Change(user=1, name=None)
    defaults = {"id": str(change.id), "is_active": True, "tags": []}
    assert handled(client, app.CHANGES, change).result == {"user": 1, "name": None, **defaults}


def handled_by_name(client, queue, message):
    return queue.wait(client, client.publish(queue.name, message, keep_outcome_ms="1h").id)


def test_a_model_whose_serializer_needs_its_unset_fields_is_published_by_name(client):
    class Report(BaseModel):
        note: str | None = None
        token: str | None = None

        @model_serializer(mode="wrap")
        def without_token(self, dump):
            fields = dump(self)
            del fields["token"]
            return fields

    client.publish("reports-by-name", Report())
    assert [each.message for each in client.pull("reports-by-name", "c")] == [{"note": None}]


def test_a_partial_update_that_is_published_by_name_does_not_clear_its_other_fields(client):
    change = app.Change(user=1, name=None)
    assert handled_by_name(client, app.CHANGES, change).result == handled(client, app.CHANGES, change).result


def test_a_model_that_is_defined_below_its_container_keeps_its_aliased_field(client):
    parcel = app.Parcel(address=app.Address(zip_code="10115"))
    assert handled_by_name(client, app.PARCELS, parcel).result == "10115"
    assert handled(client, app.PARCELS, parcel).result == "10115"


def test_a_time_arrives_with_its_instant_and_its_offset(client):
    reminder = app.Reminder(at=datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin")))
    assert handled(client, app.REMINDERS, reminder).result == "2027-03-27T09:00:00+01:00"


@pytest.mark.filterwarnings("ignore:.*`ReadOnly` qualifier")
@pytest.mark.parametrize(("kind", "message"), [(app.Json, {"a": [1, {"b": None}]}), (app.Account, {"id": 7})])
def test_a_queue_may_have_a_recursive_alias_or_a_read_only_field(client, kind, message):
    queue = Queue(kind.__name__, kind, kind)
    handlers = Handlers()
    handlers.on(queue)(lambda job: job.message)
    published = queue.publish(client, message)
    assert handlers.drain(client) == 1
    assert queue.wait(client, published.id).result == message


def test_a_step_that_would_arrive_changed_fails_the_job_that_forwards_it(client):
    published = app.ORDERS.publish(client, 17)
    wait_for("the try fails", lambda: client.job("orders", published.id).error)
    assert "PartialRefund" in client.job("orders", published.id).error


def test_a_job_that_an_old_worker_cannot_read_is_left_for_a_new_one(client):
    class NewExport(BaseModel):
        format: Literal["pdf", "csv"]

    queue, new = Queue("exports", NewExport, str), Handlers()
    new.on(queue)(lambda job: job.message.format)
    old = Handlers()
    old.on(app.EXPORTS)(lambda job: job.message.format)
    published = queue.publish(client, NewExport(format="csv"))
    assert old.drain(client) == 0
    assert "not a valid Export: format" in client.job("exports", published.id).error
    assert client.job("exports", published.id).status != "dead"
    wait_for("the new worker gets the job", lambda: new.drain(client))
    assert queue.wait(client, published.id).result == "csv"
