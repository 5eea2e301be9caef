"""Pauses and superseded unique jobs on real nodes."""

import json
import threading
import time
from collections import Counter
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import urllib3
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client, NewMessage, Postpone, Postponement
from falconq_cluster.client.calls.jobs import unique_messages
from falconq_cluster.client.errors import BadRequest, PreconditionFailed, TopicFull
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

HOUR = "1h"
CUSTOMERS, JOBS_EACH, CONCURRENCY = 100, 5, 4


@pytest.fixture
def client(falconq_client):
    falconq_client.put_topic("t", {"fairness": "key", "leaseMs": HOUR, "retry": {"minMs": HOUR, "maxMs": HOUR}})
    falconq_client.put_consumer("t", "c")
    return falconq_client


def pull(client, count=10, consumer="c"):
    return client.pull("t", consumer, count=count)


def edit(client, text, **options):
    return client.publish("t", text, unique_key="draft", if_waiting="replace", keep_outcome_ms=HOUR, **options).id


# Pauses.


@pytest.mark.rule("P34")
def test_a_postponement_pauses_its_key_and_every_view_says_so_until_it_is_resumed(client):
    ids = [client.publish("t", number, partition_key="acme").id for number in range(3)]
    [first] = pull(client, 1)
    first.postpone(HOUR, pause="key", reason="429 from the CRM")
    client.publish("t", "other", partition_key="birch")
    assert [job.message for job in pull(client)] == ["other"]
    postponed, waiting = (client.job("t", each, consumer="c") for each in ids[:2])
    assert (postponed.status, postponed.postponed_for) == ("delayed", "429 from the CRM")
    assert (waiting.status, waiting.pause.reason, waiting.pause.partition_key) == (
        "waiting",
        "429 from the CRM",
        "acme",
    )
    client.pause("t", partition_key="acme", for_ms="1s", reason="shorter")
    client.pause("t", partition_key="idle", for_ms="1m")
    keys = client.keys("t", "c")
    assert [(e.partition_key, e.waiting, e.postponed, e.waits_for) for e in keys.keys] == [("acme", 2, 1, "pause")]
    assert [(e.partition_key, e.reason) for e in keys.pauses] == [("acme", "429 from the CRM"), ("idle", None)]
    client.resume("t", partition_key="acme")
    assert [job.message for job in pull(client)] == [1, 2]


@pytest.mark.rule("P34")
def test_the_end_of_a_pause_wakes_a_waiting_pull_and_leaves_an_operators_pause(client):
    client.publish("t", 1, partition_key="acme")
    client.pause("t", partition_key="acme", for_ms="1s")
    assert client.pause("t", for_ms="500ms", reason="upkeep").pause.reason == "upkeep"
    [job] = client.pull("t", "c", wait_ms=20_000)
    client.pause("t")
    job.postpone("10ms", pause="consumer")
    assert client.pull("t", "c", wait_ms=500) == []
    assert client.resume("t").pause is None
    assert len(client.pull("t", "c", wait_ms=20_000)) == 1


@pytest.mark.parametrize("scope", ["key", "consumer"])
def test_a_drain_does_not_wait_for_a_pause(client, scope):
    def refuse(_job):
        raise Postpone(HOUR, pause=scope)

    client.publish_batch("t", [NewMessage(number, partition_key="acme") for number in range(50)])
    worker = client.worker("t", "c", concurrency=1)
    worker.handler(refuse)
    assert worker.drain() == 0
    assert client.consumer("t", "c").lag["low"] > 0


def forwarded_count(client, url, key, most):
    """Forwards jobs of this key to the topic `t` until one is refused. Returns how many passed, and that refusal."""
    client.put_topic(source := f"t.{key}", {"fairness": "key", "leaseMs": HOUR})
    client.publish_batch(source, [NewMessage("x" * 52_400, partition_key=key)] * most)
    for count, job in enumerate(client.pull(source, "c")[0] for _ in range(most)):
        body = {"ack": [job.lease.id], "topic": "t", "messages": [{"message": job.message, "partitionKey": key}]}
        response = urllib3.request("POST", f"{url}/v1/topics/{source}/consumers/c/forward", json=body)
        if response.status == 429:
            return count, response.json().get("details", {}).get("pausedKey")
    return most, None


@pytest.mark.rule("P29")
@pytest.mark.parametrize(
    "limit", [{"retention": {"messages": 20}}, {"retention": {"bytes": 1 << 20}}, {"quotas": {"storedBytes": 1 << 20}}]
)
def test_a_paused_backlog_leaves_each_other_key_a_little_room_until_it_is_resumed(client, falconq_url, limit):
    client.put_topic("t", {"workQueue": True, **limit})
    assert forwarded_count(client, falconq_url, "acme", 30) in ((24, None), (25, None))
    client.pause("t", partition_key="acme", for_ms=HOUR)
    for key in ("birch", "cedar"):
        assert pull(client) == []
        assert forwarded_count(client, falconq_url, key, 5) == (2, None)
        client.pause("t", partition_key=key, for_ms=HOUR)
    idle = [f"idle{number}" for number in range(20)]
    for key in idle:
        client.pause("t", partition_key=key, for_ms=HOUR)
    for key in ("acme", *idle[::-1], "birch", "cedar"):
        client.resume("t", partition_key=key)
    assert forwarded_count(client, falconq_url, "daisy", 1) == (0, None)


@pytest.mark.parametrize("backlog", ["waiting", "behind a lease", "postponed", "under a slow rate"])
def test_other_keys_add_three_times_the_limit_to_a_paused_backlog_of_any_kind(client, falconq_url, backlog):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 4}})
    if backlog == "behind a lease":
        client.put_topic("t", {"maxInFlightPerKey": 1})
    elif backlog == "under a slow rate":
        client.put_consumer("t", "c", {"ratePerKey": {"messages": 1000, "perMs": 7_200_000}})
    assert forwarded_count(client, falconq_url, "acme", 6) == (5, None)
    for job in pull(client) if backlog in ("behind a lease", "postponed") else ():
        if backlog == "postponed":
            job.postpone(HOUR)
    client.pause("t", partition_key="acme", for_ms=HOUR)
    counts = []
    for number in range(13):
        pull(client)
        counts.append(forwarded_count(client, falconq_url, f"key{number}", 1)[0])
    assert counts == [1] * 12 + [0]


@pytest.mark.rule("P34")
@pytest.mark.parametrize("backlog", ["one forward", "due before", "due afterwards", "final jobs of steps"])
def test_other_keys_have_that_room_however_large_the_paused_backlog_is(client, falconq_url, backlog):
    def make_due():
        for each in delayed:
            client.change_message("t", each.id, delay_ms=0)
        wait_for("all are due", lambda: not client.topic("t").delayed_count)

    def drain(topic, handler):
        worker = client.worker(topic, "c")
        worker.handler(handler)
        return worker.drain()

    def split(job, topic, count, final_topic):
        job.forward(topic, [0] * count)
        job.set_final_job(final_topic, acme)

    client.put_topic("t", {"workQueue": True, "retention": {"messages": 4}})
    client.pause("t", partition_key="acme", for_ms=HOUR)
    client.publish("source", 0, keep_outcome_ms=HOUR)
    acme = NewMessage(0, partition_key="acme")
    if backlog == "one forward":
        assert drain("source", lambda job: job.forward("t", [acme] * 100)) == 1
    else:
        # Jobs that are due afterwards belong to a key that is paused only once they are.
        key = "cedar" if backlog == "due afterwards" else "acme"
        delayed = [client.publish("t", 0, partition_key=key, delay_ms=HOUR) for _ in range(30 * ("due" in backlog))]
        assert forwarded_count(client, falconq_url, "acme", 6) == (5, "acme")
    counts = []
    for number in range(13):
        if (backlog, number) in (("due before", 0), ("due afterwards", 1)):
            make_due()
            client.pause("t", partition_key=key, for_ms=HOUR)
        elif (backlog, number) == ("final jobs of steps", 1):
            assert drain("source", lambda job: split(job, "steps", 30, "ends")) == 1
            assert drain("steps", lambda job: split(job, "parts", 1, "t")) == 30
            assert drain("parts", lambda _: None) == 30
            wait_for("all are due", lambda: not client.topic("t").delayed_count)
        wait_for("the keys are sorted", lambda: not pull(client) and not client.keys("t", "c").unsorted)
        counts.append(forwarded_count(client, falconq_url, f"key{number}", 1)[0])
    assert counts == [1] * 12 + [0]


@pytest.mark.rule("P34")
@pytest.mark.parametrize("way", ["changes the key", "publishes", "publishes a batch"])
def test_a_paused_key_holds_back_no_other_key_in_any_earlier_stage(client, way):
    def second_stage(job):
        if way == "publishes":
            client.publish("c", 0, partition_key=job.partition_key)
        elif way == "publishes a batch":
            messages = [NewMessage(each, partition_key=job.partition_key) for each in ("extra", 0)]
            if isinstance(client.publish_batch("c", messages)[-1], TopicFull):
                raise Postpone("100ms")
        else:
            job.forward("c", [NewMessage(0, partition_key=job.partition_key.upper())])

    acme, birch = ("ACME", "BIRCH") if way == "changes the key" else ("acme", "birch")
    ended = Counter()
    for topic in "abc":
        limit = {} if topic == "a" else {"retention": {"messages": 8}}
        client.put_topic(topic, {"workQueue": True, "fairness": "key", **limit})
        client.put_consumer(topic, "c")
    if way != "changes the key":
        client.put_topic("b", {"maxInFlightPerKey": 1})
    client.pause("c", partition_key=acme, for_ms=HOUR)
    workers = [
        client.worker(topic, "c", concurrency=concurrency) for topic, concurrency in (("a", 2), ("b", 2), ("c", 1))
    ]
    workers[0].handler(lambda job: job.forward("b", [0], keep_key=True))
    workers[1].handler(second_stage)
    workers[2].handler(lambda job: ended.update([job.partition_key] if job.message == 0 else []))
    client.publish_batch("a", [NewMessage(0, partition_key="acme")] * 40)
    threads = [threading.Thread(target=each.run) for each in workers]
    for thread in threads:
        thread.start()
    try:
        wait_for("the paused key fills both stages", lambda: min(client.topic(t).stored_count for t in "bc") >= 10)
        client.publish_batch("a", [NewMessage(0, partition_key="birch")] * 10)
        wait_for("the other key's jobs have ended", lambda: ended[birch] == 10)
        assert not ended[acme]
        client.resume("c", partition_key=acme)
        wait_for("the paused key's jobs have ended", lambda: ended[acme] == 40)
    finally:
        for each in workers:
            each.stop()
        for thread in threads:
            thread.join()
    assert [client.consumer(topic, "c").failed for topic in "abc"] == [0, 0, 0]


@pytest.mark.rule("P29")
def test_the_keys_that_pass_a_paused_one_leave_a_circle_its_room(client, falconq_url):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 20}})
    assert forwarded_count(client, falconq_url, "acme", 26) == (25, None)

    def publish_as_own_job():
        url, headers = f"{falconq_url}/v1/topics/t/messages", {"Use-Reserve": "t/c"}
        return urllib3.request("POST", url, json={"message": 0, "partitionKey": "acme"}, headers=headers).status

    assert publish_as_own_job() == 201
    client.pause("t", partition_key="idle", for_ms=HOUR)
    pull(client, 100)
    assert sum(forwarded_count(client, falconq_url, f"key{n}", 1)[0] + len(pull(client)) for n in range(10)) == 20
    client.resume("t", partition_key="idle")
    assert publish_as_own_job() == 201


@pytest.mark.parametrize("rate", [{}, {"ratePerKey": {"messages": 1000, "perMs": 1000}}], ids=["plain", "rated"])
def test_a_key_that_is_paused_again_and_again_counts_as_paused_in_between(client, falconq_url, rate):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 4}})
    client.put_consumer("t", "c", rate)
    assert forwarded_count(client, falconq_url, "acme", 6) == (5, None)
    pull(client, 1)[0].postpone("1ms", pause="key")
    assert client.pull("t", "c", wait_ms=20_000)
    assert forwarded_count(client, falconq_url, "acme", 1) == (0, "acme")


def test_a_forward_that_waits_for_a_paused_key_pauses_that_key_in_its_own_consumer_for_a_moment(client, falconq_url):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 20}})
    client.pause("t", partition_key="acme", for_ms=HOUR)
    assert forwarded_count(client, falconq_url, "acme", 40) == (25, "acme")
    [pause] = client.keys("t.acme", "c").pauses
    assert (pause.partition_key, pause.reason.endswith("wait: t")) == ("acme", True)
    assert len(client.pull("t.acme", "c", wait_ms=20_000)) == 1


def test_a_key_is_paused_only_where_keys_take_turns(client):
    client.put_topic("t", {"fairness": "none"})
    client.publish_batch("t", [NewMessage(number, partition_key="acme") for number in range(2)])
    [job] = pull(client, 1)
    assert client.settle("t", "c", postpone=[Postponement(job.lease.id, HOUR, "key")]).unpaused == [job.lease.id]
    assert len(pull(client)) == 1
    with pytest.raises(PreconditionFailed, match="don't take turns"):
        client.pause("t", partition_key="acme", for_ms=HOUR)
    with pytest.raises(BadRequest, match="forMs"):
        client.pause("t", partition_key="acme")


@pytest.mark.parametrize(
    ("header", "delay_s"), [("30", 30), (" 0 ", 1), (None, 10), ("5, 5", 10), ("", 10), ("2m", 120), (30, 30)]
)
def test_retry_after_is_taken_as_it_comes(header, delay_s):
    assert Postpone(header).delay_s == delay_s
    assert 3500 < Postpone(formatdate(time.time() + 3600, usegmt=True)).delay_s <= 3600


def test_a_batch_that_is_refused_in_part_is_logged_once(client, caplog):
    for _ in range(3):
        client.publish_batch("t", [1, NewMessage(2, priority="no-such-level")])
    [record] = caplog.records
    assert "1 of 2 messages" in record.getMessage()


def test_a_key_that_its_postponed_jobs_hold_back_is_listed(client):
    client.put_topic("t", {"maxInFlightPerKey": 3})
    client.publish_batch("t", [NewMessage(number, partition_key="acme") for number in range(10)])
    for job in pull(client):
        job.postpone(HOUR)
    [key] = client.keys("t", "c").keys
    assert (key.partition_key, key.waiting, key.postponed, key.waits_for) == ("acme", 7, 3, "key_limit")


class Api(BaseHTTPRequestHandler):
    """Refuses the calls of the limited customers for an hour."""

    def do_GET(self):
        self.server.calls[customer := int(self.path[1:])] += 1
        self.send_response(429 if customer % 2 else 204)
        self.send_header("Retry-After", "3600")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.mark.rule("P34")
def test_only_leased_jobs_call_a_limited_api_during_a_pause_although_the_leader_is_killed(tmp_path):
    nodes, api = Cluster(tmp_path, Http()), ThreadingHTTPServer(("127.0.0.1", 0), Api)
    api.calls = Counter()
    threading.Thread(target=api.serve_forever, daemon=True).start()

    def call(job):
        try:
            urlopen(f"http://127.0.0.1:{api.server_port}/{job.partition_key}").close()
        except HTTPError as error:
            with error:
                raise Postpone(error.headers["Retry-After"], pause="key") from None

    def publish():
        client.publish_batch("t", [NewMessage(0, partition_key=n % CUSTOMERS) for n in range(CUSTOMERS * JOBS_EACH)])

    try:
        nodes.start()
        with Client([node.url for node in nodes.nodes.values()], timeout_s=DEADLINE_SECONDS) as client:
            client.put_topic("t", {"fairness": "key", "leaseMs": HOUR})
            client.put_consumer("t", "c")
            worker = client.worker("t", "c", concurrency=CONCURRENCY)
            worker.handler(call)
            publish()
            (running := threading.Thread(target=worker.run)).start()
            try:
                wait_for("all limited keys are paused", lambda: len(client.keys("t", "c", count=50).pauses) == 50)
                wait_for("nothing is leased", lambda: not client.consumer("t", "c").in_flight)
                limited = {customer: count for customer, count in api.calls.items() if customer % 2}
                nodes[client.cluster().leader].kill()
                publish()
                others = range(0, CUSTOMERS, 2)
                wait_for("the others are done", lambda: all(api.calls[each] == 2 * JOBS_EACH for each in others))
            finally:
                worker.stop()
                running.join()
        assert {customer: count for customer, count in api.calls.items() if customer % 2} == limited
    finally:
        api.shutdown()
        api.server_close()
        nodes.close()


# The newest content wins.


@pytest.mark.rule("P28")
@pytest.mark.parametrize("way", ["nack", "release", "postpone", "reject"])
@pytest.mark.parametrize("is_running", [False, True])
def test_an_old_job_never_comes_back_after_its_replacement(client, way, is_running):
    old_id, [old] = edit(client, "Hel"), pull(client)
    give_back = {"nack": old.nack, "release": old.release, "postpone": lambda: old.postpone(HOUR), "reject": old.reject}
    if not is_running:
        give_back[way]()
    new_id = edit(client, "Hello", priority="high")
    assert [job.message for job in pull(client, 1)] == ["Hello"]
    if is_running:
        assert not client.job("t", old_id).cancel_requested
        give_back[way]()
    client.retry_jobs("t", "c", [old_id])
    assert pull(client) == []
    job = client.job("t", old_id)
    assert (job.status, job.replaced_by, client.dead_letters("t").dead_letters) == ("cancelled", new_id, [])


@pytest.mark.rule("P28")
@pytest.mark.parametrize("fairness", ["key", "none"])
@pytest.mark.parametrize("way", ["nack", "reject"])
def test_an_old_job_does_not_start_again_beside_its_replacement(client, fairness, way):
    client.put_topic("t", {"fairness": fairness})
    old_id, [old] = edit(client, "Hel", priority="high"), pull(client)
    getattr(old, way)()
    assert client.retry_jobs("t", "c", [old_id]).count == 1
    new_id = edit(client, "Hello")
    assert [job.message for job in pull(client)] == ["Hello"]
    assert client.job("t", old_id).replaced_by == new_id


def test_a_superseded_job_stays_so_after_a_seek(client):
    old_id, [old] = edit(client, "Hel"), pull(client)
    new_id, [new] = edit(client, "Hello"), pull(client)
    new.ack()
    old.release()
    assert pull(client) == []
    for _ in range(2):
        client.seek("t", "c", "earliest")
        assert [job.message for job in client.pull("t", "c", wait_ms=20_000)] == ["Hello"]
        assert client.job("t", old_id).replaced_by == new_id


def test_a_seek_replays_the_contents_that_had_run(client):
    for text in ("Hel", "Hello"):
        edit(client, text)
        pull(client)[0].ack()
    client.seek("t", "c", "earliest")
    assert [job.message for job in pull(client)] == ["Hel", "Hello"]


def test_an_old_job_is_retried_while_its_replacement_only_waits(client):
    edit(client, "Hel", partition_key="a")
    pull(client)[0].nack(0)
    client.pause("t", partition_key="b", for_ms=HOUR)
    edit(client, "Hello", partition_key="b")
    assert [job.message for job in pull(client)] == ["Hel"]


def pull_with_id(node, *, is_retry):
    headers = {"Content-Type": "application/json", "Pull-Id": "ab" * 16} | ({"Pull-Retry": "true"} if is_retry else {})
    with urlopen(Request(f"{node.url}/v1/topics/t/consumers/c/pull", b'{"max": 9}', headers)) as response:
        return [each["message"] for each in json.load(response)["deliveries"]]


def test_an_ordered_key_gets_its_old_job_before_the_replacement_also_in_a_retried_pull(client, falconq_node):
    client.put_consumer("t", "c", {"ordering": "key", "messagesPerKey": 9})
    edit(client, "Hel", partition_key="a")
    pull(client)[0].nack(0)
    edit(client, "Hello", partition_key="a")
    assert [pull_with_id(falconq_node, is_retry=each) for each in (False, True)] == [["Hel", "Hello"]] * 2


@pytest.mark.rule("P28")
def test_a_retried_pull_leaves_out_a_job_whose_replacement_was_delivered_meanwhile(client, falconq_node):
    old_id = edit(client, "Hel")
    client.publish("t", "other")
    assert pull_with_id(falconq_node, is_retry=False) == ["Hel", "other"]
    edit(client, "Hello")
    pull(client)[0].ack()
    assert pull_with_id(falconq_node, is_retry=True) == ["other"]
    assert (pull(client), client.job("t", old_id).status) == ([], "cancelled")


@pytest.mark.rule("P28")
def test_a_job_that_was_left_to_run_is_cancelled_once_it_is_overtaken(client):
    client.put_consumer("t", "singly")
    old_id = edit(client, "old", partition_key="a")
    wait_for("it is left to run", lambda: edit(client, "old", partition_key="a", replace_within_ms=1) != old_id)
    edit(client, "new", partition_key="b", priority="high", replace_within_ms=1)
    assert [job.message for job in pull(client)] == ["new"]
    assert [[job.message for job in pull(client, 1, "singly")] for _ in range(2)] == [["new"], []]
    assert client.job("t", old_id).status == "cancelled"


def test_no_number_of_older_jobs_and_no_other_consumer_brings_old_content_back(client):
    for number in range(130):
        edit(client, number)
        [job] = pull(client)
        job.ack() if number else job.reject()
    client.redrive("t")
    edit(client, "new", priority="high")
    for consumer in ("c", "late"):
        assert [job.message for job in pull(client, 1, consumer)] == ["new"]
        wait_for(
            "all are skipped",
            lambda name=consumer: pull(client, 50, name) or not sum(client.consumer("t", name).lag.values()),
        )
        assert client.consumer("t", consumer).in_flight == 1


def test_a_replacement_supersedes_an_old_job_although_the_job_between_them_has_gone(client):
    old_id, [old] = edit(client, "old"), pull(client)
    old.nack()
    client.publish("t", "between", unique_key="draft", delay_ms=HOUR)
    client.cancel_unique_job("t", "draft")
    edit(client, "new")
    assert [job.message for job in pull(client)] == ["new"]
    client.retry_jobs("t", "c", [old_id])
    assert (pull(client), client.job("t", old_id).status) == ([], "cancelled")


def test_the_lookup_of_keys_follows_a_job_that_is_redriven(client):
    client.put_topic("t", {"workQueue": True})
    edit(client, "text")
    pull(client)[0].reject()
    wait_for("the first message has left", lambda: not client.topic("t").stored_count)
    for _ in range(2):
        assert [each.message for each in client.ask(unique_messages("t", ["draft"], [], 0))] == ["text"]
        client.redrive("t")


def test_replaced_contents_do_not_count_as_ahead_of_a_job(client):
    client.put_topic("t", {"fairness": "none"})
    client.publish("t", "first")
    *_, job_id = [edit(client, number) for number in range(50)]
    wait_for("the replaced contents are removed", lambda: client.consumer("t", "c").lag_count == 2)
    assert client.message("t", job_id)["ahead"] <= 2


def test_constant_changes_from_two_keys_starve_nothing(client):
    def change():
        edit(client, "text", partition_key=next(keys), delay_ms=300, replace_within_ms=200)
        return pull(client)

    keys = iter("ab" * 100_000)
    wait_for("it has run", change)


def test_cancelling_one_job_keeps_the_turns_and_concerns_one_consumer(client):
    ids = [each.id for each in client.publish_batch("t", [NewMessage(n, partition_key=n // 4) for n in range(40)])]
    served = []
    for number in range(5):
        served += [job.partition_key for job in pull(client, 2)]
        assert client.cancel_jobs("t", "c", [ids[4 * number + 1]]).count == 1
    assert served == [str(key) for key in range(10)]
    assert (len(pull(client, 100)), len(client.replay("t", count=100).messages)) == (25, 40)


def test_the_command_reports_a_key_as_resumed_only_if_it_was_paused(client, falconq_url):
    def resume(key):
        return CliRunner().invoke(app, ["consumer", "resume", "t", "c", "--key", key, "--url", falconq_url])

    client.pause("t", "c", partition_key="acme", for_ms=HOUR)
    mistyped = resume("acne")
    assert (mistyped.exit_code, mistyped.stdout) == (65, "")
    assert "'acme'" in mistyped.stderr
    assert resume("acme").stdout.startswith("resumed")
    assert not client.keys("t", "c").pauses

    # A node lists only the longest pauses.
    client.publish("t", "held back", partition_key="acme")
    client.pause("t", "c", partition_key="acme", for_ms=HOUR)
    for number in range(50):
        client.pause("t", "c", partition_key=f"other-{number}", for_ms="1d")
    assert "check its spelling" in resume("acme").stderr
    assert client.pull("t", "c", wait_ms=20_000)
