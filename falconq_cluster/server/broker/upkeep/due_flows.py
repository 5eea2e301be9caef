"""Tells whether the leader is about to give a flow's workers another job, so that a drain can wait for that.

The leader starts a final job, a job behind a flow or a notice a moment after the last step has ended. Its checks depend
only on the state, so any node can make them too, and propose nothing.
"""

from itertools import islice

from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import check_home, known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.upkeep.flow_checks import check_task, is_spent
from falconq_cluster.server.broker.upkeep.flow_tasks import Iteration, Position
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.views.steps import StepViews

TASKS_MAX, ITERATIONS_MAX = 10_000, 200
"""One request checks at most this many tasks, the newest first, within this many iterations of the event loop."""


async def has_due_flows(engine: BrokerEngine, waits: AsyncEngine, topic: str) -> bool:
    """Checks the topic's final jobs, and the flows that begin there. Raises: topic_not_found, wrong_shard."""
    check_home(engine.views(), topic)
    number = known_topic(engine.views(), topic).number
    newest = engine.machine.reader.scan_keys(*keys.topic_range(keys.FLOW_TASK, number), reverse=True)
    tasks = list(islice(newest, TASKS_MAX))[::-1]
    position: Position | None = None
    for _ in range(ITERATIONS_MAX):
        views = engine.views()
        iteration = Iteration(views, StepViews(views.jobs(engine.raft.elapsed_ms())), engine.raft.log_time_ms(), set())
        while tasks and not is_spent(iteration):
            finished_count = iteration.findings.finished_count
            position, is_busy = check_task(iteration, tasks[-1], position)
            has_finished = iteration.findings.finished_count > finished_count
            if has_finished and _may_start_job(iteration, topic, tasks[-1]):
                return True
            if has_finished or not (is_busy and is_spent(iteration)):
                position = None
                tasks.pop()
        if not tasks:
            break
        await waits.rest(0)
    return False


def _may_start_job(iteration: Iteration, topic: str, task: bytes) -> bool:
    """Closing a flow starts no job, unless it has a notice or a job waits behind it."""
    row = iteration.views.flow_task(task)
    if row is None or not row.closes_flow:
        return True
    return iteration.findings.has_failures or known_topic(iteration.views, topic).delayed_count > 0
