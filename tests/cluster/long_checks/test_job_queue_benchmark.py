"""The benchmark of job queues can run each of its works with the Python client, and those of the task libraries."""

import sys
from contextlib import ExitStack
from functools import partial

import pytest

from bench import queues
from bench.compare import running
from bench.falconq import ROOT, FalconQ
from bench.queues import options, starts
from bench.queues.sides import HERE, Program, Side


def test_each_work_moves_its_jobs_through_a_real_node():
    with running(partial(FalconQ, node_count=1)) as node, ExitStack() as stack:
        programs = (Program(stack, [sys.executable, HERE / "program.py", "falconq", node.urls], ROOT) for _ in range(2))
        side = Side("ours", node, *programs)
        figures = {title: work(side, 0.05) for title, work in queues.WORKS.items()}
    assert all(each["rate"] > 0 and each["cost"] > 0 and each["load_cost"] > 0 for each in figures.values())
    assert len(figures[queues.IDLE]["delays_ms"]) == 5
    assert min(figures[queues.IDLE]["delays_ms"]) > 0
    assert len(figures[queues.RESULT]["delays_ms"]) == 5


def test_each_option_is_measured_beside_its_plain_case():
    works = options.take_turns({"ours": ROOT}, 1, 0.01, "")["ours"]
    assert all(works[title][0][figure] > 0 for _, title, figure in options.ROWS)


@pytest.mark.parametrize("title", [*queues.TASK_BACKLOGS, queues.CHORD])
def test_each_task_library_runs_its_tasks_through_a_real_node(title):
    results = queues.measure_tasks({"ours": ROOT}, 1, 0.02, title)
    assert "ours, 1 node" in results
    assert all(works[title][0]["rate"] > 0 and works[title][0]["cost"] > 0 for works in results.values())


def test_each_start_ends_with_a_node_that_is_ready():
    assert all(starts.turn(title, ROOT)["pause"] > 0 for title in starts.STARTS)
