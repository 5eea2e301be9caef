"""Every node tells the same story of the cluster, and shows all members and all leases."""

from collections.abc import Callable
from functools import partial
from typing import Any

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until


async def shows_all(http: Http, node: Node) -> bool:
    reports = [member["report"] for member in (await http.get(node, "/v1/cluster")).body["nodes"]]
    return all(each and each["syncUs"] for each in reports) and len({each["appliedIndex"] for each in reports}) == 1


async def test_all_nodes_tell_the_same_events_also_one_that_was_dead_meanwhile(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    first = await cluster.leader()
    await until("a follower shows the logs of all members", partial(shows_all, http, (await cluster.followers())[0]))
    first.kill()

    async def successor() -> Node | None:
        leader = await cluster.leader()
        return None if leader is first else leader

    second = await until("another member leads", successor)
    topic = f"{second.url}/v1/topics/jobs"
    await http.call("POST", f"{topic}/messages:batch", json=[{"message": number} for number in range(4)])
    pulls = [
        await http.call("POST", f"{topic}/consumers/c/pull", json={"max": count, "leaseMs": 600_000 * count})
        for count in (1, 3)
    ]
    lease = pulls[1].body["deliveries"][0]["lease"]["id"]
    await http.call("POST", f"{topic}/consumers/c/ack", json={"reject": [{"id": lease, "reason": "bad"}]})
    await http.call("PUT", f"{topic}2", json={"quotas": {"publishesPerSecond": 1}})

    async def is_refused() -> bool:
        return (await http.call("POST", f"{topic}2/messages", json={"message": 1})).status == 429

    await until("a publish is refused", is_refused)
    await http.call("DELETE", f"{topic}2")
    first.start()
    await cluster.wait_ready()
    once = ("dead_letters_begun", "quota_refusals_begun", "topic_deleted")
    stories: list[Any] = []

    async def agree() -> bool:
        stories[:] = [
            (await http.get(node, "/v1/cluster/events", max=500)).body["events"] for node in cluster.nodes.values()
        ]
        names = {event["event"] for event in stories[0]}
        return stories[0] == stories[1] == stories[2] and names >= {*once, "member_lost", "member_connected"}

    await until("all tell the same", agree)
    assert [[event["event"] for event in stories[0]].count(name) for name in once] == [1, 1, 1]
    assert second.name in {event["node"] for event in stories[0] if event["event"] == "leader_changed"}

    held = (await http.get(first, "/v1/topics/jobs/consumers/c/leases", consistency="linearizable")).body
    assert [(each["offset"], each["messages"]) for each in held["holders"]] == [(0, 1), (2, 2)]
    assert held["holders"][1]["holder"] not in lease
    [jobs] = (await http.get(first, "/v1/cluster/overview", topic="jobs")).body["topics"]
    assert (jobs["appended"], jobs["consumers"][0]["inFlight"]) == ({"low": 4, "high": 0}, 2 + 1)
