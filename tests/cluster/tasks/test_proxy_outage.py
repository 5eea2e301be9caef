"""Task libraries behind a proxy that responds with 404 while the only node restarts, as Traefik does."""

import asyncio
from collections import Counter
from contextlib import closing

import dramatiq
import pytest
from celery import Celery, chain
from kombu import pools
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import Client
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.nginx import nginx
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import FAILS_IN_OUTAGE, recorded, worker
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.cluster.tasks.test_outage import WORKERS


class Site:
    """A node and its proxy, which has no route while the file `down` exists."""

    def __init__(self, node, url, folder):
        self.node, self.url, self.folder = node, url, folder

    def wait_for(self, process, what, is_true):
        def holds():
            assert process.poll() is None, f"the worker has ended before: {what}; see {self.folder}"
            return is_true()

        wait_for(what, holds)

    def restart(self, process, library, gates, pull_failure):
        """Restarts the node, and lets the tasks go on. The route returns once a task and a pull have met the 404."""
        (self.folder / "down").touch()
        self.node.kill()
        self.node.start()
        for name in gates:
            (self.folder / name).touch()
        output = self.folder / f"{library}.out"
        for text in ("waits for the cluster", pull_failure):
            self.wait_for(process, f"the log says: {text}", lambda text=text: text in output.read_text())
        (self.folder / "down").unlink()

    def assert_ran_once(self, process, topic, lines):
        with Client(self.node.url, timeout_s=DEADLINE_SECONDS) as client:

            def is_done():
                [seen] = client.consumers(topic)
                return set(recorded(self.folder)) >= set(lines) and not seen.lag_count + seen.in_flight + seen.returned

            self.wait_for(process, "all tasks have run and are settled", is_done)
        assert Counter(recorded(self.folder)) == Counter(lines)


@pytest.fixture
def site(tmp_path):
    route = f"if (-f {tmp_path}/down) {{ return 404; }} proxy_pass http://falconq; proxy_set_header Host $http_host;"
    locations = f"location / {{ {route} }}"
    with single_node(tmp_path) as node, nginx(tmp_path, [f"{node.url} max_fails=0"], locations) as url:
        yield Site(node, url, tmp_path)


@pytest.mark.parametrize("acks", ["early", "late"])
def test_celery_runs_each_task_of_its_chains_once(site, acks):
    with (
        worker(WORKERS["celery"], site.url, site.folder, ACKS=acks, LEASE_S="600") as process,
        Celery(broker=site.node.url.replace("http", "falconq"), set_as_current=False) as app,
    ):
        try:
            for name in "ab":
                steps = (("wait", name), ("note", f"after {name}"))
                chain(*(app.signature(task, (each,), immutable=True) for task, each in steps), app=app).apply_async()
        finally:
            pools.reset()
        site.wait_for(process, "both chains have begun", lambda: len(recorded(site.folder)) == 2)
        site.restart(process, "celery", "ab", "Cannot connect")
        site.assert_ran_once(process, "celery", ["a", "b", "after a", "after b"])


def send_with_dramatiq(url, number):
    with closing(DramatiqBroker(url)) as broker:
        broker.enqueue(dramatiq.Message("dramatiq", "work", (number,), {}, {}))


def send_with_taskiq(url, number):
    async def send():
        broker = TaskiqBroker(url)
        await AsyncKicker("work", broker, {}).kiq(number)
        await broker.shutdown()

    asyncio.run(send())


@pytest.mark.parametrize(
    ("library", "send", "says"),
    [("dramatiq", send_with_dramatiq, "connection error"), ("taskiq", send_with_taskiq, "A pull from topic")],
)
def test_a_task_that_fails_in_the_outage_gets_its_one_retry(site, library, send, says):
    with worker(WORKERS[library], site.url, site.folder, LEASE_S="600") as process:
        send(site.node.url, FAILS_IN_OUTAGE)
        site.wait_for(process, "the task has begun", (site.folder / f"{library}-{FAILS_IN_OUTAGE}").exists)
        site.restart(process, library, ["outage"], says)
        site.assert_ran_once(process, library, [f"{library} {FAILS_IN_OUTAGE}"])


def test_a_celery_worker_at_an_address_without_a_route_fails_at_its_start(site):
    (site.folder / "down").touch()
    with worker(WORKERS["celery"], site.url, site.folder) as process:
        assert process.wait(DEADLINE_SECONDS) != 0
    assert "check the address and its path" in (site.folder / "celery.out").read_text()
