"""Workers behind a proxy that responds by itself while no node is up, as Traefik does with 404."""

import pytest

from tests.clients.workers.harness import with_own_node
from tests.clients.workers.kinds import not_for, once_per_language
from tests.clients.workers.link import of_proxy

NOT_FOUND = of_proxy(404)
LEASE_MS = 600_000


@not_for("asyncio", "supervised_asyncio", because="All Python workers share this code.")
def test_a_restart_of_the_only_node_runs_each_job_once(stage):
    stage = with_own_node(stage)
    link, target = stage.link(), f"{stage.topic}-next"
    stage.publish(["wait"], count=4)
    stage.publish(["wait"], ["forward", target])
    worker = stage.start(program={"url": link.url}, concurrency=6, leaseMs=LEASE_MS)
    worker.wait_for_starts(5)
    link.refusal = NOT_FOUND
    stage.node.kill()
    stage.node.start()
    stage.open_gate()
    worker.wait_for("a pull has met the 404", lambda: worker.logged("A pull", 404))
    worker.wait_for("an ack has met the 404", lambda: worker.logged("settled later", 404))
    worker.wait_for("the forward has met the 404", lambda: link.forward_sizes)
    link.refusal = None
    stage.publish()
    stage.assert_each_ran_once(worker)
    assert stage.client.topic(target).stored_count == 1


@once_per_language
def test_a_worker_waits_through_a_maintenance_page_and_a_redirect(stage):
    link = stage.link()
    stage.publish(["wait"])
    worker = stage.start(program={"url": link.url}, concurrency=1, leaseMs=LEASE_MS)
    worker.wait_for_starts(1)
    for status, header in ((302, "Location: /soon"), (200, "Content-Type: text/html"), (405, "Allow: GET")):
        link.refusal = of_proxy(status, header)
        stage.open_gate()
        worker.wait_for(f"the ack has met {status}", lambda status=status: worker.logged("later", f"status {status}"))
    link.refusal = None
    stage.assert_each_ran_once(worker)


@not_for("asyncio", "supervised_asyncio", because="All Python workers share this code.")
@pytest.mark.parametrize("consumer", ["c", None])
def test_a_worker_with_a_mistyped_path_fails_at_its_start(stage, consumer):
    link = stage.link()
    link.refusal = NOT_FOUND
    assert stage.start(program={"url": f"{link.url}/mistyped", "consumer": consumer}).exit_code() != 0


@once_per_language
def test_a_worker_whose_password_the_proxy_refuses_ends(stage):
    link = stage.link()
    stage.publish()
    worker = stage.start(program={"url": link.url})
    stage.assert_each_ran_once(worker)
    link.refusal = of_proxy(401)
    assert worker.exit_code() != 0


@not_for("threads", "asyncio", "typescript", "supervised_asyncio", because="It is about the supervisor.")
def test_a_process_that_replaces_another_in_an_outage_waits(stage):
    link = stage.link()
    stage.publish(["wait"], ["die"])
    worker = stage.start(program={"url": link.url}, concurrency=1)
    worker.wait_for_starts(1)
    link.refusal = NOT_FOUND
    stage.open_gate()
    worker.wait_for("the new process has met the 404", lambda: worker.logged("can't reach the cluster yet", 404))
    link.refusal = None
    stage.publish()
    worker.wait_for("it runs the next job", lambda: worker.names("ended")["m1"])
