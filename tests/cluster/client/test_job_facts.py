"""A job keeps its own facts wherever its message is, with the default retention and on a work queue."""

import asyncio
import itertools
import json
from datetime import timedelta
from urllib.parse import unquote
from urllib.request import Request, urlopen

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import (
    AsyncClient,
    Client,
    Completion,
    JobFailed,
    JobUnknown,
    NewMessage,
    NoResult,
    ProblemError,
    Progress,
    Reject,
    WaitTimeout,
)
from falconq_cluster.client.errors import LeaseLost, MessageNotFound, QuotaExceeded, TopicFull
from falconq_cluster.testing import make_job
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

LONG_MS = 3_600_000
MIB = 1024 * 1024
_numbers = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("facts")) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as opened:
        yield opened


@pytest.fixture(params=[{}, {"retention": {"acked": True}}], ids=["default", "work queue"])
def settings(request):
    return {"retry": {"minMs": LONG_MS, "maxMs": LONG_MS}, **request.param}


@pytest.fixture
def topic(client, settings):
    return client.put_topic(f"t{next(_numbers)}", settings).name


@pytest.fixture
def falconq(node):
    def run(*words, code=0):
        done = CliRunner().invoke(app, [*words, "--url", node.url], catch_exceptions=False)
        assert done.exit_code == code, done.output
        return " ".join(done.output.split())

    return run


def publish(client, topic, value=1, **options):
    return client.publish(topic, value, keep_outcome_ms=LONG_MS, **options).id


def take(client, topic, consumer="c"):
    [message] = client.pull(topic, consumer, wait_ms=10_000)
    return message


def let_retention_work(client, topic, *, left=0):
    """Returns whether the topic is a work queue, once its settled messages are gone."""
    is_work_queue = bool(client.topic(topic).settings["retention"].get("acked"))
    wait_for("settled messages are gone", lambda: not is_work_queue or client.topic(topic).stored_count == left)
    return is_work_queue


def is_known(client, topic, job_id):
    try:
        client.wait(topic, job_id)
    except JobUnknown:
        return False
    return True


def reject_all(client, topic, count, text="bad"):
    while count:
        pulled = client.pull(topic, "c", count=100, wait_ms=10_000)
        settled = client.settle(topic, "c", reject=[Reject(each.lease.id, text, text) for each in pulled])
        assert (bool(pulled), settled.failed) == (True, [])
        count -= settled.ok


def test_a_job_whose_second_step_is_dead_has_not_succeeded(client, topic, settings, falconq):
    later = client.put_topic(f"{topic}-later", settings).name
    job_id = publish(client, topic)
    client.forward(topic, "c", [take(client, topic).lease.id], later, ["a", "b"])
    take(client, later).ack(19.5)
    with pytest.raises(WaitTimeout, match=f"in topic {later} of job {job_id} .* waits for consumer c"):
        client.wait_for_steps(topic, job_id, timeout_s=0)
    second = take(client, later)
    second.reject("too dark")
    let_retention_work(client, later)

    assert client.wait(topic, job_id).forwarded.ids[1] == second.id
    assert client.job(later, second.id).forwarded_by.id == job_id
    assert "--steps" in falconq("wait", topic, job_id)
    with pytest.raises(JobFailed, match=f"step {second.id} .* is dead: too dark") as failure:
        client.wait_for_steps(topic, job_id)
    with pytest.raises(NoResult, match="dead"):
        _ = failure.value.steps.results
    assert json.loads(falconq("job", "show", topic, job_id, "--steps", "--json"))["status"] == "dead"
    assert f"{later} {second.id} {job_id} dead 1 too dark" in falconq("job", "show", topic, job_id, "--steps")
    falconq("wait", topic, job_id, "--steps", code=3)

    falconq("job", "retry", later, "c", second.id)
    take(client, later).ack(2)
    assert client.wait_for_steps(topic, job_id, result_type=float).results == [19.5, 2.0]
    assert falconq("wait", topic, job_id, "--steps") == "19.5 2"


def test_an_abandoned_job_is_no_success_and_an_audit_hides_no_result(client, topic, falconq):
    for name in ("exporter", "audit"):
        client.put_consumer(topic, name)
    good, bad = publish(client, topic), publish(client, topic)
    for each in client.pull(topic, "audit", count=2):
        each.ack(None)
    take(client, topic, "exporter").ack("file")
    take(client, topic, "exporter").nack(error="no disk")
    client.seek(topic, "exporter", "latest")
    let_retention_work(client, topic)
    assert client.wait(topic, good).result == "file"
    with pytest.raises(JobFailed, match="abandoned by consumer exporter"):
        client.wait(topic, bad)
    assert "exporter skipped (abandoned)" in falconq("job", "show", topic, bad)


def test_a_timeout_names_the_consumer_that_it_waited_for(client, topic, falconq):
    for name in ("debug", "c"):
        client.put_consumer(topic, name)
    job_id = publish(client, topic)
    take(client, topic).ack()
    with pytest.raises(WaitTimeout, match=r"waits for consumer debug, and has succeeded for consumer c; .*consumer="):
        client.wait(topic, job_id, timeout_s=0)
    assert "pass --consumer 'c'" in falconq("wait", topic, job_id, "--timeout", "200ms", code=1)


def test_an_ended_job_has_its_key_and_shows_its_message_or_its_absence(client, topic, falconq):
    done = publish(client, topic, None, partition_key="acme")
    dead = client.publish(topic, {"account": 7}, partition_key="acme", headers={"a": "b"}).id
    take(client, topic).nack(0, error="once")
    for each in client.pull(topic, "c", count=2, wait_ms=10_000):
        each.ack("file") if each.id == done else each.reject("bad")
    is_gone = let_retention_work(client, topic)

    job = client.job(topic, dead)
    assert (job.has_message, job.message, job.partition_key, job.headers) == (True, {"account": 7}, "acme", {"a": "b"})
    assert 'message {"account":7}' in falconq("job", "show", topic, dead)
    job = client.wait(topic, done)
    assert (job.has_message, job.partition_key, job.tries, job.earlier_error) == (not is_gone, "acme", 2, "once")
    assert ("message none is shown" if is_gone else "message null") in falconq("job", "show", topic, done)
    [listed] = client.jobs(topic, "c", "acked", partition_key="acme")
    assert (listed.job_id, listed.duration_ms, listed.has_message) == (done, job.duration_ms, not is_gone)
    shown = falconq("job", "list", topic, "c", "--status", "acked")
    assert shown.endswith("(no longer stored)" if is_gone else "null")


def test_a_seek_changes_no_job_that_it_does_not_deliver(client, topic):
    client.publish(topic, "slow")
    job_id = client.publish(topic, "bad").id
    take(client, topic)
    take(client, topic).reject("bad")
    is_gone = let_retention_work(client, topic, left=1)
    client.seek(topic, "c", "earliest")
    if is_gone:
        assert client.job(topic, job_id).status == "dead"
        assert client.retry_jobs(topic, "c", [job_id], status="dead").count == 1
        return
    for each in client.pull(topic, "c", count=2):
        each.ack()
    client.seek(topic, "c", "latest")
    assert client.job(topic, job_id).status in ("acked", "unknown")
    assert client.retry_jobs(topic, "c", [job_id], status="dead").count == 0


def test_one_id_holds_through_retries_and_a_reader_of_dead_letters(client, topic):
    job_id = client.publish(topic, 1).id
    for _ in range(2):
        message = take(client, topic)
        message.reject("bad")
        [letter] = client.dead_letters(topic).dead_letters
        read = take(client, f"{topic}.dead", "alerts")
        read.ack()
        assert {message.job_id, letter.job_id, read.job_id} == {job_id}
        assert client.retry_jobs(topic, "c", [job_id]).count == 1
    let_retention_work(client, topic, left=1)
    client.cancel_message(topic, job_id)
    assert client.pull(topic, "c") == []


def test_a_retry_of_large_and_small_dead_jobs_keeps_their_order(client, topic):
    client.put_consumer(topic, "c", {"ordering": "key"})
    ids = [client.publish(topic, "x" * (100 if n % 2 else 100_000), partition_key="k").id for n in range(60)]
    reject_all(client, topic, len(ids))
    listed = [each.id for each in client.jobs(topic, "c", "dead")]
    assert client.retry_jobs(topic, "c", listed).count == len(ids)
    seen = []
    while len(seen) < len(ids):
        pulled = client.pull(topic, "c", count=100, wait_ms=10_000)
        client.settle(topic, "c", ack=[each.lease.id for each in pulled])
        seen += [each.job_id for each in pulled]
    assert seen == ids


def test_results_count_toward_the_limit_are_shown_and_can_be_deleted(client, topic, settings, falconq):
    client.put_topic(topic, {"retention": {**settings.get("retention", {}), "bytes": MIB}, "overflow": "reject"})
    ids = [each.id for each in client.publish_batch(topic, [NewMessage(1, keep_outcome_ms=LONG_MS)] * 40)]
    for each in client.pull(topic, "c", count=40):
        client.settle(topic, "c", complete=[Completion(each.lease.id, "x" * 60_000)])
    let_retention_work(client, topic)
    size = client.topic(topic).outcome_bytes
    assert 0.9 * MIB < size < MIB + 64 * 1024
    assert f" {size} " in falconq("topic", "list")
    assert "retention" in client.wait(topic, ids[-1]).result_error
    with pytest.raises(TopicFull):
        publish(client.within(1), topic, "x" * 60_000)
    wait_for("finished messages have given way", lambda: client.topic(topic).stored_count == 0)

    falconq("topic", "delete-outcomes", topic, "--yes")
    wait_for("the outcomes are gone", lambda: client.topic(topic).outcome_bytes == 0)
    publish(client, topic, "x" * 60_000)
    # A job stops counting one entry before it is forgotten.
    wait_for("the job is forgotten", lambda: not is_known(client, topic, ids[0]))


def test_a_job_that_its_topic_still_stores_has_no_result_once_the_outcomes_are_deleted(client, falconq):
    topic = client.put_topic(f"t{next(_numbers)}").name
    job_id = publish(client, topic)
    take(client, topic).ack("x" * 60_000)
    falconq("topic", "delete-outcomes", topic, "--yes")
    wait_for("the result is gone", lambda: client.topic(topic).outcome_bytes < 10_000)
    with pytest.raises(NoResult):
        _ = client.wait(topic, job_id).result


def test_dead_letters_that_are_deleted_by_id_stop_counting(client, topic):
    client.publish_batch(topic, ["x" * 10_000] * 60)
    reject_all(client, topic, 60)
    assert client.delete_dead_letters(topic, [each.id for each in client.dead_letters(topic).dead_letters]).count == 60
    wait_for("their room is free", lambda: client.topic(f"{topic}.dead").stored_bytes < 10_000)


@pytest.mark.parametrize("keep_ms", [None, LONG_MS])
def test_the_histories_of_dead_jobs_count_toward_the_quota(client, topic, keep_ms):
    client.put_topic(topic, {"quotas": {"storedBytes": 200_000}})
    client.publish_batch(topic, [NewMessage(1, keep_outcome_ms=keep_ms)] * 200)
    reject_all(client, topic, 200, "x" * 1000)
    assert client.topic(topic).outcome_bytes > 200_000
    with pytest.raises(QuotaExceeded):
        client.within(0.9).publish(topic, 1)
    client.purge_dead_letters(topic)
    if not let_retention_work(client, topic):
        client.purge_topic(topic)  # A history stays while its message does.
    client.delete_outcomes(topic)
    wait_for("the histories are gone", lambda: client.topic(topic).outcome_bytes < 50_000)


def test_a_job_that_expires_after_a_failure_keeps_its_error(client, topic):
    pulled = []
    while not pulled:  # On a busy machine, a job can expire before its first try.
        job_id = publish(client, topic, ttl_ms=1000)
        pulled = client.pull(topic, "c")
    pulled[0].nack(error="no disk")
    with pytest.raises(JobFailed, match="has expired; its last error was: no disk") as failure:
        client.wait(topic, job_id)
    assert failure.value.job.tries == 1


def test_a_schedule_keeps_the_outcomes_of_its_runs(client, topic, falconq):
    falconq("schedule", "set", topic, "s", "1", "--every", "1d", "--keep-outcome", "1h")
    wanted = {"topics": {topic: {"schedules": {"s": {"message": 1, "everyMs": "1d", "keepOutcomeMs": "1h"}}}}}
    assert client.apply(wanted) == []
    run = client.run_schedule(topic, "s")
    take(client, topic).ack("report")
    let_retention_work(client, topic)
    assert (run.keep_outcome_ms, client.wait(topic, run.last_run.id).result) == (LONG_MS, "report")


def test_keys_whose_jobs_all_wait_for_a_retry_are_listed(client, topic, falconq):
    client.put_topic(topic, {"fairness": "key"})
    client.publish_batch(topic, [NewMessage(1, partition_key="acme")] * 3)
    for _ in range(3):
        take(client, topic).nack()
    [key] = client.keys(topic, "c", fresh=True).keys
    assert (key.partition_key, key.waiting, key.retrying, key.waits_for) == ("acme", 0, 3, "retry")
    assert "acme 0 0 3" in falconq("consumer", "keys", topic, "c")


def test_a_loop_that_pulls_resumes_at_its_progress_and_learns_of_a_cancellation(client, topic, falconq):
    job_id = publish(client, topic)
    first = take(client, topic)
    first.set_progress({"page": 3})
    first.nack(0)
    second = take(client, topic)
    assert (second.progress, second.is_cancelled) == ({"page": 3}, False)
    with pytest.raises(LeaseLost):
        first.set_progress(4)

    falconq("job", "cancel", topic, "c", job_id)
    assert '{"page":3} (cancel requested)' in falconq("job", "list", topic, "c", "--status", "running")
    assert client.settle(topic, "c", progress=[Progress(second.lease.id, 4)]).cancelled == [second.lease.id]
    second.extend()
    assert second.is_cancelled
    second.release()
    let_retention_work(client, topic)
    with pytest.raises(JobFailed, match="was cancelled") as failure:
        client.wait(topic, job_id)
    assert (failure.value.job.progress, client.dead_letters(topic).dead_letters) == (4, [])


def test_a_raw_pull_and_a_cloud_event_have_the_progress_of_an_earlier_try(node, client, topic):
    def pull(media_type):
        url, headers = f"{node.url}/v1/topics/{topic}/consumers/c/pull", {"Accept": media_type}
        with urlopen(Request(url, method="POST", headers=headers)) as response:
            return response.headers, response.read()

    publish(client, topic)
    first = take(client, topic)
    first.set_progress({"page": 3})
    first.nack(0)
    headers, _ = pull("application/octet-stream")
    client.settle(topic, "c", release=[headers["FalconQ-Lease"]])
    [event] = json.loads(pull("application/cloudevents-batch+json")[1])
    assert json.loads(unquote(headers["FalconQ-Progress"])) == json.loads(event["falconqprogress"]) == {"page": 3}


async def test_the_asynchronous_client_does_the_same(node, topic):
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        job_id = (await client.publish(topic, 1, keep_outcome_ms=LONG_MS)).id
        waiting = asyncio.create_task(client.wait_for_steps(topic, job_id))
        [message] = await client.pull(topic, "c")
        await client.cancel_jobs(topic, "c", [job_id])
        await message.set_progress(1)
        [step] = (await client.steps(topic, job_id)).steps
        assert (message.is_cancelled, step.cancel_requested, step.progress) == (True, True, 1)
        await message.ack("done anyway")
        assert (await waiting).results == ["done anyway"]
        with pytest.raises(MessageNotFound):
            await client.steps(topic, "999999.0")


def test_a_unique_job_is_replaced_found_and_cancelled_by_any_key(client, topic):
    key = "a/../b é&?"
    first = client.publish(topic, 1, unique_key=key)
    second = client.publish(topic, 2, unique_key=key, if_waiting="replace", replace_within_ms=timedelta(minutes=1))
    [third] = client.publish_batch(topic, [NewMessage(3, unique_key=key)])
    assert [(each.id, each.unique) for each in (second, third)] == [(first.id, "replaced"), (first.id, "kept")]
    job = client.unique_job(topic, key)
    assert (job.id, job.message, job.unique_key) == (first.id, 2, key)
    client.cancel_unique_job(topic, key)
    assert client.pull(topic, "c") == []
    with pytest.raises(MessageNotFound):
        client.unique_job(topic, "another")
    with pytest.raises(MessageNotFound):
        client.cancel_unique_job(topic, "another")


async def test_a_producer_leaves_the_last_content_of_each_unique_key(node, topic):
    async with AsyncClient(node.url) as client:
        async with client.producer(topic) as producer:
            await producer.publish("plain")
            for number in range(6):
                await producer.publish(number, unique_key=number % 2, if_waiting="replace")
        pulled = await client.pull(topic, "c", count=10)
    assert [(each.unique_key, each.message) for each in pulled] == [(None, "plain"), ("0", 4), ("1", 5)]


def test_the_command_line_publishes_finds_and_cancels_unique_jobs(client, topic, falconq, tmp_path):
    lines = tmp_path / "lines"
    lines.write_text("".join(json.dumps({"message": number, "uniqueKey": "k"}) + "\n" for number in range(3)))
    falconq("publish", topic, "-f", str(lines), "--batch", "--if-waiting", "replace", "--replace-within", "1m")
    job = client.unique_job(topic, "k")
    assert f"kept the waiting job {job.id}" in falconq("publish", topic, "9", "--unique-key", "k")
    assert json.loads(falconq("job", "show", topic, "--unique-key", "k", "--json"))["message"] == 2
    assert "--unique-key" in falconq("publish", topic, "9", "--if-waiting", "keep", code=65)
    falconq("job", "cancel", topic, "c", "--unique-key", "k", code=2)
    falconq("job", "cancel", topic, "--unique-key", "k")
    assert client.pull(topic, "c") == []


def test_a_schedule_and_a_forward_refuse_a_unique_key(client, topic):
    new = NewMessage(1, unique_key="k")
    with pytest.raises(ProblemError, match="uniqueKey"):
        client.put_schedule(topic, "s", new, every_ms=LONG_MS)
    with pytest.raises(ValueError, match="unique_key"):
        make_job(1).forward(topic, [new])
