"""A pipeline with plans, batches, an approval and a failure runs on three real nodes."""

import asyncio

import pytest

from falconq_cluster.client import Client
from falconq_cluster.client.errors import AmbiguousKey
from tests.cluster.jobs.documents import Service
from tests.cluster.support.waiting import DEADLINE_SECONDS

WORDS = " ".join(f"word{number}" for number in range(20))
BROKEN = f"{WORDS} broken"
REFUSAL = "ValueError: the API has refused the call"


def run_pipeline(client, kill_leader):
    service = Service(client)
    uploads = service.uploads
    client.put_topic(service.chunks.name, {"fairness": "key", "maxInFlightPerKey": 1})
    client.put_consumer(service.chunks.name, {"batchSize": 16})
    service.chunks.limit_key(client, "acme", max_in_flight=3)
    assert service.upload("acme", "summer", WORDS) != service.upload("birch", "summer", BROKEN)

    assert service.drain() == [("birch", BROKEN, REFUSAL)]
    assert {frozenset(keys) for keys, _ in service.batches} == {frozenset({"acme"}), frozenset({"birch"})}
    assert max(len(words) for _, words in service.batches) == 16
    assert [each.message for each in service.chunks.jobs(client, status="dead")] == ["broken"]
    [failed] = uploads.flows(client, status="failed")
    assert (failed.partition_key, failed.unique_key, failed.failed, failed.total) == ("birch", "summer", 1, 23)
    assert (failed.cause.topic, failed.cause.failure) == (service.chunks.name, REFUSAL)
    [waiting] = uploads.flows(client, partition_key="acme")
    assert (waiting.flow_status, [each.topic for each in waiting.open_questions]) == ("running", [service.reviews.name])

    kill_leader()
    with pytest.raises(AmbiguousKey):
        service.approve("summer")
    assert service.approve("summer", "acme")
    service.bad_words.clear()
    assert uploads.retry_flow(client, unique_key="summer", partition_key="birch").count == 1
    assert not service.approve("summer", "birch")
    assert service.drain() == [("acme", WORDS, "approved"), ("birch", BROKEN, "approved")]
    assert [each.flow_status for each in uploads.flows(client)] == ["succeeded"] * 2
    assert service.progress("summer", "birch").result == "approved"


async def test_two_customers_documents_of_one_name_end_rightly_through_a_failure_and_a_new_leader(make_cluster):
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    leader = await cluster.leader()
    with Client([node.url for node in cluster.nodes.values()], timeout_s=DEADLINE_SECONDS) as client:
        await asyncio.to_thread(run_pipeline, client, leader.kill)
