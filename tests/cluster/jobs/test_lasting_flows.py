"""A typed flow on a real node lasts until it has ended, and only its steps make its final job due."""

import time
import uuid

import pytest

from falconq_cluster.client import Client, Handlers, Queue, RejectMessage
from falconq_cluster.client.errors import MessageNotFound
from falconq_cluster.testing import drain_flow
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.unit.jobs.album import is_forgotten

COUNT = 10


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node, Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


class Pipeline:
    """Each step stores a row. The final job counts those rows, and never looks at its steps."""

    def __init__(self, client, *, delayed=(), bad=(), despite_failures=False, **options):
        name = f"docs{uuid.uuid4().hex}"
        self.client, self.bad, self.rows, self.counts = client, set(bad), set(), []
        self.uploads = Queue(name, str, unique_key=lambda document: document, **options)
        self.chunks, self.indexes = Queue(f"{name}.chunks", int, int), Queue(f"{name}.indexes", str, int)
        self.handlers = Handlers()

        @self.handlers.on(self.uploads)
        def split(job):
            for position in range(COUNT):
                self.chunks.forward(job, [position], delay_ms="1h" if position in delayed else None)
            self.indexes.set_final_job(job, job.message, despite_failures=despite_failures)

        @self.handlers.on(self.chunks)
        def store(job):
            if job.message in self.bad:
                raise RejectMessage("the chunk is bad")
            self.rows.add(job.message)
            return job.message

        @self.handlers.on(self.indexes)
        def index(_job):
            self.counts.append(len(self.rows))
            return len(self.rows)

        self.first = self.uploads.publish(client, "doc").id

    def drain(self):
        return drain_flow(self.client, self.uploads, self.handlers, unique_key="doc", idle_s=DEADLINE_SECONDS)

    def outlast_keep_time(self):
        """Runs the handlers until a plain job that is kept three times as long as the flow has been forgotten."""
        self.handlers.drain(self.client)
        clock = Queue(f"{self.uploads.name}.clock", int, keep_outcome_ms="6s")
        job = clock.publish(self.client, 0).id
        self.client.pull(clock.name)[0].ack()
        wait_for("the time is over", lambda: is_forgotten(self.client, clock.name, job))
        self.handlers.drain(self.client)


def test_the_final_job_waits_for_steps_that_outlast_the_keep_time(client):
    flow = Pipeline(client, delayed=(2, 5, 7), keep_outcome_ms="2s")
    flow.outlast_keep_time()
    *steps, final = client.steps(flow.uploads.name, unique_key="doc").steps[1:]
    assert (flow.counts, final.awaits, final.next_try_at) == ([], "steps", None)
    assert [step.result for step in steps if step.ended] == [0, 1, 3, 4, 6, 8, 9]
    client.retry_jobs(flow.chunks.name, [step.id for step in steps if not step.ended])
    ended = flow.drain()
    assert (ended.flow_status, ended.succeeded, ended.result) == ("succeeded", COUNT + 2, COUNT)


def test_a_running_flow_can_be_cancelled_after_its_keep_time_and_is_then_forgotten(client):
    flow = Pipeline(client, delayed=range(COUNT), keep_outcome_ms="2s")
    flow.outlast_keep_time()
    assert flow.uploads.flow_progress(client, unique_key="doc").flow_status == "running"
    assert client.cancel_flow(flow.uploads.name, unique_key="doc").flow_status == "cancelled"
    wait_for("it is forgotten", lambda: is_forgotten(client, flow.uploads.name, flow.first))
    with pytest.raises(MessageNotFound):
        flow.uploads.flow_progress(client, unique_key="doc")
    assert [client.topic(each.name).delayed_count for each in (flow.chunks, flow.indexes)] == [0, 0]


@pytest.mark.parametrize("bad", [(2, 5, 7), range(COUNT)], ids=["some", "all"])
def test_dead_steps_fail_the_flow_until_their_retry_lets_it_finish(client, bad):
    flow = Pipeline(client, bad=bad)
    failed = flow.drain()
    final = client.steps(flow.uploads.name, flow.first).steps[-1]
    assert (failed.flow_status, failed.dead, flow.counts) == ("failed", len(bad), [])
    assert (final.status, bool(final.reason), final.next_try_at) == ("skipped", True, None)
    flow.bad.clear()
    assert client.retry_flow(flow.uploads.name, unique_key="doc").count == len(bad)
    assert (flow.drain().result, flow.counts) == (COUNT, [COUNT])


def test_a_report_runs_despite_failures(client):
    ended = Pipeline(client, bad=(2, 5, 7), despite_failures=True).drain()
    assert (ended.flow_status, ended.dead, ended.result) == ("succeeded", 3, 7)


def test_a_final_job_uses_no_try_while_its_retried_steps_run(client):
    flow = Pipeline(client, bad=(2,))
    client.put_topic(flow.indexes.name, {"workQueue": True, "maxDeliveries": 1})
    assert flow.drain().flow_status == "failed"
    client.retry_flow(flow.uploads.name, flow.first)
    [slow], until = client.pull(flow.chunks.name, lease_ms="1h"), time.monotonic() + 4
    while time.monotonic() < until:
        assert client.pull(flow.indexes.name, wait_ms="1s") == []
    slow.ack(result=2)
    assert flow.drain().flow_status == "succeeded"
    assert client.wait_for_steps(flow.uploads.name, unique_key="doc").steps[-1].tries == 1


def test_a_job_without_a_kept_outcome_may_name_a_final_job(client):
    first = client.publish("plain", "doc").id
    [job] = client.pull("plain", "c")
    client.forward("plain", "c", [job.lease.id], "plain.steps", [], final_job=("plain.finals", "sum"))
    client.pull("plain.finals", "c", wait_ms="20s")[0].ack(result=0)
    assert client.flow_progress("plain", first, wait_ms="20s").result == 0
