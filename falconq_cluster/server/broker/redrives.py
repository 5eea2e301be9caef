"""Finds the dead letters that a redrive of many counts as moved, although their jobs will not run.

The state machine moves them in the background, so it knows that only later. One page of them is therefore read before.
"""

from collections import Counter

from falconq_cluster.server.broker.api.dead_letters import (
    DeadLetter,
    DeadLettersRequest,
    RedriveForecast,
    RedriveRequest,
)
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.dead_letters import dead_letter_page
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.views.steps import StepViews

EXAMINED_MAX = 1000
STEP_JOBS = 10
"""Other work runs after this many jobs were read."""
_CANCELLED = "the steps of a cancelled flow can't run again, so they end as cancelled; publish the work anew"


async def forecast(engine: BrokerEngine, waits: AsyncEngine, request: RedriveRequest) -> RedriveForecast:
    """Raises: topic_not_found."""
    limit = 1 if request.count_max == 0 else EXAMINED_MAX
    page = await dead_letter_page(engine, waits, DeadLettersRequest(topic=request.topic, after=(0, -1), limit=limit))
    holder = engine.views().topic(page.dead_letter_topic)
    ranks = {name: rank for rank, name in enumerate(() if holder is None else holder.config.levels)}
    letters = [each for each in page.letters if not each.is_in_queue]
    letters.sort(key=lambda each: -ranks.get(each.priority, 0))
    withheld = Counter[str]()
    for number, letter in enumerate(letters[: request.count_max], start=1):
        if (reason := _why_withheld(engine, letter, is_to_failed=request.is_to_failed)) is not None:
            withheld[reason] += 1
        if not number % STEP_JOBS:
            await waits.rest(0)
    is_exact = request.count_max == 0 or page.following is None or page.follows_in_queue
    return RedriveForecast(withheld=withheld, is_exact=is_exact, replaced=page.redrive)


def _why_withheld(engine: BrokerEngine, letter: DeadLetter, *, is_to_failed: bool) -> str | None:
    views = engine.views()
    origin = views.state.topics.get(letter.topic or "")
    if origin is None:
        return None
    if is_to_failed and letter.consumer and letter.consumer not in origin.consumers:
        return (
            f"the dead letters of {origin.name}/{letter.consumer} stay, because it is deleted; create it with "
            "start=latest, so that it repeats no finished job, and redrive again"
        )
    try:
        job_id = MessageId.of(letter.original_id or "")
    except ValueError:  # A publisher of an earlier release may have written any header.
        return None
    jobs = views.jobs(engine.raft.elapsed_ms())
    job = jobs.follow(origin.name, job_id.log_index, job_id.number, None)
    if job is None or not job.keep_ms:
        return None
    steps = StepViews(jobs, None)
    own = JobRef(origin.name, origin.receipt_number, job_id.log_index, job_id.number)
    return _CANCELLED if steps.flow_state(job.facts.first or steps.published_as(own)).is_cancelled else None
