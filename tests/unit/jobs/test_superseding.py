"""The newest content of a unique job wins."""

import json
from urllib.request import Request, urlopen

import pytest

from falconq_cluster.client import NewMessage
from falconq_cluster.client.calls.jobs import unique_messages
from tests.cluster.support.waiting import wait_for

HOUR = "1h"


def pull(client, count=10, consumer="c"):
    return client.pull("t", consumer, count=count)


def edit(client, text, **options):
    return client.publish("t", text, unique_key="draft", if_waiting="replace", keep_outcome_ms=HOUR, **options).id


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


def pull_with_id(url, *, is_retry):
    headers = {"Content-Type": "application/json", "Pull-Id": "ab" * 16} | ({"Pull-Retry": "true"} if is_retry else {})
    with urlopen(Request(f"{url}/v1/topics/t/consumers/c/pull", b'{"max": 9}', headers)) as response:
        return [each["message"] for each in json.load(response)["deliveries"]]


def test_an_ordered_key_gets_its_old_job_before_the_replacement_also_in_a_retried_pull(client, url):
    client.put_consumer("t", "c", {"ordering": "key", "messagesPerKey": 9})
    edit(client, "Hel", partition_key="a")
    pull(client)[0].nack(0)
    edit(client, "Hello", partition_key="a")
    assert [pull_with_id(url, is_retry=each) for each in (False, True)] == [["Hel", "Hello"]] * 2


@pytest.mark.rule("P28")
def test_a_retried_pull_leaves_out_a_job_whose_replacement_was_delivered_meanwhile(client, url):
    old_id = edit(client, "Hel")
    client.publish("t", "other")
    assert pull_with_id(url, is_retry=False) == ["Hel", "other"]
    edit(client, "Hello")
    pull(client)[0].ack()
    assert pull_with_id(url, is_retry=True) == ["other"]
    assert (pull(client), client.job("t", old_id).status) == ([], "cancelled")


@pytest.mark.rule("P28")
def test_a_job_that_was_left_to_run_is_cancelled_once_it_is_overtaken(client):
    client.put_consumer("t", "singly")
    old_id = edit(client, "old", partition_key="a")
    wait_for("it is left to run", lambda: edit(client, "old", partition_key="a", replace_within_ms=1) != old_id)
    edit(client, "new", partition_key="a", priority="high", replace_within_ms=1)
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
    assert client.job("t", job_id).ahead <= 2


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
