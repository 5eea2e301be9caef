"""What the metrics say of consumers is what they were given."""

import asyncio
import re
from collections.abc import Callable
from datetime import datetime
from functools import partial

from falconq_cluster.server.node.monitoring.topic_metrics import CONSUMER_LEVELS_MAX
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

LINE = re.compile(r'falconq_consumer_(\w+)\{consumer="(\w+)",priority="(\w+)",shard="shard-0",topic="(\w+)"\} (\S+)')


async def shown(http: Http, node: Node) -> dict[str, dict[tuple[str, str, str], float]]:
    """Kind -> (topic, consumer, priority) -> value."""
    answer = await http.get(node, "/metrics")
    found: dict[str, dict[tuple[str, str, str], float]] = {"lag_messages": {}, "oldest_age_seconds": {}}
    for kind, consumer, priority, topic, value in LINE.findall(answer.body["text"]):
        if kind in found:
            found[kind][topic, consumer, priority] = float(value)
    return found


async def test_the_leader_shows_what_each_consumer_has_left_by_level_and_how_old_it_is(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1)
    node = cluster["n1"]
    node.start()
    await cluster.wait_ready()
    assert await shown(http, node) == {"lag_messages": {}, "oldest_age_seconds": {}}
    for number, priority in enumerate(("low", "low", "low", "high", "high")):
        assert (await http.publish(node, "t", str(number), priority=priority)).kind == "acknowledged"
    taken = await http.get(node, "/topic/t/consume", consumerID="c", batch=1)
    assert taken.body["count"] == 1
    seen = await shown(http, node)
    assert seen["lag_messages"] == {("t", "c", "low"): 3, ("t", "c", "high"): 1}
    assert set(seen["oldest_age_seconds"]) == set(seen["lag_messages"])
    assert all(0 <= age < 60 for age in seen["oldest_age_seconds"].values())
    await http.get(node, "/topic/t/consume", consumerID="c", batch=10)
    seen = await shown(http, node)
    assert seen["lag_messages"] == {("t", "c", "low"): 0, ("t", "c", "high"): 0}
    assert set(seen["oldest_age_seconds"].values()) == {0}
    assert (await http.call("DELETE", f"{node.url}/v1/topics/t")).status == 200
    assert await shown(http, node) == {"lag_messages": {}, "oldest_age_seconds": {}}


async def test_what_workers_have_in_hand_and_what_is_delayed_is_shown_beside_the_lag(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1)
    node = cluster["n1"]
    node.start()
    await cluster.wait_ready()
    url = f"{node.url}/v1/topics/t"
    for delay_ms in (0, 0, 0, 3_600_000):
        answer = await http.call("POST", f"{url}/messages", json={"message": "x", "delayMs": delay_ms})
        assert answer.status == 201
    leased = (await http.call("POST", f"{url}/consumers/c/pull", json={"max": 3})).body["deliveries"]
    first, second, _ = [delivery["lease"]["id"] for delivery in leased]
    settled = {"ack": [first], "nack": [{"id": second, "delayMs": 3_600_000}]}
    assert (await http.call("POST", f"{url}/consumers/c/ack", json=settled)).body["ok"] == 2
    text = (await http.get(node, "/metrics")).body["text"]
    in_flight = {priority: value for kind, _, priority, _, value in LINE.findall(text) if kind == "in_flight_messages"}
    assert in_flight == {"low": "2.0", "high": "0.0"}
    assert 'falconq_delayed_messages{shard="shard-0"} 1.0' in text
    assert 'falconq_delayed_fill_ratio{shard="shard-0"} 1e-06' in text
    assert (await shown(http, node))["lag_messages"] == {("t", "c", "low"): 0, ("t", "c", "high"): 0}


async def test_topics_and_consumers_beyond_the_limits_are_added_up_and_no_message_is_left_out(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1, metrics_topics_max=1, metrics_consumers_max=1)
    node = cluster["n1"]
    node.start()
    await cluster.wait_ready()
    for topic, delay_ms in (("a", 0), ("a", 0), ("b", 0), ("b", 3_600_000), ("c", 0)):
        url = f"{node.url}/v1/topics/{topic}/messages"
        assert (await http.call("POST", url, json={"message": "x", "delayMs": delay_ms})).status == 201
    for topic in ("a", "b", "c"):
        url = f"{node.url}/v1/topics/{topic}/consumers/w"
        for settled in ("nack", "ack"):
            [taken] = (await http.call("POST", f"{url}/pull", json={"max": 1})).body["deliveries"]
            lease = taken["lease"]["id"]
            body = {"ack": [lease]} if settled == "ack" else {"nack": [{"id": lease, "delayMs": 0}]}
            assert (await http.call("POST", f"{url}/ack", json=body)).body["ok"] == 1
    text = (await http.get(node, "/metrics")).body["text"]
    rows = {
        (name, labels.replace(',shard="shard-0"', "").replace('shard="shard-0",', "")): float(value)
        for name, labels, value in re.findall(r"^falconq_((?:topic|consumer)_\w+)\{(.*)\} (\S+)$", text, re.MULTILINE)
    }
    for topic, published, stored, delayed, others in (("a", 2, 2, 0, 1), ("(other)", 3, 2, 1, 2)):
        own = f'topic="{topic}"'
        assert rows["topic_published_messages_total", f'priority="low",{own}'] == published
        assert rows["topic_delivered_messages_total", f'priority="low",{own}'] == 2 * others
        assert rows["topic_redelivered_messages_total", own] == others
        consumer = f'consumer="{"w" if topic == "a" else topic}",priority="low",{own}'
        assert rows["consumer_redelivered_messages_total", consumer] == others
        assert rows["topic_acked_messages_total", own] == others
        assert rows["topic_stored_messages", f'priority="low",{own}'] == stored
        assert rows["topic_delayed_messages", own] == delayed
    assert rows["consumer_lag_messages", 'consumer="w",priority="low",topic="a"'] == 1
    assert rows["consumer_lag_messages", 'consumer="(other)",priority="low",topic="(other)"'] == 0
    assert (rows["topic_summed_topics", 'shard="shard-0"'], rows["consumer_summed_consumers", 'shard="shard-0"']) == (
        2,
        2,
    )


async def value_of(http: Http, node: Node, name: str, **labels: str) -> float:
    """Of the one row that has these labels."""
    rows = re.findall(rf"^{name}\{{(.*)\}} (\S+)$", (await http.get(node, "/metrics")).body["text"], re.MULTILINE)
    [value] = [value for own, value in rows if all(f'{label}="{text}"' in own for label, text in labels.items())]
    return float(value)


async def test_consumers_of_a_topic_that_is_too_wide_for_a_scrape_are_counted_as_not_shown(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n1"]
    # Each partition has two levels.
    for topic, partitions, unshown in (
        ("fits", CONSUMER_LEVELS_MAX // 2, 0),
        ("wide", CONSUMER_LEVELS_MAX // 2 + 1, 2),
    ):
        url = f"{node.url}/v1/topics/{topic}"
        assert (await http.call("PUT", url, json={"partitions": partitions})).status == 201
        for consumer in ("a", "b"):
            assert (await http.call("PUT", f"{url}/consumers/{consumer}", json={})).status == 201
        assert await value_of(http, node, "falconq_consumer_unshown_consumers") == unshown
    assert {topic for topic, _, _ in (await shown(http, node))["lag_messages"]} == {"fits"}


async def test_dead_letters_are_counted_for_the_topic_that_they_left(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n1"]
    for topic, count in (("a", 2), ("b", 0)):
        url = f"{node.url}/v1/topics/{topic}"
        await http.call("POST", f"{url}/messages:batch", json=[{"message": 1}] * 3)
        pulled = await http.call("POST", f"{url}/consumers/c/pull", json={"max": 3})
        leases = [each["lease"]["id"] for each in pulled.body["deliveries"]]
        settled = {"reject": [{"id": lease} for lease in leases[:count]], "ack": leases[count:]}
        assert (await http.call("POST", f"{url}/consumers/c/ack", json=settled)).body["ok"] == 3
        assert await value_of(http, node, "falconq_topic_dead_letters_total", topic=topic) == count


async def test_failures_are_counted_for_each_consumer_and_their_sum_never_shrinks(make_cluster, http):
    cluster = make_cluster(count=1, metrics_consumers_max=1)
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n1"]
    url = f"{node.url}/v1/topics/t"

    async def values(name):
        return [await value_of(http, node, f"falconq_consumer_{name}", consumer=each) for each in ("a", "(other)")]

    async def nack_until_all_fail():
        nonlocal count
        for name in "abc":
            pulled = await http.call("POST", f"{url}/consumers/{name}/pull", json={"max": 5})
            nacks = [{"id": each["lease"]["id"], "delayMs": 0} for each in pulled.body["deliveries"]]
            await http.call("POST", f"{url}/consumers/{name}/ack", json={"nack": nacks})
        count += 5
        return await values("is_failing") == [1, 2]

    count = 0
    await http.call("PUT", url, json={"maxDeliveries": 0})
    await http.call("POST", f"{url}/messages:batch", json=[{"message": 1}] * 5)
    for name in "abcd":
        await http.call("PUT", f"{url}/consumers/{name}", json={})
    assert await values("is_failing") == await values("failed_deliveries_total") == [0, 0]
    await until("the three consumers are failing", nack_until_all_fail)
    assert await values("failed_deliveries_total") == [count, 2 * count]
    await http.call("DELETE", f"{url}/consumers/b")
    assert await values("failed_deliveries_total") == [count, 2 * count]


async def test_the_age_of_a_topic_is_that_of_the_oldest_message_that_a_level_keeps(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n1"]
    url = f"{node.url}/v1/topics/t"

    async def publish() -> float:
        """The cluster's time of a new message, in seconds."""
        answer = await http.call("POST", f"{url}/messages", json={"message": 1})
        return datetime.fromisoformat(answer.body["timestamp"]).timestamp()

    async def age(priority: str = "low") -> float:
        return await value_of(http, node, "falconq_topic_oldest_age_seconds", topic="t", priority=priority)

    async def has_aged() -> bool:
        return await age() > 0.2

    first = await publish()
    await until("the first message has aged", has_aged)
    before, seen, after = await publish(), await age(), await publish()
    assert round(before - first, 3) <= seen <= round(after - first, 3)
    assert await age("high") == 0
    assert (await http.call("POST", f"{url}/purge")).status == 200
    assert await age() == 0


async def test_every_node_shows_the_same_timings_and_a_job_is_exported_once_across_a_change_of_leader(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    async def run_times(node: Node) -> tuple[int, int] | None:
        timings = (await http.get(node, "/v1/cluster/activity", topic="t", consumer="c")).body["timings"]
        return timings and timings["run"]["history"] and (timings["run"]["medianMs"], timings["run"]["p95Ms"])

    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    first, second = await cluster.followers()
    assert (await http.publish(first, "t", "job")).kind == "acknowledged"
    pull = {"leaseMs": 600_000, "waitMs": 20_000}
    leases = (await http.call("POST", f"{first.url}/v1/topics/t/consumers/c/pull", json=pull)).body["leases"]
    await cluster.converge()
    waits = [await cluster.metric(node, "falconq_consumer_job_wait_seconds_count") for node in cluster.running]
    assert sum(waits) == 1

    await asyncio.to_thread((await cluster.leader()).terminate)
    await cluster.leader()
    assert (await http.call("POST", f"{second.url}/v1/topics/t/consumers/c/ack", json={"ack": leases})).body["ok"] == 1
    shown = [await until("the node shows the run", partial(run_times, node)) for node in (first, second)]
    assert shown[0] == shown[1]
    assert sum([await cluster.metric(node, "falconq_consumer_job_run_seconds_count") for node in cluster.running]) == 1


async def test_the_fill_of_delayed_messages_is_that_of_a_lower_limit_for_each_topic(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(count=1, delayed_per_topic_max=4)
    node = cluster["n1"]
    node.start()
    await cluster.wait_ready()
    for topic in "aab":
        await http.call("POST", f"{node.url}/v1/topics/{topic}/messages", json={"message": 1, "delayMs": 3_600_000})
    assert 'falconq_delayed_fill_ratio{shard="shard-0"} 0.5' in (await http.get(node, "/metrics")).body["text"]
