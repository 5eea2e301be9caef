"""Paused keys and consumers, and the room that they leave to other keys."""

import threading
import time
from collections import Counter
from datetime import datetime
from email.utils import formatdate

import pytest
import urllib3

from falconq_cluster.client import NewMessage, Postpone, Postponement
from falconq_cluster.client.errors import BadRequest, BatchError, PreconditionFailed, TopicFull
from tests.cluster.support.waiting import wait_for

HOUR = "1h"


def pull(client, count=10, consumer="c"):
    return client.pull("t", consumer, count=count)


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


def waits_after_pauses_ms(client, scope, count):
    """Lets one job pause again and again, and returns by how much its own wait has exceeded each pause."""
    job_id = client.publish("t", 1, partition_key="acme").id
    waits_ms = []
    for _ in range(count):
        [job] = pull(client)
        job.postpone(HOUR, pause=scope)
        pause = client.consumer("t", "c").pause or client.keys("t", "c").pauses[0]
        due_at = client.job("t", job_id, consumer="c").next_try_at
        waits_ms.append((datetime.fromisoformat(due_at) - datetime.fromisoformat(pause.until)).total_seconds() * 1000)
        client.resume("t", partition_key=pause.partition_key)
        client.retry_jobs("t", "c", [job_id])
    return waits_ms


@pytest.mark.rule("P34")
@pytest.mark.parametrize(
    ("scope", "ordering", "partitions"),
    [("key", "none", 1), ("consumer", "none", 1), ("consumer", "key", 1), ("consumer", "partition", 2)],
)
def test_a_job_that_pauses_again_waits_from_a_second_to_five_minutes_longer(client, scope, ordering, partitions):
    client.put_topic("t", {"fairness": "key", "partitions": partitions})
    client.put_consumer("t", "c", {"ordering": ordering})
    expected_ms = [0, *(min(1000 * 2**number, 300_000) for number in range(11))]
    assert waits_after_pauses_ms(client, scope, 12) == pytest.approx(expected_ms, rel=0.25, abs=100)


@pytest.mark.rule("P34")
@pytest.mark.parametrize(("scope", "ordering"), [("key", "key"), ("consumer", "partition")])
def test_a_job_that_no_paused_job_may_overtake_returns_when_its_pause_ends(client, scope, ordering):
    client.put_consumer("t", "c", {"ordering": ordering})
    assert waits_after_pauses_ms(client, scope, 3) == pytest.approx([0, 0, 0], abs=100)


@pytest.mark.parametrize("scope", [None, "key"])
def test_a_postponement_that_pauses_nothing_gets_no_backoff(client, scope):
    client.publish("t", "without a key")
    for _ in range(12):
        [job] = client.pull("t", "c", wait_ms=20_000)
        job.postpone("1ms", pause=scope)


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
def test_a_paused_backlog_leaves_each_other_key_a_little_room_until_it_is_resumed(client, url, limit):
    client.put_topic("t", {"workQueue": True, **limit})
    assert forwarded_count(client, url, "acme", 30) in ((24, None), (25, None))
    client.pause("t", partition_key="acme", for_ms=HOUR)
    for key in ("birch", "cedar"):
        assert pull(client) == []
        assert forwarded_count(client, url, key, 5) == (2, None)
        client.pause("t", partition_key=key, for_ms=HOUR)
    idle = [f"idle{number}" for number in range(20)]
    for key in idle:
        client.pause("t", partition_key=key, for_ms=HOUR)
    for key in ("acme", *idle[::-1], "birch", "cedar"):
        client.resume("t", partition_key=key)
    assert forwarded_count(client, url, "daisy", 1) == (0, None)


@pytest.mark.parametrize("backlog", ["waiting", "behind a lease", "postponed", "under a slow rate"])
def test_other_keys_add_three_times_the_limit_to_a_paused_backlog_of_any_kind(client, url, backlog):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 4}})
    if backlog == "behind a lease":
        client.put_topic("t", {"maxInFlightPerKey": 1})
    elif backlog == "under a slow rate":
        client.put_consumer("t", "c", {"ratePerKey": {"messages": 1000, "perMs": 7_200_000}})
    assert forwarded_count(client, url, "acme", 6) == (5, None)
    for job in pull(client) if backlog in ("behind a lease", "postponed") else ():
        if backlog == "postponed":
            job.postpone(HOUR)
    client.pause("t", partition_key="acme", for_ms=HOUR)
    counts = []
    for number in range(13):
        pull(client)
        counts.append(forwarded_count(client, url, f"key{number}", 1)[0])
    assert counts == [1] * 12 + [0]


@pytest.mark.rule("P34")
@pytest.mark.parametrize("backlog", ["one forward", "due before", "due afterwards", "final jobs of steps"])
def test_other_keys_have_that_room_however_large_the_paused_backlog_is(client, url, backlog):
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
        assert forwarded_count(client, url, "acme", 6) == (5, "acme")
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
        counts.append(forwarded_count(client, url, f"key{number}", 1)[0])
    assert counts == [1] * 12 + [0]


@pytest.mark.rule("P34")
@pytest.mark.parametrize("way", ["changes the key", "publishes", "publishes a batch"])
@pytest.mark.slow
def test_a_paused_key_holds_back_no_other_key_in_any_earlier_stage(client, way):
    def second_stage(job):
        if way == "publishes":
            client.publish("c", 0, partition_key=job.partition_key)
        elif way == "publishes a batch":
            messages = [NewMessage(each, partition_key=job.partition_key) for each in ("extra", 0)]
            try:
                client.publish_batch("c", messages)
            except BatchError as error:
                if isinstance(error.results[-1], TopicFull):
                    raise Postpone("100ms") from None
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
def test_the_keys_that_pass_a_paused_one_leave_a_circle_its_room(client, url):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 20}})
    assert forwarded_count(client, url, "acme", 26) == (25, None)

    def publish_as_own_job():
        target, headers = f"{url}/v1/topics/t/messages", {"Use-Reserve": "t/c"}
        return urllib3.request("POST", target, json={"message": 0, "partitionKey": "acme"}, headers=headers).status

    assert publish_as_own_job() == 201
    client.pause("t", partition_key="idle", for_ms=HOUR)
    pull(client, 100)
    assert sum(forwarded_count(client, url, f"key{n}", 1)[0] + len(pull(client)) for n in range(10)) == 20
    client.resume("t", partition_key="idle")
    assert publish_as_own_job() == 201


@pytest.mark.parametrize("rate", [{}, {"ratePerKey": {"messages": 1000, "perMs": 1000}}], ids=["plain", "rated"])
def test_a_key_that_is_paused_again_and_again_counts_as_paused_in_between(client, url, rate):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 4}})
    client.put_consumer("t", "c", rate)
    assert forwarded_count(client, url, "acme", 6) == (5, None)
    pull(client, 1)[0].postpone("1ms", pause="key")
    assert client.pull("t", "c", wait_ms=20_000)
    assert forwarded_count(client, url, "acme", 1) == (0, "acme")


@pytest.mark.slow
def test_a_forward_that_waits_for_a_paused_key_pauses_that_key_in_its_own_consumer_for_a_moment(client, url):
    client.put_topic("t", {"workQueue": True, "retention": {"messages": 20}})
    client.pause("t", partition_key="acme", for_ms=HOUR)
    assert forwarded_count(client, url, "acme", 40) == (25, "acme")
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


@pytest.mark.parametrize(
    ("consumer", "waits_for"), [({}, "turn"), ({"ordering": "key", "messagesPerKey": 3}, "key_order")]
)
def test_postponed_jobs_are_listed_with_their_key_and_hold_it_back_only_if_it_is_ordered(client, consumer, waits_for):
    client.put_topic("t", {"maxInFlightPerKey": 3})
    client.put_consumer("t", "c", consumer)
    client.publish_batch("t", [NewMessage(number, partition_key="acme") for number in range(10)])
    for job in pull(client):
        job.postpone(HOUR)
    [key] = client.keys("t", "c").keys
    assert (key.partition_key, key.waiting, key.postponed, key.waits_for) == ("acme", 7, 3, waits_for)


def test_a_drain_waits_for_a_rate_of_one_second_after_a_key_has_been_paused(client):
    client.put_consumer("t", "c", {"ratePerKey": "2/s"})
    client.publish("t", 0, partition_key="acme")
    [paused] = client.pull("t", "c")
    client.settle("t", "c", postpone=[Postponement(paused.lease.id, "1h", pause="key")])
    client.publish_batch("t", [NewMessage(number, partition_key="birch") for number in range(4)])
    worker = client.worker("t", "c")
    worker.handler(lambda _: None)
    assert worker.drain() == 4
