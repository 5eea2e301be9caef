"""Tells which flow a question belongs to, and what its answer was."""

from falconq_cluster.server.broker.api.message import Asked
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.format.job_rows import PAGE_SIZE
from falconq_cluster.server.machine.views.steps import StepViews


def flow_key_of(views: StepViews, first: JobRef | None) -> str | None:
    """Returns the unique key of a flow's first job."""
    return None if first is None else dict(views.facts(first).unique_keys).get(first.number % PAGE_SIZE)


def asked_by(views: StepViews, step: JobRef, first: JobRef | None) -> Asked | None:
    """Returns None unless the step is a question, whether it is open, answered or has timed out."""
    if first is None:
        return None
    step = views.published_as(step)
    name = dict(views.facts(step).questions).get(step.number % PAGE_SIZE)
    if name is None:
        return None
    row = views.question(first, step.topic, name)
    # A reopened question goes on in another step, whose answer this one never had.
    has_answer = row is not None and row.step == step and not row.takes_answer
    return Asked(name, row.answer if row is not None and has_answer else None)
