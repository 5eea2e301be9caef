"""An idle worker keeps one standing pull, and a stop withdraws that without leaving a job leased."""

from falconq_cluster.client.workers.options import STANDING_MS, WAIT_MS
from tests.clients.workers.harness import with_own_node
from tests.clients.workers.kinds import once_per_language


def idle_worker(stage):
    """Returns a worker with default waits that has sent a standing pull, and its link."""
    link = stage.link()
    worker = stage.start(waitMs=None, program={"url": link.url})
    worker.wait_for("a standing pull", lambda: STANDING_MS in link.pull_waits_ms)
    return worker, link


@once_per_language
def test_a_standing_pull_follows_one_empty_long_poll_and_gets_the_next_job(stage):
    worker, link = idle_worker(stage)
    assert link.pull_waits_ms[:2] == [WAIT_MS, STANDING_MS]
    stage.publish()
    stage.assert_each_ran_once(worker)


def test_a_stop_releases_the_job_that_a_standing_pull_has_just_leased(stage):
    worker, link = idle_worker(stage)
    link.holds_delivery = True
    stage.publish()
    worker.wait_for("the response is on its way", lambda: not link.holds_delivery)
    worker.process.terminate()
    assert worker.exit_code() == 0
    assert not worker.events("started")
    stage.assert_released(1)


@once_per_language
def test_a_worker_keeps_to_short_pulls_if_its_nodes_refuse_a_standing_one(stage):
    stage = with_own_node(stage, long_poll_ms_max=WAIT_MS)
    worker, link = idle_worker(stage)
    worker.wait_for("two further long polls", lambda: link.pull_waits_ms.count(WAIT_MS) >= 3)
    stage.publish()
    stage.assert_each_ran_once(worker)
    assert link.pull_waits_ms.count(STANDING_MS) == 1
    assert not worker.logged()
