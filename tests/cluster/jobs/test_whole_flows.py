"""On a real node, a flow is one thing for its key, its schedule, its operator and the code that hears of failures."""

import json
import re

import pytest
from urllib3 import HTTPResponse

from falconq_cluster.cli.shell.output import EXIT_REFUSED
from falconq_cluster.client import Client, Handlers, NoResult, Queue, RejectMessage
from falconq_cluster.client.errors import AmbiguousKey, Forbidden, PreconditionFailed, QuotaExceeded
from falconq_cluster.testing import drain_flow, make_job
from tests.cluster.jobs.documents import YES, Document, Service
from tests.cluster.support.harness import Cluster
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "the-admin-token-of-these-tests"
EMPTY = [("acme", "a -", "it is empty")]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as made:
        yield made


@pytest.fixture
def service(client):
    return Service(client)


@pytest.fixture
def falconq(node):
    def run(*words, exit_code=0):
        done = Cluster.cli(*words, "--url", node.url, token=ADMIN)
        assert done.returncode == exit_code, done
        return re.sub(" +", " ", done.stdout + done.stderr)

    return run


def test_a_document_that_is_published_again_after_a_failure_gets_one_verdict(client, service):
    service.upload("acme", "7", "a broken")
    assert len(service.drain()) == 1
    service.bad_words.clear()
    service.upload("acme", "7", "a broken")
    assert service.drain() == []
    client.redrive(service.chunks.name)
    assert service.drain() == []
    assert len(list(client.jobs(service.reviews.name, status="delayed"))) == 1
    service.approve("7")
    assert service.drain() == [("acme", "a broken", "approved")]


def test_a_double_click_while_the_first_job_runs_gets_one_verdict(client, service):
    first = service.upload("acme", "7", "a b")
    worker = client.worker(service.uploads.name, message_type=Document, concurrency=1)
    ids = []

    @worker.handler
    def split(job):
        if job.id == first:
            ids.append(service.upload("acme", "7", "a b"))
        service.split(job)

    worker.drain()
    assert service.drain() == []
    service.approve("7")
    assert service.drain() == [("acme", "a b", "approved")]
    assert list(client.jobs(service.reviews.name, status="delayed")) == []
    assert service.uploads.flow_progress(client, ids[0]).result == "approved"


def test_a_change_waits_behind_its_flow_and_one_drain_runs_both(client, service, falconq, tmp_path):
    service.upload("acme", "7", "draft")
    service.drain()
    later = service.upload("acme", "7", "second draft")
    assert service.upload("acme", "7", "final") == later
    assert service.uploads.job(client, later).awaits == "flow"
    assert [each.topic for each in service.progress("7").open_questions] == [service.reviews.name]
    shown = falconq("job", "show", service.uploads.name, "--unique-key", "7")
    assert re.search("waits for an answer\n.*waits for the flow that holds its unique key", shown, re.DOTALL)
    falconq("topic", "export", service.uploads.name, str(tmp_path / "exported"))
    exported = json.loads((tmp_path / "exported/messages.jsonl").read_text())
    assert (exported["uniqueKey"], exported["onFailure"]) == ("7", service.failures.name)

    service.approve("7")
    assert service.drain() == [("acme", "draft", "approved")]
    with pytest.raises(AmbiguousKey, match=f"passed to job {later}"):
        service.approve("7")  # This could be the second click of the first approval.
    assert len(service.progress("7").open_questions) == 1
    service.reviews.answer(client, YES, to=service.uploads, job_id=later)
    assert service.drain() == [("acme", "final", "approved")]


def test_a_mistyped_answer_reopens_its_question(client, service, falconq):
    first = service.upload("acme", "7", "a")
    service.drain()
    client.answer_flow(service.uploads.name, first, question_topic=service.reviews.name, answer={"is_aproved": True})
    assert service.handlers.drain(client) == 0
    [question] = service.progress("7").open_questions
    assert "is_approved" in question.error
    assert "asked again the answer is not a valid Verdict" in falconq("job", "show", service.uploads.name, first)
    assert service.approve("7")
    assert service.drain() == [("acme", "a", "approved")]


def test_after_an_answer_that_cannot_be_read_the_timeout_runs_the_handler_without_one(client, service):
    first = service.upload("acme", "7", "a")
    service.drain()
    client.answer_flow(service.uploads.name, first, question_topic=service.reviews.name, answer="yes")
    service.drain()
    client.change_message(service.reviews.name, service.progress("7").open_questions[0].id, delay_ms=0)
    assert service.drain() == [("acme", "a", "timed out")]


def test_the_commands_show_retry_and_cancel_a_whole_flow(client, service, falconq):
    topic, by_key = service.uploads.name, ("--unique-key", "7", "--key", "acme")
    first = service.upload("acme", "7", "a -")
    service.upload("birch", "7", "b")
    assert service.drain() == EMPTY
    shown = falconq("job", "show", topic, *by_key)
    assert re.match(rf"flow failed\ncause job \S+ in topic {topic}.chunks is dead: it is empty\n", shown)
    assert json.loads(falconq("job", "show", topic, first, "--json"))["flow"]["flowStatus"] == "failed"
    for naming in (by_key, (first,)):
        assert falconq("job", "retry", topic, *naming).startswith("retried 1 job\n")
        assert service.drain() == EMPTY

    of_birch = "--unique-key", "7", "--key", "birch"
    assert "has no dead job" in falconq("job", "retry", topic, *of_birch, exit_code=EXIT_REFUSED)
    assert falconq("job", "cancel", topic, *of_birch) == "cancelled 1 job with its 3 steps\n"
    assert falconq("job", "cancel", topic, first).startswith("cancelled 1 job")
    assert [each.flow_status for each in service.uploads.flows(client)] == ["cancelled"] * 2
    assert service.drain() == []
    with pytest.raises(PreconditionFailed):
        service.approve("7", "birch")


def test_a_final_job_behind_a_step_that_can_never_succeed_is_started_by_hand(client, falconq):
    orders, items, invoices = (
        Queue("orders", int, keep_outcome_ms="1h"),
        Queue("items", int),
        Queue("invoices", int, str),
    )
    handlers = Handlers()

    @handlers.on(orders)
    def split(job):
        items.forward(job, [1, 2])
        invoices.set_final_job(job, job.message)

    handlers.on(items)(lambda job: RejectMessage("it is sold out") if job.message == 2 else None)
    handlers.on(invoices)(lambda job: ", ".join(each.failure or "shipped" for each in job.steps()))
    first = orders.publish(client, 7).id
    assert drain_flow(client, orders, first, handlers).flow_status == "failed"
    final = orders.job(client, first).final_job.id
    falconq("job", "retry", invoices.name, final)
    assert handlers.drain(client) == 1
    assert invoices.job(client, final).result == "shipped, it is sold out"


def test_a_step_that_returns_a_response_object_runs_once_and_its_flow_succeeds(client, falconq):
    refunds = Queue("signups.refunds", int)
    mails = Queue("mails", int)
    orders = Queue("signups", int, keep_outcome_ms="1h", on_failure=refunds)
    handlers = Handlers()
    sent = []
    handlers.on(orders)(lambda job: mails.forward(job, [job.message]))

    @handlers.on(mails)
    def send(job):
        sent.append(job.message)
        return HTTPResponse(status=202)

    first = orders.publish(client, 7).id
    flow = drain_flow(client, orders, first, handlers)
    assert (flow.flow_status, sent, orders.retry_flow(client, first).count) == ("succeeded", [7], 0)
    assert client.pull(refunds.name) == []
    with pytest.raises(NoResult, match="HTTPResponse"):
        _ = flow.result
    with pytest.raises(NoResult, match="HTTPResponse"):
        _ = client.wait_for_steps(orders.name, first).results
    assert "HTTPResponse" in falconq("job", "show", orders.name, first)
    assert "the result could not be sent" in falconq("job", "show", orders.name, first, "--steps")


def test_a_schedule_of_a_topic_file_waits_for_its_steps_and_reports_its_failure(client, falconq, tmp_path):
    schedule = {"everyMs": 1000, "skipIfUnsettled": True, "message": "night"}
    reported = {"cron": "0 3 1 1 *", "message": "year", "onFailure": "years.failures"}
    topics = {"nights": {"schedules": {"index": schedule}}, "years": {"schedules": {"close": reported}}}
    (file := tmp_path / "topics.yaml").write_text(json.dumps({"topics": topics}))
    assert client.apply(file)
    assert not client.apply(file)
    [job] = client.pull("nights", "c", wait_ms="20s")
    client.forward("nights", "c", [job.lease.id], "nights.documents", [1])
    skipped_count = client.schedule("nights", "index").runs["skipped"]
    wait_for("runs are skipped", lambda: client.schedule("nights", "index").runs["skipped"] >= skipped_count + 2)
    assert client.schedule("nights", "index").runs["published"] == 1
    client.delete_schedule("nights", "index")

    client.run_schedule("years", "close")
    client.pull("years", "c", wait_ms="20s")[0].reject("the books are open")
    assert [each.message for each in client.pull("years.failures", "c", wait_ms="20s")] == ["year"]


@pytest.mark.parametrize("batch_size", [1, 64])
def test_one_bad_item_kills_no_other_job_of_its_batch(client, service, batch_size):
    client.put_consumer(service.chunks.name, {"batchSize": batch_size})
    service.chunks.publish_batch(client, [*map(str, range(63)), "broken"], partition_key="acme")
    service.drain()
    assert [each.message for each in service.chunks.jobs(client, status="dead")] == ["broken"]
    assert [len(words) for _, words in service.batches if "broken" in words] == [64, 32, 16, 1]


def test_the_node_halves_a_batch_of_retries_so_that_each_call_still_counts_once(client, service):
    topic = service.chunks.name
    client.put_consumer(topic, "c", {"batchSize": 8})
    service.chunks.publish_batch(client, map(str, range(8)), partition_key="acme")
    for expected in ([8], [4, 4], [2] * 4, [1] * 8):
        pulls = [client.pull(topic, "c", count=8, wait_ms="20s") for _ in expected]
        assert list(map(len, pulls)) == expected
        for job in (job for jobs in pulls for job in jobs):
            job.nack()


def test_the_role_limit_changes_plans_within_its_quota_and_nothing_else(node, client, service):
    topic = service.chunks.name
    token = client.create_token(topic, [f"limit:{topic}"], quotas={"storedBytes": 2000}).token
    with Client(node.url, token=token, timeout_s=1) as web:
        for number in range(5):
            web.limit_key(topic, f"customer{number}", max_in_flight=2)
        with pytest.raises(QuotaExceeded):
            web.limit_key(topic, "one more", max_in_flight=2)
        assert web.limit_key(topic, "customer0", max_in_flight=6).max_in_flight == 6
        web.limit_key(topic, "customer1")
        assert len(web.key_limits(topic).limits) == 4
        with pytest.raises(Forbidden):
            web.delete_topic(topic)
        with pytest.raises(Forbidden):
            web.limit_key("other", "acme", max_in_flight=2)


def test_steps_belong_to_their_customer_unless_they_are_told_otherwise(client):
    firsts, steps, handlers = Queue("firsts", int), Queue("firsts.steps", str), Handlers()

    @handlers.on(firsts)
    def split(job):
        steps.forward(job, ["inherited"])
        steps.forward(job, ["kept"], keep_key=True)
        steps.forward(job, ["free"], keep_key=False)
        steps.forward(job, ["own"], partition_key="birch")

    firsts.publish(client, 1, partition_key="acme")
    handlers.drain(client)
    keys = {job.message: job.partition_key for job in client.pull(steps.name, "c", count=4)}
    assert keys == {"inherited": "acme", "kept": "acme", "free": None, "own": "birch"}


def test_a_test_makes_the_job_of_a_failure_and_answers_by_customer(client, service):
    service.report(make_job(Document("acme", "7", "a"), queue=service.failures, cause=RejectMessage("it is empty")))
    assert service.states == [(None, "a", "it is empty")]
    with pytest.raises(AttributeError, match="has no cause"):
        service.report(make_job(Document("acme", "7", "a")))
    for customer in ("acme", "birch"):
        service.upload(customer, "7", "a")
    naming = {"unique_key": "7", "partition_key": "birch", "answers": {service.reviews: YES}}
    assert drain_flow(client, service.uploads, service.handlers, **naming).result == "approved"
    assert service.progress("7", "acme").flow_status == "running"
