"""The metrics show full topics, waits for room and losses, and a restart or a new leader invents no loss."""

import asyncio
import time
from functools import partial

from prometheus_client.parser import text_string_to_metric_families

from tests.cluster.support.full_pipeline import CONSUMER, LIMIT, SOURCE, TARGET, dead_letters, full_pipeline
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.waiting import until, wait_for

RECENTLY_LOST = "topic_recently_lost_messages"


async def rows(http, node, name):
    """Returns the metric's values by their labels, which are joined in the order topic, consumer, limit."""
    families = text_string_to_metric_families((await http.get(node, "/metrics")).body["text"])
    samples = [sample for family in families if family.name == f"falconq_{name}" for sample in family.samples]
    return {
        " ".join(filter(None, map(each.labels.get, ("topic", "consumer", "limit")))): each.value for each in samples
    }


async def shows(http, node, name, expected):
    async def is_so():
        return await rows(http, node, name) == expected

    await until(f"{node.name} shows {name} as {expected}", is_so)


async def call(http, node, method, path, body=None):
    answer = await http.call(method, f"{node.url}/v1/{path}", json=body)
    assert answer.status < 300, answer.body
    return answer.body


async def has_sampled_twice(http, node):
    """Waits until the node has compared two samples that it took after this call."""
    times = set()

    async def has_enough():
        times.add((await call(http, node, "GET", "cluster/activity"))["readAt"])
        return len(times) > 3

    await until(f"{node.name} samples", has_enough)


async def started(make_cluster, **settings):
    cluster = make_cluster(**settings)
    cluster.start()
    await cluster.wait_ready()
    return cluster


async def test_every_node_names_the_limit_for_which_a_forward_waits(make_cluster, http):
    cluster = await started(make_cluster)
    leader, (refusing, other) = await cluster.leader(), await cluster.followers()
    async with full_pipeline(http, refusing.url):
        for node in cluster.nodes.values():
            await shows(http, node, "waiting_for_room", {f"{TARGET} retention": 1})
        await shows(http, leader, "consumer_is_waiting_for_room", {f"{SOURCE} {CONSUMER}": 1})
        stored = (await call(http, leader, "GET", f"topics/{TARGET}"))["stored"]
        assert await rows(http, leader, "topic_fill_ratio") == {TARGET: stored["messages"] / LIMIT}
        assert stored["messages"] > LIMIT
        assert (await rows(http, leader, "topic_stored_bytes"))[TARGET] == stored["bytes"]
        await has_sampled_twice(http, other)
        [row] = (await call(http, other, "GET", "cluster/consumers?status=waiting_for_room"))["consumers"]
        assert (row["consumer"], row["waitingForRoom"]["topic"]) == (CONSUMER, TARGET)
        assert "raise the limit" in row["waitingForRoom"]["detail"]


async def test_topics_without_series_of_their_own_hide_no_full_topic_wait_or_expiring_letter(make_cluster, http):
    cluster = await started(make_cluster, count=1, metrics_topics_max=0)
    node = cluster["n1"]
    for topic, age_ms, most in (("a", 900_000, 10), ("b", 600_000, 4), ("c", 800_000, 20)):
        await call(http, node, "PUT", f"topics/{topic}", {"quotas": {"storedBytes": 10**9}})
        await dead_letters(http, node.url, topic, 2)
        await call(
            http,
            node,
            "PATCH",
            f"topics/{topic}.dead",
            {"retention": {"ms": age_ms, "messages": most}, "overflow": "drop-oldest"},
        )
    async with full_pipeline(http, node.url):
        assert await rows(http, node, "waiting_for_room") == {"(other) retention": 1}
        assert (await rows(http, node, "topic_fill_ratio"))["(other)"] > 1
    assert await rows(http, node, "topic_dead_letter_fill_ratio") == {"(other)": 0.5}
    assert 0 < (await rows(http, node, "topic_dead_letter_expiry_seconds"))["(other)"] <= 600


async def test_the_first_loss_shows_on_every_node_and_neither_a_replay_nor_an_election_repeats_it(make_cluster, http):
    cluster = await started(make_cluster)
    nodes, leader = list(cluster.nodes.values()), await cluster.leader()
    await asyncio.gather(*(has_sampled_twice(http, node) for node in nodes))
    await call(http, leader, "PUT", "topics/slow", {"retention": {"messages": 2}, "overflow": "drop-oldest"})
    await call(http, leader, "PUT", "topics/slow/consumers/absent", {})
    await call(http, leader, "POST", "topics/slow/messages:batch", [{"message": 1}] * 3)
    await dead_letters(http, leader.url, "jobs", 5)
    await call(http, leader, "PATCH", "topics/jobs.dead", {"retention": {"messages": 2}, "overflow": "drop-oldest"})
    for node in nodes:
        await shows(http, node, RECENTLY_LOST, {"slow": 1, "jobs.dead": 3})
    cluster.kill_all()
    cluster.start()
    await cluster.wait_ready()
    (await cluster.leader()).kill()
    leader = await cluster.leader(cluster.running)
    await asyncio.gather(*(has_sampled_twice(http, node) for node in cluster.running))
    assert [await rows(http, node, RECENTLY_LOST) for node in cluster.running] == [{}, {}]
    assert await rows(http, leader, "topic_lost_dead_letters") == {"jobs.dead": 3}
    await call(http, leader, "POST", "topics/slow/messages", {"message": 1})
    await shows(http, leader, RECENTLY_LOST, {"slow": 1})


async def test_what_retention_drops_right_after_an_outage_is_a_new_loss(make_cluster, http):
    cluster = await started(make_cluster, count=1)
    node, request = cluster["n1"], partial(call, http, cluster["n1"])
    await request("PUT", "topics/jobs", {"retention": {"ms": 3000, "acked": True}, "overflow": "drop-oldest"})
    await request("PUT", "topics/jobs/consumers/absent", {})
    await request("POST", "topics/jobs/messages:batch", [{"message": 1}] * 3)
    node.kill()
    too_old_at = time.time() + 3
    await asyncio.to_thread(wait_for, "the jobs are too old", lambda: time.time() > too_old_at)
    node.start()
    await cluster.wait_ready()
    await shows(http, node, RECENTLY_LOST, {"jobs": 3})


async def test_a_topic_that_moves_to_another_shard_brings_no_new_loss(tmp_path, http):
    with sharded(tmp_path, http) as shards:
        await shards.form(1, 1)
        await shards.place(slow="shard-0")
        source, target = shards.node("shard-0"), shards.node("shard-1")
        await asyncio.gather(has_sampled_twice(http, source), has_sampled_twice(http, target))
        await call(http, source, "PUT", "topics/slow", {"retention": {"messages": 2}, "overflow": "drop-oldest"})
        await call(http, source, "PUT", "topics/slow/consumers/absent", {})
        await call(http, source, "POST", "topics/slow/messages:batch", [{"message": 1}] * 7)
        await shows(http, source, RECENTLY_LOST, {"slow": 5})
        await shards.run("shard", "move", "slow", "shard-1")
        await has_sampled_twice(http, target)
        assert await rows(http, target, RECENTLY_LOST) == {}
        await call(http, target, "POST", "topics/slow/messages", {"message": 1})
        await shows(http, target, RECENTLY_LOST, {"slow": 1})
