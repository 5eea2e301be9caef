"""A job is followed from its publish to its result, with both clients and with the commands."""

import asyncio
import itertools
import json
import pickle
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import msgspec
import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.cli.shell.output import EXIT_NOTHING
from falconq_cluster.client import (
    AsyncClient,
    Client,
    Completion,
    JobFailed,
    JobUnknown,
    Nack,
    NewMessage,
    NoResult,
    WaitTimeout,
)
from falconq_cluster.client.calls.dead_letters import redrive_one
from falconq_cluster.client.errors import BadRequest
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

LONG_MS = 3_600_000
_numbers = itertools.count()


@dataclass
class Export:
    rows: int


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    # The client must find out that it may wait and send less than usual.
    with single_node(tmp_path_factory.mktemp("jobs"), long_poll_ms_max=5_000, body_bytes_max=100_000) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as opened:
        yield opened


@pytest.fixture
def topic(client):
    name = f"t{next(_numbers)}"
    client.put_topic(name, {"retry": {"minMs": LONG_MS, "maxMs": LONG_MS}})
    return name


@pytest.fixture
def falconq(node):
    def run(*words, code=0):
        done = CliRunner().invoke(app, [*words, "--url", node.url], catch_exceptions=False)
        assert done.exit_code == code, done.output
        return done

    return run


def publish(client, topic, *values, **options):
    messages = [NewMessage(each, keep_outcome_ms=LONG_MS, **options) for each in values]
    return [each.id for each in client.publish_batch(topic, messages)]


def drain(client, topic, handler, consumer="c", **options):
    worker = client.worker(topic, consumer, **options)
    worker.handler(handler)
    return worker.drain()


def fail(job):
    raise ValueError(f"no {job.message}\x1b[2J")


def test_a_result_is_decoded_into_its_type(client, topic):
    [job_id] = publish(client, topic, 3)
    drain(client, topic, lambda job: Export(job.message))
    assert client.wait(topic, job_id).result == {"rows": 3}
    job = client.wait(topic, job_id, result_type=Export)
    assert (job.result, job.consumers[0].result, job.message, job.tries) == (Export(3), Export(3), 3, 1)
    with pytest.raises(NoResult, match="not a valid int"):
        _ = client.wait(topic, job_id, result_type=int).result


async def test_callers_that_wait_before_any_worker_has_started_get_their_own_results(node, topic):
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        ids = [(await client.publish(topic, number, keep_outcome_ms=LONG_MS)).id for number in range(6)]
        waits = asyncio.gather(*(client.wait(topic, each, consumer=name) for each in ids for name in (None, "c")))
        with pytest.raises(WaitTimeout, match="no consumer"):
            await client.wait(topic, ids[0], timeout_s=0.1, consumer="c")
        worker = client.worker(topic, "c")

        @worker.middleware
        async def forgetful(job, handle):
            await handle(job)

        @worker.handler
        async def square(job):
            return job.message**2

        await worker.drain()
        assert [job.result for job in await waits] == [number**2 for number in range(6) for _ in range(2)]
        assert [each async for each in client.jobs(topic, "c", "waiting")] == []


def test_middleware_replaces_a_result_only_by_returning_one(client, topic):
    ids = publish(client, topic, "kept", "replaced")
    worker = client.worker(topic, "c")
    worker.handler(lambda job: job.message)
    worker.middleware(lambda job, handle: "other" if handle(job) == "replaced" else None)
    worker.drain()
    assert [client.wait(topic, each).result for each in ids] == ["kept", "other"]


def test_a_batch_handler_gives_each_job_its_result(client, topic):
    ids = publish(client, topic, 1, 2, 3)
    worker = client.worker(topic, "c", batch=10)

    @worker.handler
    def handle(jobs):
        jobs[0].set_result(-1)
        return [None, -2, None]

    worker.drain()
    assert [client.wait(topic, each).result for each in ids] == [-1, -2, None]


def test_results_of_several_consumers_are_not_taken_for_one(client, topic, falconq):
    [job_id] = publish(client, topic, 1)
    for name, result in (("a", False), ("b", msgspec.Raw(b"19.90"))):
        client.pull(topic, name)[0].ack(result)
    with pytest.raises(NoResult, match="name one of them: a, b"):
        _ = client.wait(topic, job_id).result
    assert client.wait(topic, job_id, consumer="a").result is False
    assert falconq("wait", topic, job_id, code=4).stdout == ""
    assert falconq("wait", topic, job_id, "--consumer", "b").stdout == "19.90\n"


def test_a_result_that_the_node_refuses_costs_no_other_result_and_no_second_run(client, topic):
    deep = []
    for _ in range(300):
        deep = [deep]
    results = ["x" * 60_000, deep, "y" * 60_000, "z" * 150_000, msgspec.Raw(b'"\xff"'), "last"]
    ids = publish(client, topic, *range(len(results)))
    assert drain(client, topic, lambda job: results[job.message]) == len(results)
    jobs = [client.wait(topic, each, timeout_s=0) for each in ids]
    assert [job.result for job in jobs if not job.result_error] == [results[0], results[2], "last"]
    assert {job.tries for job in jobs} == {1}


REFUSED = ["x" * 150_000, json.loads("[" * 62 + "]" * 62), msgspec.Raw(b'{"a":1,"a":2}'), msgspec.Raw(b'"\xff"')]


async def test_a_pulled_message_is_acknowledged_whatever_its_result(client, node, topic, falconq):
    ids = publish(client, topic, *range(2 * len(REFUSED) + 1))
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as other:
        for result in REFUSED:
            client.pull(topic, "c")[0].ack(result)
            await (await other.pull(topic, "c"))[0].ack(result)
    ack = "ack", topic, "c", client.pull(topic, "c")[0].lease.id, "--result"
    assert "--text" not in falconq(*ack, '{"broken', code=2).stderr
    assert "no result is stored" in falconq(*ack, json.dumps(REFUSED[1])).stderr
    assert [bool(client.wait(topic, each, timeout_s=0).result_error) for each in ids] == [True] * len(ids)


def test_a_settlement_that_is_refused_for_its_results_is_sent_in_parts(client, topic):
    results = ["a" * 60_000, *REFUSED, "b" * 60_000, "c" * 60_000]
    *ids, failing, _ = publish(client, topic, *range(len(results) + 2))
    *leases, nacked, lost = (each.lease.id for each in client.pull(topic, "c", count=400))
    client.settle(topic, "c", ack=[lost])
    complete = list(map(Completion, leases, results))
    with pytest.raises(BadRequest, match="delayMs"):
        client.settle(topic, "c", complete=[Completion(leases[0], 1)], nack=[Nack(nacked, 10**12)])
    settled = client.settle(topic, "c", complete=complete, ack=[lost], nack=[Nack(nacked)])
    assert (settled.ok, [each.id for each in settled.failed]) == (len(results) + 1, [lost])
    jobs = [client.wait(topic, each, timeout_s=0) for each in ids]
    assert [job.result[0] for job in jobs if not job.result_error] == ["a", "b", "c"]
    assert client.job(topic, failing).status == "retrying"


def test_a_result_can_not_fail_its_job_unless_it_stands_for_work_that_never_ran(client, topic):
    class Exiting(dict):
        def items(self):
            sys.exit(1)

    results = [Exiting(a=1), (print(each) for each in "ab")]
    exiting, lazy = publish(client, topic, 0, 1)
    assert drain(client, topic, lambda job: results[job.message]) == 1
    assert client.wait(topic, exiting, timeout_s=0).result_error
    assert "generator never ran" in client.job(topic, lazy).error


def test_an_action_on_a_selection_leaves_the_jobs_whose_status_has_changed(client, topic, falconq, monkeypatch):
    given_up, started, _ = publish(client, topic, 1, 2, 3)
    drain(client, topic, fail)

    def act_while_asked(verb, change):
        monkeypatch.setattr("falconq_cluster.cli.jobs.jobs.confirm", lambda *_, **__: change())
        return falconq("job", verb, topic, "c", "--status", "retrying", code=65)

    def start():
        client.retry_jobs(topic, "c", [started])
        client.pull(topic, "c")

    assert act_while_asked("retry", lambda: client.give_up_jobs(topic, "c", [given_up])).stdout == "retried 2 jobs\n"
    drain(client, topic, fail)
    assert act_while_asked("give-up", start).stdout == "gave up 1 job\n"
    assert [client.job(topic, each).status for each in (given_up, started)] == ["dead", "running"]


def test_an_empty_error_filter_does_not_select_everything(client, topic, falconq):
    publish(client, topic, 1)
    client.pull(topic, "c")[0].reject("bad")
    for words in (("dlq", "delete", topic, "--yes"), ("dlq", "redrive", topic)):
        falconq(*words, "--error", "", code=2)
    for verb in ("retry", "give-up"):
        falconq("job", verb, topic, "c", "--status", "dead", "--error", "", "--yes", code=2)
    with pytest.raises(BadRequest, match="empty"):
        client.dead_letters(topic, error="")
    with pytest.raises(BadRequest, match="empty"):
        list(client.jobs(topic, "c", "dead", error=""))
    assert len(client.dead_letters(topic).dead_letters) == 1


def test_a_wait_says_how_the_job_has_failed(client, topic):
    [job_id] = publish(client, topic, "luck")
    drain(client, topic, fail)
    with pytest.raises(TimeoutError, match=r"still retrying.*no luck") as timeout:
        client.wait(topic, job_id, timeout_s=0)
    assert timeout.value.job.next_try_at
    assert client.give_up_jobs(topic, "c", [job_id], reason="hopeless").count == 1
    with pytest.raises(JobFailed, match="hopeless") as failure:
        client.wait(topic, job_id)
    copy = pickle.loads(pickle.dumps(failure.value))
    assert (copy.status, copy.reason, copy.error[:19]) == ("dead", "hopeless", "ValueError: no luck")
    assert "in fail" in copy.traceback
    assert client.retry_jobs(topic, "c", [job_id]).count == 1
    drain(client, topic, lambda _: "better")
    assert client.wait(topic, job_id).result == "better"


def test_a_job_that_was_removed_has_failed_and_one_that_is_not_known_has_not(client, topic, falconq):
    # An expired message stays stored while a consumer has yet to reach it, and the topic has no cancelled ones.
    client.put_consumer(topic, "c")
    client.publish(topic, "waits")
    [cancelled], [expired] = publish(client, topic, 1), publish(client, topic, 2, ttl_ms=1)
    forgotten, plain_expired = client.publish(topic, 3).id, client.publish(topic, 4, ttl_ms=1).id

    def failure_of(job_id):
        with pytest.raises(JobFailed) as failure:
            client.wait(topic, job_id)
        return failure.value.status

    assert failure_of(plain_expired) == "expired"
    client.cancel_message(topic, cancelled)
    client.cancel_message(topic, forgotten)
    assert (failure_of(cancelled), failure_of(expired)) == ("cancelled", "expired")
    for name in (topic, "missing"):
        with pytest.raises(JobUnknown):
            client.wait(name, forgotten)
    falconq("wait", topic, cancelled, code=3)
    falconq("wait", topic, forgotten, code=75)


def test_more_jobs_than_a_page_or_a_request_holds_are_listed_and_retried(client, topic):
    ids = publish(client, topic, *range(450), partition_key="acme")
    publish(client, topic, "other", partition_key="birch")
    while pulled := client.pull(topic, "c", count=400):
        client.settle(topic, "c", nack=[Nack(each.lease.id, error="down") for each in pulled])
    listed = [job.id for job in client.jobs(topic, "c", "retrying", partition_key="acme")]
    assert sorted(listed) == sorted(ids)
    changed = client.retry_jobs(topic, "c", [*listed, "1.999"])
    assert (changed.count, [each.id for each in changed.failed]) == (450, ["1.999"])
    assert drain(client, topic, lambda _: None) == 450


def test_the_commands_show_why_a_job_fails_and_retry_it(client, topic, falconq):
    job_id = falconq("publish", topic, "luck", "--key", "acme", "--keep-outcome", "1h").stdout.split()[1]
    drain(client, topic, fail)
    falconq("wait", topic, job_id, "--timeout", "0.1", code=1)
    explained = falconq("job", "show", topic, job_id).stdout
    assert all(each in explained for each in ("retrying", "ValueError: no luck", "in fail")), explained
    assert "delayed" not in explained
    last_error = falconq("consumer", "show", topic, "c").stdout.splitlines()[-1]
    assert all(each in last_error for each in ("ValueError: no luck", job_id)), last_error
    assert job_id in falconq("job", "list", topic, "c", "--key", "acme").stdout
    assert json.loads(falconq("job", "list", topic, "c", "--json").stdout)["message"] == "luck"
    falconq("job", "give-up", topic, "c", job_id, "--reason", "\x1b[2Jhopeless")
    failed = falconq("wait", topic, job_id, "--json", code=3)
    assert "result" not in json.loads(failed.stdout)
    assert "in fail" in failed.stderr
    assert "\x1b" not in failed.output + falconq("job", "show", topic, job_id).output
    falconq("job", "retry", topic, "c", code=2)
    assert falconq("job", "retry", topic, "c", "--status", "dead", "--yes").stdout == "retried 1 job\n"
    [pulled] = client.pull(topic, "c")
    assert job_id in falconq("job", "retry", topic, "c", job_id, code=65).stderr
    falconq("ack", topic, "c", pulled.lease.id, "--result", '{"price": 19.90}')
    assert falconq("wait", topic, job_id).stdout == '{"price":19.90}\n'


def test_one_command_publishes_a_job_and_prints_its_result(client, topic, falconq):
    worker = client.worker(topic, "c", wait_ms=100)
    worker.handler(lambda job: job.message + 1)
    with ThreadPoolExecutor() as pool:
        pool.submit(worker.run)
        try:
            done = falconq("publish", topic, "1", "--wait", "--timeout", str(DEADLINE_SECONDS))
        finally:
            worker.stop()
    assert (done.stdout, done.stderr.split()[0]) == ("2\n", "published")


def test_the_commands_redrive_and_delete_only_the_selected_dead_letters(client, topic, falconq):
    ids = [client.publish(topic, key, partition_key=key).id for key in ("a", "b", "c", "d", "e")]
    assert drain(client, topic, lambda _: None, "billing") == len(ids)
    for each in client.pull(topic, "analytics", count=10):
        each.reject(f"bad {each.message}")
    assert json.loads(falconq("dlq", "list", topic, "--error", "bad b", "--json").stdout)["message"] == "b"
    assert falconq("dlq", "redrive", topic, "--key", "a").stderr == ""
    assert falconq("dlq", "redrive", topic, ids[1], "--to", "all").stderr == ""
    assert [each.message for each in client.pull(topic, "analytics", count=10)] == ["a", "b"]
    assert [each.message for each in client.pull(topic, "billing", count=10)] == ["b"]
    falconq("dlq", "delete", topic, "--yes", code=2)
    falconq("dlq", "delete", topic, ids[2], "--yes")
    falconq("dlq", "delete", topic, "--key", "d", "--yes")
    assert [each.message for each in client.dead_letters(topic).dead_letters] == ["e"]
    assert falconq("dlq", "delete", topic, "--all", "--yes").stdout == "deleted 1 dead letter\n"


def kill(client, topic, consumer, count=10):
    for each in client.pull(topic, consumer, count=count):
        each.reject(f"bad {each.message}")


def dead(client, topic, consumer):
    return [each.message for each in client.jobs(topic, consumer, "dead")]


def test_job_delete_asks_first_and_deletes_only_the_selected_dead_jobs_of_its_consumer(client, topic, falconq):
    ids = [client.publish(topic, key, partition_key=key).id for key in "abcd"]
    for consumer in ("c", "other"):
        kill(client, topic, consumer)
    waiting = client.publish(topic, "waiting").id
    for words in (("c", ids[0]), ("c", "--status", "dead"), ("--all",)):
        assert "nothing was changed" in falconq("job", "delete", topic, *words, code=EXIT_NOTHING).stderr
    for words in ((), ("c",), ("c", "--all"), ("c", "--status", "waiting"), ("--status", "dead"), (ids[0],)):
        falconq("job", "delete", topic, *words, "--yes", code=2)
    assert dead(client, topic, "c") == list("abcd")

    done = falconq("job", "delete", topic, "c", ids[0], waiting, "--yes", code=65)
    assert (done.stdout, f"{waiting} was not deleted" in done.stderr) == ("deleted 1 dead job\n", True)
    falconq("job", "delete", topic, "c", "--status", "dead", "--key", "b", "--yes")
    falconq("job", "delete", topic, "c", "--status", "dead", "--error", "bad c", "--yes")
    assert (dead(client, topic, "c"), dead(client, topic, "other")) == (["d"], list("abcd"))

    client.delete_consumer(topic, "other")
    assert falconq("job", "delete", topic, "--all", "--yes").stdout == "deleted 5 dead jobs\n"
    assert [each.message for each in client.pull(topic, "c")] == ["waiting"]


def test_job_delete_takes_the_id_of_the_publish_after_a_retry(client, topic, falconq):
    job_id = client.publish(topic, "again").id
    kill(client, topic, "c")
    falconq("job", "retry", topic, job_id)
    kill(client, topic, "c")
    assert falconq("job", "delete", topic, job_id, "--yes").stdout == "deleted 1 dead job\n"
    assert client.dead_letters(topic).dead_letters == []


def test_job_retry_keeps_its_rate_its_filter_and_the_order(client, topic, falconq):
    client.publish(topic, "spared", partition_key="other")
    client.publish_batch(topic, [NewMessage(number, partition_key="acme") for number in range(22)])
    kill(client, topic, "c", count=100)
    began_s = time.monotonic()
    done = falconq("job", "retry", topic, "--status", "dead", "--key", "acme", "--rate", "20", "--yes")
    assert time.monotonic() - began_s >= 1
    assert done.stdout == "retried 22 jobs\n"
    assert [each.message for each in client.pull(topic, "c", count=100)] == list(range(22))
    assert dead(client, topic, "c") == ["spared"]


def test_the_dead_jobs_of_a_topic_that_was_deleted_are_exported_and_published_again(client, topic, falconq, tmp_path):
    for key in "abc":
        client.publish(topic, key, partition_key=key)
    kill(client, topic, "c")
    client.delete_topic(topic)
    client.put_topic(topic, {"partitions": 1})
    client.put_consumer(topic, "c")
    assert falconq("job", "retry", topic, "--status", "dead", "-y").stdout == "retried 0 jobs\n"
    falconq("topic", "export", f"{topic}.dead", str(tmp_path / "dead"))
    falconq("publish", topic, "--batch", "-f", str(tmp_path / "dead" / "messages.jsonl"))
    jobs = client.pull(topic, "c", count=10)
    assert sorted((job.message, job.partition_key) for job in jobs) == [(key, key) for key in "abc"]


def test_the_id_of_a_publish_leads_to_the_dead_letter_also_after_a_redrive(client, topic, falconq):
    [job_id] = publish(client, topic, "luck")
    for words in (("redrive",), ("redrive", "--to", "all"), ("redrive",), ("delete", "--yes")):
        client.pull(topic, "c")[0].reject("bad")
        assert json.loads(falconq("dlq", "show", topic, job_id, "--json").stdout)["message"] == "luck"
        falconq("dlq", *words, topic, job_id)
        assert client.dead_letters(topic).dead_letters == []
    falconq("dlq", "show", topic, job_id, code=65)


def test_deleting_dead_letters_spares_those_of_a_topic_that_shares_the_dead_letter_topic(client, topic, falconq):
    other = f"{topic}-other"
    for name in (topic, other):
        client.put_topic(name, {"deadLetterTopic": f"{topic}-shared"})
        client.publish(name, name)
        client.pull(name, "c")[0].reject("bad")
    assert other in falconq("dlq", "list", topic).stderr
    assert falconq("dlq", "delete", topic, "--consumer", "c", "--yes").stdout == "deleted 1 dead letter\n"
    [letter] = client.dead_letters(topic).dead_letters
    [failed] = client.delete_dead_letters(topic, [letter.id]).failed
    assert (letter.message, failed.code) == (other, "precondition_failed")
    assert client.delete_dead_letters(other, [letter.id]).count == 1


def test_a_job_whose_lease_expires_for_good_is_not_blamed_on_an_earlier_error(client, topic, falconq):
    client.put_topic(topic, {"maxDeliveries": 2, "retry": {"minMs": 0, "maxMs": 0}})
    [job_id] = publish(client, topic, 1)
    client.pull(topic, "c")[0].nack(error="first")
    assert client.pull(topic, "c", lease_ms=100, wait_ms=1000)
    with pytest.raises(JobFailed, match="let the lease expire; an earlier error was: first"):
        client.wait(topic, job_id)
    assert "earlier error" in falconq("job", "show", topic, job_id).stdout


def test_the_commands_say_why_a_consumer_needs_attention_and_what_a_redrive_leaves(client, topic, falconq):
    publish(client, topic, 1)
    client.put_consumer(topic, "c")
    wait_for("it is sampled", lambda: "status" in falconq("consumer", "show", topic, "c").stdout)
    client.pull(topic, "c")[0].reject("bad")
    wait_for("it says why", lambda: "(dead letters)" in falconq("consumer", "show", topic, "c").stdout)
    assert "(dead letters)" in falconq("consumer", "list", topic).stdout
    client.delete_consumer(topic, "c")
    assert f"{topic}/c" in falconq("dlq", "redrive", topic).stderr


REDRIVES = {
    "all by the client": lambda client, _falconq, topic, _id, to: client.redrive(topic, to=to),
    "one by the client": lambda client, _falconq, topic, id_, to: client.redrive(topic, to=to, ids=[id_]),
    "one by its route": lambda client, _falconq, topic, id_, to: client.ask(redrive_one(topic, id_, to=to)),
    "all by the command": lambda _, falconq, topic, _id, to: falconq("dlq", "redrive", topic, "-y", *to_option(to)),
    "one by the command": lambda _, falconq, topic, id_, to: falconq("dlq", "redrive", topic, id_, *to_option(to)),
}


def to_option(to):
    return ("--to", to) if to else ()


@pytest.mark.parametrize("to", [None, "all"])
@pytest.mark.parametrize("way", REDRIVES)
def test_a_redrive_repeats_a_finished_job_only_if_it_is_sent_to_all(client, topic, falconq, way, to):
    [job_id] = publish(client, topic, "order")
    client.pull(topic, "billing")[0].ack()
    client.pull(topic, "shipping")[0].reject("bad")
    REDRIVES[way](client, falconq, topic, job_id, to)
    assert [each.message for each in client.pull(topic, "shipping", wait_ms=5000)] == ["order"]
    assert [each.message for each in client.pull(topic, "billing")] == (["order"] if to else [])


def test_the_advice_for_the_dead_letters_of_a_deleted_consumer_repeats_only_those(client, topic, falconq):
    publish(client, topic, 1, 2)
    finished, failed = client.pull(topic, "c", count=2)
    finished.ack()
    failed.reject("bad")
    client.delete_consumer(topic, "c")
    done = falconq("dlq", "redrive", topic)
    assert ("start=latest" in done.stderr, done.stdout) == (True, f"redriving 0 messages to topic {topic}\n")
    falconq("consumer", "set", topic, "c", "start=latest")
    falconq("dlq", "redrive", topic)
    assert [each.message for each in client.pull(topic, "c", count=2, wait_ms=5000)] == [2]


def test_the_commands_need_only_the_role_of_their_action(tmp_path):
    admin = "the-admin-token-of-these-tests-0123456789"
    with single_node(tmp_path, token=admin, admin_token=admin) as node, Client(node.url, token=admin) as client:

        def run(role, *words):
            env = {"FALCONQ_TOKEN": client.create_token(f"t{next(_numbers)}", [role]).token}
            done = CliRunner().invoke(app, [*words, "--url", node.url], env=env, catch_exceptions=False)
            assert done.exit_code == 0, done.output
            return done

        assert "role consume" in run("track", "job", "show", "t", publish(client, "t", 1, 2)[0]).stdout
        for each in client.pull("t", "c", count=2):
            each.reject()
        first, second = (each.id for each in client.dead_letters("t").dead_letters)
        run("manage", "dlq", "delete", "t", first, "--yes")
        run("manage", "dlq", "redrive", "t", second)
        assert client.dead_letters("t").dead_letters == []


def test_the_commands_show_who_runs_a_job(client, topic, falconq):
    job_id, shown = client.publish(topic, 1).id, []
    commands = [("job", "show", topic, job_id), ("consumer", "workers", topic, "c")]
    commands.append(("job", "list", topic, "c", "--status", "running"))
    drain(client, topic, lambda _: shown.extend(falconq(*words).stdout for words in commands), name="v17")
    assert [job_id in text and "v17" in text for text in shown] == [True] * len(commands)


def test_a_wait_outlasts_a_restart_of_the_node(client, node, topic):
    [job_id] = publish(client, topic, 1)
    with ThreadPoolExecutor() as pool:
        waited = pool.submit(client.wait, topic, job_id)
        node.kill()
        node.start()
        client.topic(topic)  # A node that is still reading its log has nothing to deliver.
        assert drain(client, topic, lambda _: "done") == 1
        assert waited.result().result == "done"
