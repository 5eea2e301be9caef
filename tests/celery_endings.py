"""`.ci/run celery-endings`: the table "How a task ends" of the manual holds in each pool, for FalconQ and for Redis.

One worker for each pool and broker runs all endings, and is replaced when one of them ends it.
tests/cluster/tasks/test_celery_crashes.py has the part that every run of CI includes.
"""

import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import celery
import pytest

from falconq_cluster.celery.worker.crashes import CRASHES_MAX
from tests.cluster.support.celery_endings import on_falconq, on_redis
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import ROOT
from tests.cluster.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("redis-server"),
    # The Redis transport of kombu 5.4 passes an argument that newer releases of redis-py deprecate.
    pytest.mark.filterwarnings("ignore:Call to 'get_connection' function:DeprecationWarning:kombu.transport.redis"),
]

POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")
INTERRUPTING = "prefork,gevent,eventlet" if celery.VERSION >= (5, 5) else "prefork"
LIMITS = {"maxCrashes": CRASHES_MAX, "maxDeliveries": 5}
TASKS = {
    "It returns, or replaces itself.": "returns replaces",
    "It raises an exception.": "raises lacks_memory passes_on_a_loss",
    "It reaches a time limit.": "soft_limit:prefork hard_limit:prefork,gevent",
    "It calls `retry()` once.": "retries_once",
    "It uses up `max_retries=1`.": "retries",
    "It raises `Ignore()`.": "ignores",
    "It raises `Reject()`.": "rejects",
    "It raises `Reject(requeue=True)` once.": "requeues_once",
    "It always raises `Reject(requeue=True)`.": "requeues",
    "It has expired, or is revoked before it starts.": "expires",
    "It is revoked with `terminate=True`.": f"terminated:{INTERRUPTING}",
    "It calls `sys.exit`, or raises another `BaseException`.": (
        "exits_with_0 exits_with_2 exits_with_minus_1 interrupts cancels stops_its_worker:prefork,threads,solo"
    ),
    "It calls `os._exit` in the prefork pool.": "os_exit_0:prefork os_exit_1:prefork",
    "A signal ends its process of the prefork pool once.": "sigterm_once:prefork sigkill_once:prefork",
    "A signal always ends that process.": "sigterm:prefork sigkill:prefork",
    "A cold shutdown interrupts it.": f"cold_shutdown_once:{INTERRUPTING}",
    "A cold shutdown waits for it, as in the solo pool.": "outlasts_shutdown:solo",
    "Its whole worker is killed once.": "worker_killed_once",
    "Its whole worker is always killed, or it calls `os._exit` in another pool.": (
        "worker_killed os_exit_0:threads,solo,gevent,eventlet"
    ),
}
"""The tasks of each row. One that names pools can't end in that way in the others, or breaks Celery with Redis."""


def rows_of(pool):
    """Returns the table's cells for each task of this pool."""
    section = (ROOT / "docs/clients/celery.md").read_text().partition("## How a task ends")[2].partition("\n## ")[0]
    _, *rows = (line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| "))
    assert [ending for ending, *_ in rows] == list(TASKS)
    tasks = [(*task.partition(":")[::2], cells) for ending, *cells in rows for task in TASKS[ending].split()]
    return {name: cells for name, pools, cells in tasks if not pools or pool in pools.split(",")}


def states_in(cell):
    return re.findall(r"`([A-Z]+)`", cell)


def ends_of(application, pool, names):
    """The cold shutdown comes first, because with Redis it would also cancel the tasks that have exited."""
    with application.workers(f"-P {pool} -c 1"):
        for name in sorted(names, key=lambda name: not name.startswith("cold_shutdown")):
            application.run(name)
    return {name: application.end_of(name) for name in names}


@pytest.fixture
def redis(tmp_path):
    (port,) = free_ports(1)

    def is_listening():
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    (folder := tmp_path / "redis").mkdir()
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
        try:
            wait_for("Redis listens", is_listening)
            with on_redis(f"redis://127.0.0.1:{port}", folder) as application:
                yield application
        finally:
            server.kill()


@pytest.fixture
def falconq(tmp_path):
    (folder := tmp_path / "falconq").mkdir()
    with (
        single_node(tmp_path) as node,
        on_falconq(node.url, folder, maxDeliveries=LIMITS["maxDeliveries"]) as application,
    ):
        yield application


@pytest.mark.parametrize("pool", POOLS)
def test_each_task_ends_as_the_manual_says_and_as_with_redis_unless_it_is_interrupted(pool, falconq, redis):
    rows = rows_of(pool)
    with ThreadPoolExecutor() as threads:
        running = threads.submit(ends_of, redis, pool, [name for name in rows if "endless" not in rows[name][2]])
        ours, theirs = ends_of(falconq, pool, rows), running.result()
    is_exit_recorded = pool == "prefork" and celery.VERSION >= (5, 7)
    dead, wrong = falconq.dead_letters(), []
    for name, (runs, state, with_redis) in rows.items():
        end, other = ours[name], theirs.get(name)
        is_right = end.runs == int(LIMITS.get(runs.strip("`"), runs)) and end.state in states_in(state)
        may_differ = "otherwise" in with_redis and not is_exit_recorded and end != other
        if with_redis.startswith("the same") and not may_differ:
            is_right &= end == other
        else:
            is_right &= end.errbacks == (end.state == "FAILURE")
            is_right &= other is None or (other.runs == 1 and other.state in states_in(with_redis))
        if not is_right or (name in dead) != ("dead letter" in state):
            wrong.append(f"{name}: {end}, with Redis {other}, dead letter: {dead.get(name)}")
    assert not wrong, "\n".join(wrong)
