"""The same Celery tasks, most of which exit, run on a worker of the last release and on one of this source."""

from tests.cluster.support.celery_endings import End, on_falconq
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import ROOT
from tests.history import LAST_RELEASE

EXITS = ("exits_with_0", "exits_with_2", "os_exit_1")
OTHERS = ("returns", "raises", "sigkill_once")


def ends_with(node, folder, **environment):
    folder.mkdir()
    with on_falconq(node.url, folder, maxDeliveries=2) as application:
        for name in EXITS + OTHERS:
            application.signature(name).delay()
        with application.workers("-P prefork -c 4", **environment):
            application.settle()
        return {name: application.end_of(name) for name in EXITS + OTHERS}


def test_all_tasks_end_as_with_the_last_release_and_one_that_exits_runs_once(tmp_path):
    last = earlier_release(LAST_RELEASE, tmp_path).environment
    last["PYTHONPATH"] += f":{ROOT}"  # The application is there.
    with single_node(tmp_path) as node:
        before, now = ends_with(node, tmp_path / "before", **last), ends_with(node, tmp_path / "now")
    assert now == before
    assert [now[name] for name in EXITS] == [End(1, "FAILURE", 1)] * len(EXITS)
