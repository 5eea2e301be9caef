"""The manual's table "How a handler ends" holds for every worker. Celery has its own, in tests/celery_endings.py."""

import pytest

from falconq_cluster.client import Client, NoResult
from tests.clients.endings.ways import VERDICTS
from tests.clients.endings.workers import REMEDY, WORKERS, End
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import ROOT, recorded
from tests.cluster.support.waiting import DEADLINE_SECONDS

TABLE = {
    "is interrupted by its own worker's stop": {"interrupted": End([1, 1], "acked")},
    "lets a cancellation or timeout of its own escape": {"cancels": End([1, 2], "dead"), "recovers": End([1], "acked")},
    "exits with code 0, as a Click command does": {
        "exits": End([1], "dead", REMEDY),
        "exits_async": End([1], "dead", REMEDY),
        "exits_hard": End([1], "dead", REMEDY),
        "exits_in_task": End([1], "dead", REMEDY),
        "exits_with_1": End([1, 2], "dead"),
    },
    "returns a `{status, …}` that its queue's result schema declares, and that holds no error": {
        name: End([1], "acked", verdict) for name, verdict in VERDICTS.items()
    },
    "returns any other value that can't be stored": {
        "unstorable": End([1], "acked", NoResult),
        "step": End([1], "acked", NoResult),
        "final": End([], "acked", "no result"),
        "error": End([1, 2], "dead"),
    },
    "runs a batch, of which some jobs are cancelled": {
        "mails0": End([1], "acked"),
        "mails1": End([1], "acked"),
        "mails2": End([1], "acked"),
        "counts0": End([], "cancelled"),
        "counts1": End([1], "acked", 1),
        "counts2": End([1], "acked", 1),
    },
}
"""The jobs of each row, and how they end. The first job of each batch is cancelled, and only `counts` has results."""
ENDS = {name: end for jobs in TABLE.values() for name, end in jobs.items()}
OF_BATCHES = [name for name in ENDS if name.startswith(("mails", "counts"))]
OF_FLOW = ["step", "final"]
OF_PROCESS = ["exits_hard", "exits_in_task"]
"""These jobs end their process, so each gets a worker of its own."""


def why_not(kind, name):
    """Returns why a job can't apply to this kind of worker, or None if it does."""
    if name in OF_BATCHES and "batches" not in kind:
        return "Its handlers take single jobs."
    if name in OF_FLOW and kind in {"django", "dramatiq", "taskiq"}:
        return "Its tasks can't forward steps."
    if name == "error" and kind in {"dramatiq", "taskiq"}:
        return "The library takes every returned value for a result."
    if name in {"exits", "exits_with_1"} and "typescript" in kind:
        return "`process.exit` can't be caught, so it is a hard exit, and any code but 0 is a crash."
    if name == "exits_async" and kind != "dramatiq":
        return "Only Dramatiq has both kinds of handler in one worker."
    if name == "exits_in_task" and "async" not in kind:
        return "Its handlers are not `async`, or its library runs the event loop, which such an exit ends."
    if name == "exits_hard" and not kind.endswith(("processes", "django")) and "typescript" not in kind:
        return "`os._exit` ends the whole worker, and no supervisor learns its code."
    return None


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node


def cancel_one_job_of_a_batch(worker, queue):
    topic = f"{worker.topic}.{queue}"
    names = [name for name in OF_BATCHES if name.startswith(queue)]

    def lookups():
        return [worker.client.job(topic, worker.ids[name]) for name in names]

    worker.until("the batch runs", lambda: f"{topic} runs 3" in recorded(worker.folder))
    worker.client.cancel_flow(topic, worker.ids[names[0]])
    for number in (1, 2):
        (worker.folder / f"{topic}.{number}").touch()
        worker.until("it reports", lambda number=number: all(job.progress == number for job in lookups()))
    (worker.folder / f"{topic}.3").touch()
    worker.until("the batch ends", lambda: all(job.status in {"acked", "cancelled"} for job in lookups()))
    return {name: worker.end_of(name, topic) for name in names}


@pytest.mark.parametrize("kind", WORKERS)
def test_each_ending_of_the_table_holds(kind, node, tmp_path):
    expected = {name: end for name, end in ENDS.items() if not why_not(kind, name)}
    names = [name for name in expected if name not in {*OF_BATCHES, *OF_FLOW}]
    ends = {}
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
        worker = WORKERS[kind](kind, client, node.url, tmp_path)
        worker.send("interrupted")
        with worker.running():
            worker.until("the job runs", lambda: worker.tries_of("interrupted"))
        assert client.consumer(worker.topic).in_flight == 0

        worker.send(*(name for name in names if name not in {"interrupted", *OF_PROCESS}))
        if "final" in expected:
            worker.send("flow")
        for name in OF_BATCHES if "batches" in kind else ():
            worker.ids[name] = client.publish(f"{worker.topic}.{name[:-1]}", name, keep_outcome_ms="1h").id
        with worker.running():
            if "batches" in kind:
                ends = cancel_one_job_of_a_batch(worker, "mails") | cancel_one_job_of_a_batch(worker, "counts")
            worker.settle()
        for name in expected.keys() & OF_PROCESS:
            worker.send(name)
            with worker.running():
                worker.settle()

        if "final" in expected:
            _, *steps = client.steps(worker.topic, worker.ids["flow"]).steps
            worker.ids |= dict(zip(OF_FLOW, (step.id for step in steps), strict=True))
        ends |= {name: worker.end_of(name) for name in expected if name not in OF_BATCHES}
    if not worker.keeps_results:
        expected = {name: end._replace(result=None) if end.status == "acked" else end for name, end in expected.items()}
    assert ends == expected


def test_the_manual_has_these_rows():
    section = (
        (ROOT / "docs/reference/workers.md").read_text().partition("## How a handler ends")[2].partition("\n## ")[0]
    )
    _, *rows = (line.strip("| ").split(" | ")[0] for line in section.splitlines() if line.startswith("| "))
    assert rows == list(TABLE)
