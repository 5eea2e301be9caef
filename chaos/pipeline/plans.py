"""Plans the jobs of a pipeline, whose stages are the queues of a Python, a TypeScript and a Celery worker.

A publish is a tree of jobs. Its message holds the messages of all its steps, so a handler only does what it is told.
A step inherits the padding of its parent, and is therefore nearly as large.

Jobs move only to their own stage or a later one. Only the chords fan out within their own stage, and all of them
together add less to its queue than the first half of its reserve.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from importlib.metadata import version
from typing import Any

from chaos.judge.pipeline import DEAD, FAILED, POISON, SUCCEEDED, UNSENT

PYTHON, TYPESCRIPT, CELERY = STAGES = ("python", "typescript", "celery")
POISONED = (PYTHON, TYPESCRIPT)
"""The stages whose workers run suspects alone."""
TASK = "run"
MAX_DELIVERIES = 3
RETURN, FORWARD, RAISE, REJECT = "return", "forward", "raise", "reject"


@dataclass(frozen=True, slots=True)
class Plan:
    """What one job does."""

    stage: str
    action: str = RETURN
    steps: tuple[Plan, ...] = ()
    """The jobs that it forwards. For Celery, one step is a chain, and several are the header of a chord."""
    hangs: bool = False
    """Whether its first try hangs, until the run kills its worker."""


@dataclass(frozen=True, slots=True)
class Planned:
    """One job of a publish, and how it must end."""

    name: str
    stage: str
    status: str
    result: str | None = None
    tries: int = 1
    parents: tuple[str, ...] = ()
    is_forwarded: bool = True
    """Whether it is published or forwarded. Otherwise Celery sends it."""


def _forward(stage: str, *steps: Plan) -> Plan:
    return Plan(stage, FORWARD, steps)


_PYTHON, _TYPESCRIPT, _TASK = Plan(PYTHON), Plan(TYPESCRIPT), Plan(CELERY)
_CHAIN, _CHORD = Plan(CELERY, steps=(_TASK,)), Plan(CELERY, steps=(_TASK, _TASK))
SOUND = {
    PYTHON: (
        _forward(PYTHON, _TYPESCRIPT),
        _forward(PYTHON, _forward(PYTHON, _PYTHON)),
        _forward(PYTHON, _TYPESCRIPT, _TYPESCRIPT, _TYPESCRIPT),
        _forward(PYTHON, _forward(TYPESCRIPT, _TASK)),
        _PYTHON,
    ),
    TYPESCRIPT: (
        _forward(TYPESCRIPT, _TASK),
        _forward(TYPESCRIPT, _TYPESCRIPT),
        _forward(TYPESCRIPT, _TASK, _TASK),
        _forward(TYPESCRIPT, _TYPESCRIPT),
        _TYPESCRIPT,
        _TYPESCRIPT,
    ),
    CELERY: (_CHAIN, _CHAIN, _CHAIN, _CHORD, *(_TASK,) * 6),
}
"""The publishes to each stage take these in turn. The first ones fill a worker and all need room, so no job that merely
ends can make room for the others."""
FAILING = {
    PYTHON: (Plan(PYTHON, RAISE), _forward(PYTHON, Plan(TYPESCRIPT, REJECT))),
    TYPESCRIPT: (Plan(TYPESCRIPT, RAISE),),
    CELERY: (Plan(CELERY, RAISE), Plan(CELERY, REJECT)),
}


def plans_of(stage: str, scale: int, *, has_kill: bool, has_poison: bool) -> Iterator[Plan]:
    """Yields the plans of a stage's publishes without end. Only early ones fail, because dead letters keep room."""
    for _ in range(scale):
        yield from SOUND[stage]
        yield from FAILING[stage]
    if has_kill:
        yield replace(SOUND[stage][0], hangs=True)
    if has_poison and stage in POISONED:
        yield Plan(stage, POISON)
    while True:
        yield from SOUND[stage]


class Tree:
    """The message of one publish, and the jobs that it plans."""

    def __init__(self, plan: Plan, name: str, prefix: str, work_ms: int, delay_ms: int) -> None:
        """Each handler takes `work_ms`, and forwards with a delay of `delay_ms`. `prefix` begins each topic."""
        self._prefix, self._work_ms, self._delay_ms = prefix, work_ms, delay_ms
        self.jobs: list[Planned] = []
        self.message = self._message(plan, name, ())

    def _orders(self, plan: Plan, name: str) -> dict[str, Any]:
        return {"job": name, "action": plan.action, "workMs": self._work_ms, "hangs": plan.hangs}

    def _message(self, plan: Plan, name: str, parents: tuple[str, ...]) -> dict[str, Any]:
        if plan.stage == CELERY:
            return self._task_message(plan, name, parents)
        status = {RAISE: DEAD, REJECT: DEAD, POISON: POISON}.get(plan.action, SUCCEEDED)
        tries = MAX_DELIVERIES if plan.action == RAISE else 1
        self.jobs.append(Planned(name, plan.stage, status, name if plan.action == RETURN else None, tries, parents))
        message = self._orders(plan, name)
        if plan.steps:
            steps = [self._message(step, f"{name}.{number}", (name,)) for number, step in enumerate(plan.steps)]
            message |= {"to": self._prefix + plan.steps[0].stage, "steps": steps, "delayMs": self._delay_ms}
        return message

    def _task_message(self, plan: Plan, name: str, parents: tuple[str, ...]) -> dict[str, Any]:
        """Returns a task in Celery's protocol, with an errback and the rest of its chain.

        A chord is the second link of a chain. So the worker begins it, and no publisher is refused halfway through it.
        """
        status = {RAISE: FAILED, REJECT: DEAD}.get(plan.action, SUCCEEDED)
        self.jobs.append(Planned(name, CELERY, status, name if status == SUCCEEDED else None, parents=parents))
        errback = self._signature(f"{name}.errback", (name,), SUCCEEDED if _calls_errback(status) else UNSENT)
        names = tuple(f"{name}.{number}" for number in range(len(plan.steps)))
        chain = [self._signature(step, (name,)) for step in names]
        if len(chain) > 1:
            body = self._signature(f"{name}.body", names, is_body=True)
            parts = {"header": chain, "body": body, "kwargs": {}}
            chain = [_signature_of("celery.chord", [], kwargs=parts, subtask_type="chord")]
        options = {"errbacks": [errback], "chain": chain or None}
        return {"headers": {"task": TASK, "id": name}, "body": json.dumps([[self._orders(plan, name)], {}, options])}

    def _signature(
        self, name: str, parents: tuple[str, ...], status: str = SUCCEEDED, *, is_body: bool = False
    ) -> dict[str, Any]:
        """The body of a chord returns the results of its header before its own name."""
        result = " ".join((*parents, name)) if is_body else name
        self.jobs.append(Planned(name, CELERY, status, result, parents=parents, is_forwarded=False))
        return _signature_of(TASK, [self._orders(_TASK, name)], options={"task_id": name}, immutable=not is_body)


def _calls_errback(status: str) -> bool:
    """Before 5.7, Celery does not count a rejection as a failure."""
    return status == FAILED or (status == DEAD and not version("celery").startswith(("5.4.", "5.5.", "5.6.")))


def _signature_of(task: str, args: list[Any], **others: Any) -> dict[str, Any]:
    return {"task": task, "args": args, "kwargs": {}, "options": {}, "subtask_type": None, "immutable": True} | others


def name_in(message: dict[str, Any]) -> str:
    """Returns the name of the job that has this message."""
    return str(message["job"] if "job" in message else message["headers"]["id"])
