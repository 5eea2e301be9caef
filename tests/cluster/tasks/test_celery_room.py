"""Real Celery workers finish the tasks that they have accepted, whatever is full and whether or not the node is up."""

import json
import os
import pickle
import signal
import threading
from importlib.util import find_spec
from itertools import islice
from types import SimpleNamespace
from uuid import uuid4

import celery
import pytest
from celery import Celery, chain, chord, states
from celery.concurrency.asynpool import AsynPool, ResultHandler
from kombu import Exchange, Queue, pools
from kombu.asynchronous import Hub
from kombu.exceptions import OperationalError

from falconq_cluster.celery.differences import read_results_whole
from falconq_cluster.celery.worker.steps import skip_ended_processes
from falconq_cluster.client import ProblemError
from falconq_cluster.client.connections.transport import Transport
from falconq_cluster.client.errors import DiskLow, QuotaExceeded, TopicFull
from tests.cluster.support.processes import free_ports
from tests.cluster.support.small_disk import FULL, LOW, small_disk_node
from tests.cluster.support.task_apps.work import recorded, worker
from tests.cluster.support.task_workers import leave_no_room
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "an-admin-token-for-these-tests"
FAULT_S = 4
"""This outlasts the workers' timeouts, leases and claims, which room_app.py scales down, and the tasks' time limits."""
LIMITS = {"soft_time_limit": 2, "time_limit": 3}
FILLER = "x" * 100_000


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with small_disk_node(tmp_path_factory.mktemp("node"), ADMIN) as node:
        yield node


@pytest.fixture
def node(shared_node):
    shared_node.restore()
    return shared_node


REJECTED = states.FAILURE if celery.VERSION >= (5, 7) else states.PENDING
"""An earlier Celery stores no state for a task that is rejected."""


class Application:
    """An application in a virtual host of its own. Its tasks are named by their ids."""

    def __init__(self, node, folder):
        self.node, self.client, self.folder, self.host = node, node.client, folder, uuid4().hex
        self.queue, self.results = f"{self.host}.celery", f"{self.host}.celery.results"
        self.app = Celery(broker=self.address(), backend=self.address(), set_as_current=False)
        self.app.backend.mark_as_done("creates the topic", None)

    def address(self, token=ADMIN):
        return self.node.url.replace("http://", f"falconq://:{token}@") + f"/{self.host}"

    def task(self, name, task_id=None, **options):
        return self.app.signature(name, task_id=task_id or name, **options)

    def worker(self, options, address=None, **environment):
        command = f"celery -A tests.cluster.support.task_apps.room_app worker --without-mingle {options}"
        return worker(command, address or self.address(), self.folder, TMPDIR=str(self.folder), **environment)

    def noted(self, kind):
        return sorted(line.split()[1] for line in recorded(self.folder) if line.startswith(kind))

    def until(self, what, condition):
        wait_for(f"{what}; see {self.folder}", condition)

    def go(self):
        (self.folder / "go").touch()

    def outlast(self, *task_ids, seconds=FAULT_S):
        """Waits until the requests of each task have failed for that long, or it has given up."""

        def is_over(task_id):
            lines = recorded(self.folder)
            times = [float(each.split()[2]) for each in lines if each.startswith(f"refused {task_id} ")]
            return f"ended {task_id}" in lines or (times and times[-1] - times[0] >= seconds)

        self.until("the tasks have met the fault", lambda: all(map(is_over, task_ids)))

    def settle(self):
        try:
            self.until("the queue is empty", self.is_empty)
        except AssertionError as error:
            for status in ("running", "retrying", "waiting", "delayed"):
                left = [job.message["headers"]["id"] for job in self.client.jobs(self.queue, "celery", status=status)]
                error.add_note(f"These tasks are {status}: {left}")
            error.add_note(f"The tasks have noted: {recorded(self.folder)[-30:]}")
            error.add_note(f"The worker's log ends with:\n{self.log()[-6000:]}")
            raise

    def is_empty(self):
        topic = self.client.topic(self.queue)
        return not topic.stored_count + topic.delayed_count

    def states(self, *task_ids):
        return {self.app.AsyncResult(each).state for each in task_ids}

    def log(self):
        return (self.folder / "celery.out").read_text()


@pytest.fixture
def application(node, tmp_path):
    application = Application(node, tmp_path)
    with application.app:
        yield application
        pools.reset()
        application.app.backend.client.close()


def send_three_cases(application):
    """Sends a task with an errback, one that reports its start, and a chord. Returns the ids of the four tasks."""
    task = application.task
    task("plain", "linked", link_error=task("errback")).delay()
    task("tracked").delay()
    chord([task("plain", "first"), task("plain", "second")], task("total")).delay()
    return "first", "linked", "second", "tracked"


def assert_three_cases_succeeded(application, task_ids):
    application.settle()
    assert application.states(*task_ids, "total") == {states.SUCCESS}
    assert application.app.AsyncResult("total").result == 2
    assert application.noted("ran") == sorted([*task_ids, "total"])
    assert application.noted("errback") == []


def test_tasks_succeed_while_the_disks_are_low(application):
    task_ids = send_three_cases(application)
    application.node.set_free(LOW)
    application.go()
    with application.worker("-c 2", TIMEOUT_S="30"):
        assert_three_cases_succeeded(application, task_ids)
    with pytest.raises(DiskLow):
        application.client.within(4).publish(application.queue, "new work")


@pytest.mark.parametrize("limit", ["messages", "storedBytes"])
def test_a_full_queue_drains_although_its_tasks_retry_and_chain_into_it(application, limit):
    task, task_ids = application.task, []
    for number in range(10):
        task_ids += [f"first{number}", f"second{number}", f"retries{number}"]
        chain(task("plain", f"first{number}"), task("plain", f"second{number}")).delay()
        task("retries", f"retries{number}").delay()
    size = application.client.topic(application.queue).stored_bytes
    full = {"retention": {"acked": True, "messages": 20}} if limit == "messages" else {"quotas": {limit: size}}
    application.client.put_topic(application.queue, full)
    with pytest.raises((TopicFull, QuotaExceeded)):
        application.client.within(0.9).publish(application.queue, "new work")
    application.go()
    with application.worker("-P threads -c 8", TIMEOUT_S="30"):
        application.until("all tasks have ended", lambda: set(application.noted("ran")) == set(task_ids))
        application.settle()
    assert (application.noted("ran"), application.states(*task_ids)) == (sorted(task_ids), {states.SUCCESS})


@pytest.mark.parametrize(("options", "limit"), [("-c 2", 40), ("-P threads -c 2 --prefetch-multiplier 2", 64)])
def test_a_worker_of_both_stages_does_not_wait_for_itself(application, options, limit):
    second = f"{application.host}.second"
    application.task("plain", queue="second").delay()
    application.client.put_topic(second, {"retention": {"messages": limit}})
    for number in range(60):
        application.task("fans out", f"first{number}", ignore_result=True).delay()
    application.go()
    with application.worker(f"-Q celery,second {options}", TIMEOUT_S="30"):
        application.until("both stages have ended", lambda: len(set(application.noted("ran"))) == 1 + 4 * 60)
    assert len(application.noted("ran")) == 1 + 4 * 60


def fault(application, kind):
    """Returns the token for the worker, and the functions that begin and end a fault which no reserve can help."""
    node, client, token = application.node, application.client, ADMIN

    def fill_results():
        for number in range(22):
            application.app.backend.mark_as_done(f"filler{number}", FILLER)
        client.put_topic(application.results, {"retention": {"bytes": 1 << 20}, "overflow": "reject"})

    def raise_limit():
        client.put_topic(application.queue, {"quotas": {"storedBytes": 1 << 30}})

    def use_up_quota():
        application.app.backend.mark_as_done("filler", FILLER)  # States could borrow room in a nearly empty topic.
        client.publish_batch(f"{application.host}.other", [FILLER] * 5)
        with Celery(backend=application.address(token), set_as_current=False) as app, app.backend.client as limited:
            application.until("the quota is used up", lambda: is_refused(limited, f"{application.host}.other"))

    if kind == "quota":
        roles = [f"{role}:{application.host}.*" for role in ("publish", "consume", "manage")]
        token = client.create_token(application.host, roles, quotas={"storedBytes": 200_000}).token
    begin, end = {
        "disk": (lambda: node.set_free(FULL), node.restore),
        "outage": (node.node.kill, node.restore),
        "results": (fill_results, lambda: client.put_topic(application.results, {"retention": "10MB"})),
        "queue": (lambda: leave_no_room(client, application.queue), raise_limit),
        "quota": (use_up_quota, lambda: client.delete_topic(f"{application.host}.other")),
    }[kind]
    return token, begin, end


def is_refused(client, topic):
    try:
        client.within(0.9).publish(topic, "probe")
    except ProblemError as error:
        return error.code.code == "quota_exceeded"
    return False


@pytest.mark.parametrize(
    ("kind", "pool", "acks"),
    [
        ("disk", "prefork", "late"),
        ("disk", "eventlet", "early"),
        ("outage", "prefork", "late"),
        ("outage", "threads", "early"),
        ("outage", "gevent", "late"),
        ("results", "threads", "late"),
        ("quota", "gevent", "late"),
    ],
)
def test_tasks_succeed_once_although_their_states_have_to_wait(application, kind, pool, acks):
    task_ids = send_three_cases(application)
    token, begin, end = fault(application, kind)
    with application.worker(f"-P {pool} -c 4", application.address(token), ACKS=acks):
        application.until("the tasks are accepted", lambda: len(application.noted("received")) == 4)
        begin()
        application.go()
        application.outlast(*task_ids)
        end()
        # With early acks, the queue is empty long before the tasks end, and each of them retries at its own time.
        application.until("all tasks have ended", lambda: {*task_ids, "total"} <= set(application.noted("ended")))
        assert_three_cases_succeeded(application, task_ids)
    assert 1 <= application.log().count("waits for the cluster") <= (8 if pool == "prefork" else 2)


@pytest.mark.parametrize("kind", ["queue", "outage"])
def test_what_a_task_sends_waits_until_the_queue_takes_it(application, kind):
    task = application.task
    chain(task("plain", "first"), task("plain", "second")).delay()
    task("plain", "linked", link=task("plain", "link")).delay()
    task("fails", link_error=task("errback")).delay()
    chord([task("plain", "member")], task("total")).delay()
    for name in "retries", "replaces", "sends":
        task(name).delay()
    task_ids = "first", "linked", "fails", "member", "retries", "replaces", "sends"
    _, begin, end = fault(application, kind)
    with application.worker("-P threads -c 7"):
        application.until("the tasks are accepted", lambda: len(application.noted("received")) == 7)
        begin()
        application.go()
        application.outlast(*task_ids)
        end()
        application.settle()
    ran = ["first", "link", "linked", "member", "replaces", "retries", "second", "sends-sent", "total"]
    assert application.noted("ran") == ran
    assert application.states(*ran, "sends") == {states.SUCCESS}
    assert application.noted("errback") == ["fails"]


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_time_limit_leaves_out_the_wait_and_still_ends_a_task_that_hangs(application, pool):
    task_ids = "plain", "tracked", "reports"
    for name in *task_ids, "hangs":
        application.task(name, link_error=application.task("errback", f"errback-{name}"), **LIMITS).delay()
    application.node.set_free(FULL)
    application.go()
    with application.worker(f"-P {pool} -c 4"):
        application.outlast(*task_ids)
        application.node.restore()
        application.settle()
    assert application.states(*task_ids) == {states.SUCCESS}
    assert application.noted("ran") == sorted(task_ids)
    assert "TimeLimitExceeded" in repr(application.app.AsyncResult("hangs").result)
    assert set(application.noted("errback")) == {"hangs"}


def test_the_main_process_responds_and_keeps_the_leases_while_its_own_writes_wait(application):
    task = application.task
    task("dies", link_error=task("errback")).delay()
    task("sleeps", time_limit=0.5).delay()
    task("rejects").delay()
    task("plain", "expired", expires=0.001).delay()
    task("unknown").delay()
    application.node.set_free(FULL)
    application.go()
    with application.worker("-c 4 -E"):
        application.outlast("main")
        application.until("the worker has replaced its processes", lambda: application.log().count("exited with") == 2)
        assert application.client.consumer(application.queue, "celery").in_flight >= 4
        application.node.restore()
        application.settle()
        application.until("all are recorded", lambda: application.states("unknown") == {states.FAILURE})
    assert (application.states("dies", "sleeps"), application.states("rejects")) == ({states.FAILURE}, {REJECTED})
    assert application.states("expired") == {states.REVOKED}
    assert application.noted("errback") == ["dies"]
    assert application.noted("received") == ["dies", "errback", "rejects", "sleeps"]


@pytest.mark.parametrize("kind", ["healthy", "disk", "outage"])
def test_the_applications_code_runs_in_celerys_thread_whether_or_not_the_writes_wait(application, kind):
    task, inline = application.task, application.task("inline")
    task("hooked", time_limit=4, link_error=[inline, task("errback")]).delay()
    chord([task("dies") | task("plain", "unsent")], task("total", link_error=[inline])).delay()
    task("sleeps").delay()
    task("unknown").delay()
    _, begin, end = fault(application, kind) if kind != "healthy" else (None, list, list)
    with application.worker("-c 3 -I tests.cluster.support.task_apps.flask_app"):
        application.until("the tasks are accepted", lambda: len(application.noted("received")) == 3)
        application.app.control.revoke("sleeps", terminate=True)
        application.until("it is revoked", lambda: "task_revoked" in str(application.noted("called")))
        if kind == "outage" and celery.VERSION < (5, 7):  # It forgets time limits when any broker's connection is lost.
            application.until("it has timed out", lambda: "errback-of-hooked" in str(application.noted("called")))
        begin()
        application.go()
        if kind == "disk":
            application.until("its errback has run", lambda: "errback-of-hooked" in str(application.noted("called")))
            # The revoked and the unknown task stay leased too if the disk was full before their states were stored.
            leased = application.client.jobs(application.queue, "celery", status="running")
            assert {job.message["headers"]["id"] for job in leased} - {"sleeps", "unknown"} == {"hooked", "dies"}
        elif kind == "outage":
            application.outlast("main")
        end()
        application.settle()
    calls = {tuple(each.split("/")) for each in application.noted("called")}
    assert {each[1:] for each in calls} == {("MainThread", "shop")}
    kinds = (
        "task_revoked task_failure task_unknown before_task_publish encode decode errback-of-hooked errback-of-total"
    )
    assert {name for name, *_ in calls} >= set(kinds.split())
    assert application.states("hooked", "dies", "total", "unknown") == {states.FAILURE}
    assert set(application.noted("errback")) == {"hooked"}


@pytest.mark.parametrize("kind", ["healthy", "outage"])
def test_the_states_of_many_greenlets_that_time_out_together_are_stored(application, kind):
    task_ids = [application.task("plain", f"task{number}", time_limit=3).delay().id for number in range(20)]
    with application.worker("-P gevent -c 20"):  # No task gets past `task_prerun`.
        application.until("the tasks are accepted", lambda: len(application.noted("received")) == len(task_ids))
        if kind == "outage":
            application.node.node.kill()
            application.outlast("main", seconds=2)
            application.node.restore()
        application.settle()
    assert application.states(*task_ids) == {states.FAILURE}


@pytest.mark.parametrize("flag", ["durable", "auto_delete", "exclusive"])
def test_a_task_of_a_temporary_queue_is_kept_and_one_in_the_topic_of_its_exchange_runs_too(application, flag):
    queue = Queue("brief", Exchange("brief", delivery_mode=1), "brief", **{flag: flag != "durable"})
    application.app.conf.task_queues, brief = [queue], f"{application.host}.brief"
    application.go()
    with application.worker("-P solo -Q brief", QUEUE=json.dumps({flag: flag != "durable"})):
        application.until("it listens", lambda: application.app.control.ping(timeout=0.2))
        assert brief not in {each.name for each in application.client.topics()}
        application.task("plain", "new", queue="brief").delay()
        old = {"headers": {"task": "plain", "id": "old"}, "body": "[[], {}, {}]"}
        application.client.publish(f"{brief}.exchange", old)
        application.until("both have run", lambda: application.noted("ended") == ["new", "old"])
    application.task("plain", "waits", queue="brief", exchange="brief", routing_key="brief").delay()
    settings = application.client.topic(brief).settings
    assert (settings["workQueue"], settings["retention"].get("ms") or None) == (True, None)
    assert application.client.peek(brief).messages[-1].message["headers"]["id"] == "waits"


def test_a_worker_answers_commands_while_the_state_of_a_revoked_task_waits(application):
    application.task("plain", "expired", expires=0.001).delay()
    _, begin, end = fault(application, "results")
    begin()
    with application.worker("-P solo -n busy@test", TIMEOUT_S="600"):
        application.until("the worker has tried the write", lambda: application.noted("refused"))
        application.app.control.revoke("another")
        application.until("the worker responds", lambda: application.app.control.ping(["busy@test"]))
        assert application.client.consumer(application.queue, "celery").in_flight == 1
        end()
        application.settle()
    assert application.states("expired") == {states.REVOKED}


@pytest.mark.parametrize("kind", ["disk", "outage"])
def test_a_warm_shutdown_waits_for_the_states(application, kind):
    application.task("plain").delay()
    application.task("rejects").delay()
    _, begin, end = fault(application, kind)
    with application.worker("-c 2") as process:
        application.until("the tasks are accepted", lambda: len(application.noted("received")) == 2)
        begin()
        application.go()
        application.outlast("plain", seconds=0)
        process.terminate()
        application.outlast("plain", seconds=2 * FAULT_S if kind == "outage" else FAULT_S)
        end()
        assert process.wait(DEADLINE_SECONDS) == 0
    assert (application.states("plain"), application.states("rejects")) == ({states.SUCCESS}, {REJECTED})
    application.settle()


@pytest.mark.skipif(celery.VERSION >= (5, 7), reason="A later Celery completes such a result when it stops.")
def test_a_prefork_pool_leaves_no_result_half_read():
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    handler, results, body = object.__new__(ResultHandler), [], pickle.dumps("the result")
    read_results_whole(SimpleNamespace(_pool=SimpleNamespace(_result_handler=handler)))
    os.write(writer, len(body).to_bytes(4, "big"))
    (rest := threading.Timer(0.2, os.write, (writer, body))).start()
    pauses = list(islice(handler._recv_message(lambda *_: None, reader, results.append), 1))
    rest.join()
    os.close(reader)
    os.close(writer)
    assert (pauses, results) == ([], ["the result"])


def test_a_prefork_pool_reconnects_before_it_has_replaced_an_ended_process():
    reader, writer = os.pipe()
    children = object.__new__(AsynPool)
    hub = Hub()
    ended, running = (SimpleNamespace(_popen=SimpleNamespace(sentinel=reader)) for _ in range(2))
    skip_ended_processes(SimpleNamespace(_pool=children))
    children._track_child_process(ended, hub)
    children._untrack_child_process(ended, hub)
    for process in ended, running:
        children._track_child_process(process, hub)
    assert list(hub.readers) == [running._sentinel_poll]
    children._untrack_child_process(running, hub)
    hub.close()
    os.close(reader)
    os.close(writer)


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"])
def test_a_cold_shutdown_leaves_a_waiting_task_to_the_next_worker(application, pool):
    application.task("plain", link_error=application.task("errback")).delay()
    _, begin, end = fault(application, "results")
    begin()
    application.go()
    with application.worker(f"-P {pool} -c 1") as process:
        application.outlast("plain", seconds=0)
        process.send_signal(signal.SIGQUIT)
        process.wait(DEADLINE_SECONDS)
    end()
    assert application.states("plain") == {states.PENDING}
    [left] = application.client.pull(application.queue, "celery", count=9, wait_ms=20_000)
    assert left.message["headers"]["id"] == "plain"


@pytest.mark.parametrize("option", ["", "--quiet"])
def test_states_wait_with_another_broker_too(application, option):
    options = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(application.folder / "files"))
    (application.folder / "files").mkdir()
    with Celery(broker="filesystem://", broker_transport_options=options, set_as_current=False) as app:
        app.send_task("tracked", task_id="tracked")
    application.node.set_free(FULL)
    application.go()
    command = f"celery {option} -A tests.cluster.support.task_apps.room_app worker -P solo"
    with worker(
        command, "filesystem://", application.folder, BACKEND=application.address(), OPTIONS=json.dumps(options)
    ):
        application.outlast("tracked", seconds=2)
        application.node.restore()
        application.until("the task has ended", lambda: application.noted("ended"))
    assert (application.states("tracked"), application.noted("ran")) == ({states.SUCCESS}, ["tracked"])


@pytest.mark.skipif(not find_spec("celery_batches"), reason="`make applications` installs the library and runs this.")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_running_waiting_and_incomplete_batches_run_once_after_an_outage(application, pool):
    task_ids = [application.task("batched", f"task{number}").delay().id for number in range(5)]
    with application.worker(f"-P {pool} -c 1 --prefetch-multiplier 9 -I tests.cluster.support.task_apps.batches_app"):
        application.until("a batch runs", lambda: application.noted("received"))
        application.node.node.kill()
        application.until("the connection is lost", lambda: "Connection to broker lost" in application.log())
        application.node.restore()
        application.go()
        application.settle()
    assert application.noted("ran") == task_ids


@pytest.mark.skipif(not find_spec("celery_batches"), reason="`make applications` installs the library and runs this.")
def test_batches_run_again_if_their_process_is_killed(application):
    task_ids = [application.task("killed_once", f"task{number}").delay().id for number in range(2)]
    application.go()
    with application.worker("-c 1 --prefetch-multiplier 9 -I tests.cluster.support.task_apps.batches_app"):
        application.settle()
    assert application.noted("ran") == task_ids


@pytest.mark.parametrize("pool", ["prefork", "gevent", "eventlet"])
def test_a_send_from_a_thread_or_greenlet_of_a_task_waits_too(application, pool):
    application.task("spawns").delay(pool)
    _, begin, end = fault(application, "queue")
    begin()
    application.go()
    with application.worker(f"-P {pool} -c 1"):
        application.until(
            "it is refused", lambda: application.noted("ended") or "Task spawns waits" in application.log()
        )
        end()
        application.settle()
    assert application.states("spawns", "sent") == {states.SUCCESS}


def test_a_task_stays_failed_if_its_last_try_ends_before_its_first(application):
    application.task("is_overtaken").delay()
    application.go()
    with application.worker("-c 2", TIMEOUT_S="30"):
        application.until("the last try has ended", lambda: application.noted("ended"))
        (application.folder / "overtaken").touch()
        application.settle()
    assert application.states("is_overtaken") == {states.FAILURE}


def test_a_waiting_send_fails_over_to_the_next_address(application):
    application.task("sends").delay()
    application.go()
    dead = f"falconq://127.0.0.1:{free_ports(1)[0]}/{application.host}"
    with application.worker("-P solo", f"{dead};{application.address()}", BACKEND=application.address()):
        application.until("the sent task has run", lambda: application.noted("ran") == ["sends-sent"])


def test_a_caller_outside_a_worker_is_refused(application, monkeypatch):
    real = Transport.ask
    monkeypatch.setattr(Transport, "ask", lambda self, call, timeout_s: real(self, call, min(timeout_s, 2)))

    @application.app.task(shared=False)
    def sends():
        application.app.send_task("plain", retry=False)

    sends()
    application.node.set_free(FULL)
    for call in sends, lambda: sends.apply(throw=True):
        with pytest.raises(OperationalError, match="disk"):
            call()
    with pytest.raises(ProblemError, match="disk"):
        application.app.backend.mark_as_done("task", 1)
