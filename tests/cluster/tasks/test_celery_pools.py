"""Real Celery workers with each pool: blocking tasks, shutdowns and revocations."""

import asyncio

import pytest
from celery import Celery
from kombu import pools

from falconq_cluster.cli.cluster.activity import timings_of
from falconq_cluster.client import Client
from falconq_cluster.client.errors import BadRequest
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import recorded, worker
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node


class Application:
    """An application in a virtual host of its own."""

    def __init__(self, app, client, url, folder):
        self.app, self.client, self.url, self.folder = app, client, url, folder
        self.topic = f"{folder.name}.celery"

    def worker(self, options, **environment):
        return worker(
            f"celery -A tests.cluster.support.task_apps.celery_app worker {options}",
            self.url,
            self.folder,
            **environment,
        )

    def send(self, task, name, **options):
        return self.app.send_task(task, (name,), **options)

    async def until(self, what, condition):
        async def probe():
            return bool(condition())

        await until(f"{what}; see {self.folder}", probe)

    def leased_count(self):
        return self.client.consumer(self.topic, "celery").in_flight

    def ran(self):
        return recorded(self.folder)


@pytest.fixture
def application(node, tmp_path):
    url = f"{node.url}/{tmp_path.name}"
    with Celery(broker=url.replace("http", "falconq"), set_as_current=False) as app, Client(node.url) as client:
        yield Application(app, client, url, tmp_path)
        pools.reset()


@pytest.mark.parametrize(("pool", "acks"), [("gevent", "early"), ("eventlet", "late")])
async def test_a_task_that_blocks_all_greenlets_for_longer_than_its_lease_runs_once(application, pool, acks):
    application.send("block", "long")
    with application.worker(f"-P {pool} -c 2", LEASE_S="2", ACKS=acks):
        await application.until("the task runs", application.ran)
        # The long poll of the blocked worker may lease this task, and reads it only after the lease has expired.
        application.send("note", "meanwhile")
        await asyncio.sleep(3)  # This is longer than the lease.
        (application.folder / "long").touch()
        await application.until("the second task has run", lambda: "meanwhile" in application.ran())
        await application.until(
            "both tasks are settled", lambda: not application.client.topic(application.topic).stored_count
        )
    assert sorted(application.ran()) == ["long", "meanwhile"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
async def test_a_stopping_worker_releases_its_prefetched_tasks_while_its_last_task_runs(application, pool):
    application.send("wait", "long")
    for number in range(3):
        application.send("note", f"prefetched{number}")
    with application.worker(f"-P {pool} -c 1 --without-mingle", LEASE_S="600") as process:
        await application.until("the worker holds all", lambda: application.ran() and application.leased_count() == 4)
        process.terminate()
        await application.until("three tasks are released", lambda: application.leased_count() == 1)
        (application.folder / "long").touch()
        assert process.wait(DEADLINE_SECONDS) == 0
    assert application.ran() == ["long"]
    left = application.client.pull(application.topic, "celery", count=9)
    assert [message.delivery_count for message in left] == [1, 1, 1]


@pytest.mark.parametrize("pool", ["threads", "gevent", "eventlet"])
async def test_a_task_whose_error_escapes_celery_frees_its_place_in_the_worker(application, pool):
    for task in ("lacks_memory", "loses_backend", "exits", "note"):
        application.send(task, task)
    with application.worker(f"-P {pool} -c 1 --prefetch-multiplier 1 --without-mingle"):
        await application.until("all are settled", lambda: not application.client.topic(application.topic).stored_count)
    assert sorted(application.ran()) == ["exits", "lacks_memory", "loses_backend", "note"]


@pytest.mark.parametrize("pool", ["prefork", "solo"])
async def test_a_task_that_fails_with_a_memory_error_does_not_end_the_next_worker_too(application, pool):
    application.send("lacks_memory", "large")
    with application.worker(f"-P {pool} -c 1 --without-mingle", LEASE_S="600"):
        await application.until("it is settled", lambda: not application.client.topic(application.topic).stored_count)
    assert application.ran() == ["large"]


async def test_a_revoked_task_does_not_run_after_a_rolling_restart(application):
    control = application.app.control
    revoked = application.send("note", "revoked", countdown=3600)

    def knows(name):
        return (control.inspect([name]).revoked() or {}).get(name) == [revoked.id]

    with application.worker("-P solo -n old@test") as old:
        await application.until("the old worker is ready", lambda: control.ping(["old@test"]))
        control.revoke(revoked.id)
        await application.until("the old worker knows of the revocation", lambda: knows("old@test"))
        with application.worker("-P solo -n new@test"):
            await application.until("the new worker knows of the revocation", lambda: knows("new@test"))
            old.terminate()
            old.wait(DEADLINE_SECONDS)
            application.send("note", "revoked", task_id=revoked.id)  # This stands for the countdown's end.
            application.send("note", "other")
            await application.until("the other task has run", application.ran)
    assert application.ran() == ["other"]


async def test_the_task_of_a_killed_worker_runs_again_unless_it_asks_for_early_acknowledgement(application):
    application.send("wait", "kept")
    application.send("wait_once", "early")
    with application.worker("-P threads -c 2", LEASE_S="2") as process:
        await application.until("both tasks run", lambda: len(application.ran()) == 2)
        await application.until("one is acknowledged", lambda: application.leased_count() < 2)
        process.kill()
        process.wait()
    for name in ("kept", "early"):
        (application.folder / name).touch()
    with application.worker("-P threads -c 2"):
        await application.until("all is settled", lambda: not application.client.topic(application.topic).stored_count)
    assert sorted(application.ran()) == ["early", "kept", "kept"]

    def timings():
        [consumer] = application.client.consumers(application.topic)
        return timings_of(application.client, application.topic, consumer.consumer)

    await application.until("the node has sampled the jobs", lambda: timings() and timings().wait.median_ms is not None)
    assert timings().run.median_ms is None  # The leases of such a worker don't show how long its tasks run.


def test_a_task_that_is_due_in_more_than_a_year_is_refused(application):
    with pytest.raises(BadRequest, match="delayMs"):
        application.send("note", "late", countdown=366 * 86_400)
