"""Python's typed questions on a real node, and the helpers that test them."""

import time
import uuid
from dataclasses import dataclass

import pytest

from falconq_cluster.client import AsyncClient, Client, Handlers, Question, Queue
from falconq_cluster.client.errors import BadRequest, MessageNotFound, PreconditionFailed
from falconq_cluster.testing import drain_flow, drain_flow_async, make_job
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS


@dataclass
class Verdict:
    is_approved: bool
    comment: str = ""


YES, NO = Verdict(is_approved=True, comment="très bien\n"), Verdict(is_approved=False)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


class Approval:
    """A document is reviewed under each of the `names`, and a final job lists the verdicts."""

    def __init__(self, client, names=("",)):
        name, self.client, self.handlers = f"docs{uuid.uuid4().hex}", client, Handlers()
        self.uploads = Queue(name, str, unique_key=lambda key: key, partition_key=lambda _: "acme")
        self.reviews = Question(f"{name}.reviews", str, Verdict, Verdict | None, timeout_ms="3d")
        self.lists = Queue(f"{name}.lists", str, list[Verdict | None])

        @self.handlers.on(self.uploads)
        def ask(job):
            for each in names:
                self.reviews.ask(job, job.message, name=each)
            self.lists.set_final_job(job, job.message)

        self.handlers.on(self.reviews)(self.reviews.answer_of)
        self.handlers.on(self.lists)(lambda job: list(job.step_results(Verdict | None)))
        self.first = self.uploads.publish(client, "a/b & c").id

    def answer(self, verdict, **options):
        self.reviews.answer(self.client, verdict, to=self.uploads, unique_key="a/b & c", **options)

    def drain(self, answers=None):
        return drain_flow(
            self.client, self.uploads, self.first, self.handlers, answers=answers, idle_s=DEADLINE_SECONDS
        )

    def verdicts(self, answers=None):
        self.drain(answers)
        return self.uploads.flow_progress(self.client, unique_key="a/b & c", final_queue=self.lists).result

    def refusal(self):
        with pytest.raises(PreconditionFailed) as raised:
            self.answer(NO)
        return raised.value.details["reason"]


@pytest.mark.parametrize("is_early", [True, False])
def test_the_first_answer_counts_and_may_be_repeated(client, is_early):
    flow = Approval(client)
    if not is_early:
        flow.drain()
    flow.answer(YES)
    flow.answer(YES, partition_key="acme")
    assert (flow.refusal(), flow.verdicts()) == ("answered", [YES])


def test_a_drain_returns_at_once_from_a_flow_that_waits_for_an_answer(client, caplog):
    flow, began = Approval(client, ["legal"]), time.monotonic()
    assert flow.drain().flow_status == "running"
    assert (time.monotonic() - began < DEADLINE_SECONDS, caplog.messages) == (True, [])
    [listed] = client.jobs(flow.reviews.name, status="delayed")
    assert (listed.awaits, listed.question) == ("answer", "legal")
    assert [each.unique_key for each in client.jobs(flow.uploads.name, status="acked")] == ["a/b & c"]


def test_a_question_that_has_timed_out_refuses_an_answer(client):
    flow = Approval(client)
    assert (flow.verdicts({flow.reviews: None}), flow.refusal()) == ([None], "timed_out")


def test_a_cancelled_flow_refuses_an_answer(client):
    flow = Approval(client)
    flow.drain()
    client.cancel_flow(flow.uploads.name, unique_key="a/b & c")
    assert (flow.refusal(), flow.drain().flow_status) == ("cancelled", "cancelled")


def test_a_drain_answers_questions_by_their_names(client):
    flow = Approval(client, ["ann", "bob", "eve"])
    assert not flow.drain({(flow.reviews, "eve"): None}).ended
    assert flow.verdicts({flow.reviews: YES, (flow.reviews, "bob"): NO}) == [YES, NO, None]


async def test_an_async_client_answers_too(client, node):
    flow = Approval(client, ["ann", "bob"])
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as other:
        await flow.reviews.answer(other, NO, to=flow.uploads, job_id=flow.first, name="ann")
        options = {"answers": {flow.reviews: YES}, "idle_s": DEADLINE_SECONDS}
        ended = await drain_flow_async(other, flow.uploads, flow.first, flow.handlers, **options)
    assert [each["is_approved"] for each in ended.result] == [False, True]


def test_a_job_that_asks_under_one_name_twice_is_dead(client):
    flow = Approval(client, ["ann", "ann"])
    assert (flow.drain().flow_status, client.job(flow.uploads.name, flow.first).status) == ("failed", "dead")


def test_mistaken_answers_are_refused_and_do_not_count(client):
    flow = Approval(client)
    with pytest.raises(TypeError, match="takes answers of the type Verdict"):
        flow.answer("yes")
    with pytest.raises(TypeError, match="either the id or the unique_key"):
        flow.answer(NO, job_id=flow.first)
    with pytest.raises(MessageNotFound):
        flow.answer(NO, partition_key="birch")
    with pytest.raises(BadRequest, match="null"):
        client.answer_flow(flow.uploads.name, flow.first, question_topic=flow.reviews.name, answer=None)
    assert flow.verdicts({flow.reviews: YES}) == [YES]


def test_a_worker_may_pass_on_the_headers_of_an_answered_step(client):
    flow, own = Approval(client), {f"h{number}": "v" for number in range(64)}
    notices, handlers = Queue(f"{flow.uploads.name}.notices", str), Handlers()
    handlers.on(flow.reviews)(lambda job: notices.forward(job, [job.message], headers=job.headers | own))
    flow.drain()
    flow.answer(Verdict(is_approved=True, comment="x" * 16_000))
    assert handlers.drain(client) == 1
    assert [job.headers for job in client.pull(notices.name)] == [own]


@pytest.mark.parametrize("way", ["retry_flow", "redrive"])
def test_a_dead_step_keeps_its_answer_for_its_retry(client, way):
    flow = Approval(client)
    flow.drain()
    flow.answer(YES)
    client.pull(flow.reviews.name)[0].reject("the database is down")
    assert flow.drain().flow_status == "failed"
    if way == "redrive":
        client.redrive(flow.reviews.name)
    else:
        client.retry_flow(flow.uploads.name, flow.first)
    assert flow.verdicts() == [YES]


def test_a_drain_finds_a_question_behind_several_pages_of_steps(client):
    flow = Approval(client)
    parts, lasts = Queue(f"{flow.uploads.name}.parts", int), Queue(f"{flow.uploads.name}.lasts", str)
    handlers = Handlers()

    @handlers.on(flow.uploads)
    def split(job):
        parts.forward(job, range(1500))
        lasts.set_final_job(job, job.message)

    handlers.on(parts)(lambda _: None)
    handlers.on(lasts)(lambda job: flow.reviews.ask(job, job.message))
    handlers.on(flow.reviews)(flow.reviews.answer_of)
    flow.handlers = handlers
    assert flow.drain().succeeded == 1502
    assert flow.drain({flow.reviews: NO}).result == {"is_approved": False, "comment": ""}


def test_a_job_that_asks_and_forwards_to_the_same_topic_is_dead(client):
    flow, handlers = Approval(client), Handlers()

    @handlers.on(flow.uploads)
    def mix(job):
        job.forward(flow.reviews.name, ["plain"])
        flow.reviews.ask(job, job.message)

    handlers.drain(client)
    job = client.job(flow.uploads.name, flow.first)
    assert (job.status, "questions" in job.reason) == ("dead", True), job


def test_a_made_job_has_an_answer_or_has_timed_out():
    reviews = Question("reviews", str, Verdict, timeout_ms="3d")
    assert [reviews.answer_of(make_job("doc", queue=reviews, answer=each)) for each in (YES, None)] == [YES, None]
    with pytest.raises(ValueError, match="the answer is not a valid Verdict"):
        reviews.answer_of(make_job("doc", headers={"falconq-answer": '"yes"'}))
    reviews.ask(job := make_job("doc"), "draft")
    assert job.forwarded == ("reviews", ["draft"])


def test_a_question_needs_a_timeout():
    with pytest.raises(ValueError, match="above 0"):
        Question("reviews", str, bool, timeout_ms=0)
