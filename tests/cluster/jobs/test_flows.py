"""Flows on three real nodes. Each fault that other queues have had is tried with a leader that is killed meanwhile.

tests/unit/jobs has the rules that need no failing node.
"""

import threading
import time

import pytest

from falconq_cluster.client import JobFailed, JobUnknown, NewMessage
from falconq_cluster.client.errors import LeaseLost, PreconditionFailed
from falconq_cluster.testing import drain_flow
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.unit.jobs.album import ADMIN, LEASE_MS, SETTINGS, Album


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("flows"), Http(), **SETTINGS)
    cluster.start()
    yield cluster
    cluster.close()


class ReplicatedAlbum(Album):
    def __init__(self, nodes, name):
        self.nodes = nodes
        super().__init__([node.url for node in nodes.nodes.values()], name)

    def kill_leader(self):
        self.client.put_consumer(self.zips, "c")
        node = self.nodes[self.client.cluster().leader]
        node.kill()
        self.client.put_consumer(self.zips, "c")  # This waits for the next leader.
        node.start()
        wait_for("it is back", lambda: all(each.connected and each.report for each in self.client.cluster().nodes))


@pytest.fixture
def album(nodes, request):
    made = ReplicatedAlbum(nodes, "".join(filter(str.isalnum, request.node.name))[-60:])
    with made.client:
        yield made


@pytest.mark.rule("P33")
@pytest.mark.parametrize("fate", ["dead", "cancelled", "expired", "purged", "unknown"])
def test_a_step_that_fails_or_is_removed_does_not_block_a_final_job_despite_failures(album, fate):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    photos = [1, NewMessage(2, priority="high", delay_ms=1500, ttl_ms=100) if fate == "expired" else 2]
    album.forward(album.albums, *album.take(album.albums), photos, final_job=(album.zips, "zip"), despite_failures=True)
    jobs = album.take(album.photos, 1 if fate == "expired" else 2)
    album.complete(jobs[0])
    album.kill_leader()
    if fate == "dead":
        jobs[1].reject("it is blurred")
    elif fate == "cancelled":
        album.client.cancel_jobs(album.photos, "c", [jobs[1].id])
        jobs[1].release()
    elif fate == "purged":
        album.client.purge_topic(album.photos)
    elif fate == "unknown":
        album.client.delete_topic(album.photos)
    error = album.run_final()
    assert (type(error), error.job.status) == (JobUnknown if fate == "unknown" else JobFailed, fate)
    assert album.client.flow_progress(album.albums, first, wait_ms=5000).ended


@pytest.mark.rule("P33")
def test_a_retry_blocks_nothing_and_counts_once_and_a_repeated_forward_adds_no_second_final_job(album):
    first = album.client.publish(album.albums, "album", keep_outcome_ms="1h").id
    [job] = album.take(album.albums)
    steps = album.forward(album.albums, job, [0, 1], final_job=(album.zips, "zip"))
    album.kill_leader()
    assert [each.id for each in album.forward(album.albums, job, [0, 1], final_job=(album.zips, "zip"))] == [
        each.id for each in steps
    ]
    one, two = album.take(album.photos, 2)
    one.nack(error="once more")
    album.complete(*album.take(album.photos))
    assert (album.counts(first), album.final_status(first)) == ([(1, 1, 0), (2, 1, 0), (1, 0, 0)], "delayed")
    album.complete(two)
    assert album.run_final() == [0, 1]
    assert album.counts(first) == [(1, 1, 0), (2, 2, 0), (1, 1, 0)]


@pytest.mark.rule("P33")
def test_the_final_job_waits_for_a_chain_that_fails_early_and_for_its_redrive(album):
    first = album.begin(["a", "b"])
    a, b = album.take(album.photos, 2)
    album.forward(album.photos, a, ["a2"])
    album.take(album.photos)[0].reject("not yet")
    album.kill_leader()
    [dead] = album.client.jobs(album.photos, "c", "dead")
    album.client.retry_jobs(album.photos, "c", [dead.id])
    album.complete(b)
    album.forward(album.photos, *album.take(album.photos), ["a3"])
    [last] = album.take(album.photos)
    assert album.final_status(first) == "delayed"
    album.complete(last)
    assert album.run_final() == ["a3", "b"]


def test_a_final_job_that_a_dead_step_has_held_back_sees_the_result_of_its_retry(album):
    first = album.begin([0, 1])
    one, two = album.take(album.photos, 2)
    album.complete(one)
    two.reject("it is blurred")
    worker = album.client.worker(album.zips, "c")
    worker.handler(lambda job: list(job.step_results()))
    assert drain_flow(album.client, album.albums, first, worker).flow_status == "failed"
    album.kill_leader()
    album.client.retry_jobs(album.photos, "c", [two.id])
    album.complete(*album.take(album.photos))
    assert drain_flow(album.client, album.albums, first, worker, idle_s=DEADLINE_SECONDS).result == [0, 1]


@pytest.mark.rule("P33")
def test_a_final_job_waits_for_a_step_beyond_the_keep_time_and_no_result_has_expired(album):
    first, until = album.begin([0, 1], keep="3s"), time.monotonic() + 9
    one, two = album.take(album.photos, 2)
    album.complete(one)
    album.kill_leader()
    wait_for("three times the keep time has passed", lambda: time.monotonic() > until)
    assert (album.client.flow_progress(album.albums, first).flow_status, album.final_status(first)) == (
        "running",
        "delayed",
    )
    album.complete(two)
    assert album.run_final() == [0, 1]


@pytest.mark.rule("P33")
def test_a_cancellation_stops_a_tree_that_keeps_forwarding_and_makes_no_dead_letter(album):
    first, started, refusals, is_over = album.begin(range(5)), [], [], threading.Event()
    [rejected] = album.take(album.photos)

    def multiply():
        while not is_over.is_set():
            for job in album.client.pull(album.photos, "c", lease_ms=LEASE_MS, wait_ms=100):
                started.append(job.id)
                try:
                    album.forward(album.photos, job, [1, 2])
                except (LeaseLost, PreconditionFailed) as error:
                    refusals.append(error)
                    album.client.settle(album.photos, "c", release=[job.lease.id])

    (worker := threading.Thread(target=multiply)).start()
    try:
        wait_for("the tree has grown", lambda: len(started) > 60)
        album.client.cancel_flow(album.albums, first)
        album.kill_leader()
        album.cancel(first)
    finally:
        is_over.set()
        worker.join()
    assert all(isinstance(each, PreconditionFailed) or each.details["cancelled"] == 1 for each in refusals)
    assert album.client.pull(album.photos, "c") == []
    rejected.reject("too late")
    progress = album.client.flow_progress(album.albums, first, wait_ms=10_000)
    assert (progress.status, progress.ended, album.final_status(first)) == ("cancelled", True, "cancelled")
    assert album.dead_letters() == []


def test_siblings_run_on_after_a_failure_until_a_worker_cancels_the_flow(album):
    first = album.begin([0, 1, 2])
    album.take(album.photos)[0].reject("it is blurred")
    album.kill_leader()
    [running] = album.take(album.photos)
    assert album.client.cancel_flow(album.albums, first).cancellation == "effective"
    assert album.client.cancel_flow(album.albums, first) == album.client.flow_progress(album.albums, first)
    assert album.client.job(album.photos, running.id).cancel_requested
    album.complete(running)
    assert album.counts(first) == [(1, 1, 0), (3, 1, 2), (1, 0, 1)]


def test_the_start_of_a_running_job_does_not_move_with_an_outage(album):
    first = album.client.publish(album.albums, "album").id
    album.take(album.albums)[0].nack(error="once more")
    album.take(album.albums)
    started_at = album.client.job(album.albums, first).started_at
    album.nodes.kill_all()
    album.nodes.start()
    album.client.put_consumer(album.zips, "c")
    assert album.client.job(album.albums, first).started_at == started_at


def test_the_commands_count_and_cancel_a_flow(album):
    first, where = album.begin([0, 1]), ("--url", ",".join(album.urls))
    shown = album.nodes.cli("job", "show", album.albums, first, "--progress", *where, token=ADMIN)
    assert shown.stdout.split()[-4:] == ["1", "0", "0", "0"], shown
    cancelled = album.nodes.cli("job", "cancel", album.albums, first, "--steps", *where, token=ADMIN)
    assert (cancelled.returncode, "effective" in cancelled.stdout) == (0, True), cancelled
    assert album.counts(first) == [(1, 1, 0), (2, 0, 2), (1, 0, 1)]


@pytest.mark.rule("P33")
def test_a_new_leader_skips_scheduled_runs_while_the_last_one_has_unfinished_steps(album):
    def runs():
        return album.client.schedule(album.albums, "sync").runs

    album.client.put_schedule(album.albums, "sync", "all", every_ms="1s", skip_if_unsettled=True, keep_outcome_ms="1h")
    album.forward(album.albums, *album.take(album.albums), ["acme", "birch"], final_job=(album.zips, "report"))
    album.kill_leader()
    before = runs()["skipped"]
    wait_for("a run is skipped", lambda: runs()["skipped"] > before)
    album.complete(*album.take(album.photos, 2))
    [final] = album.take(album.zips)
    assert runs()["published"] == 1
    album.complete(final)
    album.take(album.albums)
    album.client.delete_schedule(album.albums, "sync")
