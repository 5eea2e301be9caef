"""Runs the workers of a flow within a test."""

import time
from collections.abc import Generator, Mapping, Sequence
from datetime import datetime
from typing import Any

from falconq_cluster.client import (
    AsyncClient,
    AsyncWorker,
    Client,
    FlowProgress,
    Handlers,
    JobStep,
    OpenQuestion,
    Question,
    Queue,
    Worker,
)
from falconq_cluster.client.calls.values import Key
from falconq_cluster.client.log import log

IDLE_S = 3.0
_PAUSE_MS = 20
_PAGE_COUNT = 1000

type Answers = Mapping[Any, Any]
type _Requests = Generator[Any, Any, FlowProgress]
"""It yields what each call of the client has returned, and is sent its value, which an `AsyncClient` must await."""


def drain_flow(
    client: Client,
    topic: Queue[Any, Any] | str,
    *id_and_workers: str | Handlers | Worker[Any],
    unique_key: Key | None = None,
    partition_key: Key | None = None,
    answers: Answers | None = None,
    idle_s: float = IDLE_S,
) -> FlowProgress:
    """Drains the workers in turn until the kept job and all its steps have ended, and returns their counts.

    Pass the job's id before the workers, or else its `unique_key`. `answers` maps a `Question`, or a pair of it and a
    name, to the answer that it gets once it is asked. None makes it time out.

    This returns early if the flow waits only for other answers. If no worker has had anything to do for `idle_s`, as
    when a step waits for its retry, it logs a warning and returns. So check `ended`.
    """
    if any(isinstance(each, AsyncClient | AsyncWorker) for each in (client, *id_and_workers)):
        raise TypeError("drain_flow blocks; with an AsyncClient or its workers, await drain_flow_async instead")
    requests, response = (
        _Drain(client, topic, id_and_workers, unique_key, partition_key, answers or {}, idle_s).run(),
        None,
    )
    try:
        while True:
            response = requests.send(response)
    except StopIteration as end:
        progress: FlowProgress = end.value
        return progress


async def drain_flow_async(
    client: AsyncClient,
    topic: Queue[Any, Any] | str,
    *id_and_workers: str | Handlers | AsyncWorker[Any],
    unique_key: Key | None = None,
    partition_key: Key | None = None,
    answers: Answers | None = None,
    idle_s: float = IDLE_S,
) -> FlowProgress:
    """Works like `drain_flow`, for an `AsyncClient`. Handlers that are `async` run in the test's event loop."""
    if any(isinstance(each, Client | Worker) for each in (client, *id_and_workers)):
        raise TypeError("drain_flow_async takes an AsyncClient and its workers; for a Client, call drain_flow instead")
    requests, response = (
        _Drain(client, topic, id_and_workers, unique_key, partition_key, answers or {}, idle_s).run(),
        None,
    )
    try:
        while True:
            response = await requests.send(response)
    except StopIteration as end:
        progress: FlowProgress = end.value
        return progress


class _Drain:
    """The drain of one flow, for either kind of client."""

    def __init__(
        self,
        client: Any,
        topic: Queue[Any, Any] | str,
        id_and_workers: Sequence[Any],
        unique_key: Key | None,
        partition_key: Key | None,
        answers: Answers,
        idle_s: float,
    ) -> None:
        ids = [each for each in id_and_workers if isinstance(each, str)]
        if len(ids) + (unique_key is not None) != 1:
            raise TypeError("name the flow by either the id or the unique_key of its first job")
        self._client, self._idle_s = client, idle_s
        self._topic = topic if isinstance(topic, str) else topic.name
        self._name = ids[0] if ids else unique_key
        self._flow: dict[str, Any] = {"job_id" if ids else "unique_key": self._name, "partition_key": partition_key}
        self._workers = [each for each in id_and_workers if not isinstance(each, str)]
        self._answers: dict[tuple[str, str | None], tuple[Question[Any, Any, Any], Any]] = {}
        for key, answer in answers.items():
            question, name = key if isinstance(key, tuple) else (key, None)
            if not isinstance(question, Question):
                raise TypeError(f"a key of answers must be a Question, or a pair of it and a name, not {key!r}")
            self._answers[question.name, name] = question, answer

    def run(self) -> _Requests:
        client, idle_until = self._client, time.monotonic() + self._idle_s
        while True:
            count = 0
            for each in self._workers:
                count += yield each.drain(client) if isinstance(each, Handlers) else each.drain()
            progress: FlowProgress = yield client.flow_progress(self._topic, **self._flow, wait_ms=_PAUSE_MS)
            if progress.ended:
                return progress
            for question in () if count else progress.open_questions:
                count += yield from self._answer(question)
            if count:
                idle_until = time.monotonic() + self._idle_s
            elif progress.open_questions and _waits_only_for_answers(
                (yield from self._steps()), time.time() + self._idle_s
            ):
                return progress
            elif time.monotonic() >= idle_until:
                log.warning(
                    "The flow of job %s has not ended, but no worker has had a job for %g s.", self._name, self._idle_s
                )
                return progress

    def _steps(self) -> Generator[Any, Any, list[JobStep]]:
        """Reads all steps. On pages, each is directly followed by its own steps."""
        steps, after = list[JobStep](), None
        while True:
            page = yield self._client.steps(self._topic, **self._flow, count=_PAGE_COUNT, after=after)
            steps += page.steps
            if (after := page.following) is None:
                return steps

    def _answer(self, asked: OpenQuestion) -> Generator[Any, Any, bool]:
        """Answers the question if the test has an answer for it, and returns whether it has."""
        topic = asked.topic or ""
        given = self._answers.get((topic, asked.name)) or self._answers.get((topic, None))
        if given is None:
            return False
        question, answer = given
        if answer is None:
            yield self._client.change_message(topic, asked.id, delay_ms=0)
        else:
            first = (yield self._client.job(topic, asked.id)).first_job
            yield question.answer(self._client, answer, to=self._topic, job_id=first.id, name=asked.name or "")
        return True


def _waits_only_for_answers(steps: Sequence[JobStep], until_s: float) -> bool:
    """Whether each step that has not ended is a question that stays open until then, or a final job behind one."""
    path: list[str] = []
    above_questions, before_finals = set[str](), set[str]()
    for step in steps:
        path[step.depth or 0 :] = [f"{step.topic}/{step.id}"]
        if step.awaits == "answer" and datetime.fromisoformat(step.next_try_at or "").timestamp() > until_s:
            above_questions.update(path)
        elif step.awaits == "flow":
            return True
        elif step.awaits == "steps":
            before_finals.update(path[-2:-1])
        elif not step.ended:
            return False
    return bool(above_questions) and before_finals <= above_questions
