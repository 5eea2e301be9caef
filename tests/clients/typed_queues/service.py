"""A correct program, in which no type checker may find anything. It is only checked, and never run."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, TypedDict, assert_type

import msgspec
from pydantic import BaseModel
from sqlalchemy.orm import Session

from falconq_cluster.client import AsyncClient, Client, Handlers, Job, Published, Question, Queue
from falconq_cluster.testing import drain_flow, drain_flow_async, make_job


class Welcome(BaseModel):
    user_id: int


@dataclass
class Reindex:
    document_id: int


class Thumbnail(TypedDict):
    photo: str


class Import(msgspec.Struct):
    rows: list[str]


@dataclass
class Export:
    kind: Literal["export"] = "export"


@dataclass
class Digest:
    kind: Literal["digest"] = "digest"


WELCOME = Queue("welcome", Welcome, partition_key=lambda message: message.user_id)
REINDEX = Queue("reindex", Reindex, unique_key=lambda message: message.document_id, delay_ms="3s")
THUMBNAILS = Queue("thumbnails", Thumbnail, str)
IMPORTS = Queue("imports", Import, keep_outcome_ms="1d")
ROWS = Queue("rows", str, int)
SUMMARIES = Queue("summaries", Import, list[int])
REPORTS: Queue[Export | Digest] = Queue("reports", Export | Digest)
REVIEWS = Question("reviews", Import, bool, str, timeout_ms="3d")
VOTES = Question("votes", str, Welcome, timeout_ms="1h")
LENGTHS = Queue("lengths", Welcome, int)
AUDITS = Queue("audits", Reindex)
handlers = Handlers(time_limit_s=30)


@handlers.middleware
def passing(job: Job, handle: Callable[[Job], object]) -> None:
    handle(job)


@handlers.on(REINDEX, concurrency=1)
async def reindex(job: Job[Reindex]) -> None:
    print(job.message.document_id)


@handlers.on(THUMBNAILS)
async def thumbnail(job: Job[Thumbnail]) -> str:
    return job.message["photo"]


@handlers.on(IMPORTS)
def split(job: Job[Import]) -> None:
    ROWS.forward(job, job.message.rows, keep_key=True)
    SUMMARIES.set_final_job(job, job.message)


@handlers.on(SUMMARIES)
def summarize(job: Job[Import]) -> list[int]:
    return list(job.step_results(ROWS.result_type))


@handlers.on(REPORTS)
def report(job: Job[Export | Digest]) -> None:
    print(job.message.kind)


@handlers.on(REVIEWS)
def decide(job: Job[Import]) -> str:
    VOTES.ask(job, "next", name="second round")
    return str(assert_type(REVIEWS.answer_of(job), bool | None))


@handlers.on(VOTES)
async def count(job: Job[str]) -> None:
    assert_type(VOTES.answer_of(job), Welcome | None)


@handlers.on(LENGTHS, batch=64, fill_ms="200ms", concurrency=2)
async def measure(jobs: list[Job[Welcome]]) -> list[int | Exception]:
    return [job.message.user_id or ValueError() for job in jobs]


@handlers.on(AUDITS, batch=64, mix_keys=True)
def audit(jobs: list[Job[Reindex]]) -> None:
    print(len(jobs))


async def gathered(jobs: list[Job[Thumbnail]]) -> list[str | BaseException]:
    return await asyncio.gather(*map(thumbnail, jobs), return_exceptions=True)


def silent(jobs: list[Job[Welcome]]) -> None:
    print(len(jobs))


def named(jobs: list[Job[Welcome]]) -> list[str]:
    return [job.id for job in jobs]


def total(jobs: list[Job[Welcome]]) -> int:
    return len(jobs)


def batches(client: Client) -> None:
    Handlers().on(THUMBNAILS, batch=8)(gathered)
    client.worker("lengths", message_type=Welcome, batch=8).handler(named)
    client.worker("lengths", message_type=Welcome, batch=8).handler(silent)
    assert_type(asyncio.run(measure([make_job(Welcome(user_id=1))]))[0], int | BaseException)


def blocking(client: Client, session: Session) -> None:
    published = THUMBNAILS.publish(client, {"photo": "cat"}, priority="high")
    assert_type(THUMBNAILS.wait(client, published.id).result, str)
    assert_type(REPORTS.publish_batch(client, [Export(), Digest()]), list[Published])
    assert_type(IMPORTS.flow_progress(client, "1.0", final_queue=SUMMARIES).result, list[int])
    flow = IMPORTS.flow_progress(client, "1.0")
    assert_type(flow.ended, bool)
    assert_type(handlers.drain(client), int)
    assert_type(summarize(make_job(Import([]))), list[int])
    assert_type(asyncio.run(thumbnail(make_job({"photo": "cat"}, queue=THUMBNAILS))), str)
    session.execute(WELCOME.outbox_insert(Welcome(user_id=1), delay_ms="1h"))
    drain_flow(client, IMPORTS, "1.0", handlers)
    drain_flow(client, IMPORTS, handlers, unique_key=7, answers={REVIEWS: True, (VOTES, "second round"): None})
    assert_type(IMPORTS.flow_progress(client, unique_key=7, final_queue=REVIEWS).result, str)
    assert_type(decide(make_job(Import([]), queue=REVIEWS, answer=True)), str)
    REVIEWS.answer(client, True, to=IMPORTS, unique_key=7)
    session.execute(IMPORTS.outbox_cancel(7))


async def awaiting(client: AsyncClient) -> None:
    published = await WELCOME.publish(client, Welcome(user_id=1), idempotency_key=1)
    assert_type((await THUMBNAILS.wait(client, published.id)).result, str)
    await drain_flow_async(client, IMPORTS, "1.0", handlers)
    await VOTES.answer(client, Welcome(user_id=1), to=IMPORTS, job_id="1.0")
    await asyncio.create_task(handlers.run(client))
