"""Full disks on all members at once: new messages are refused, nobody ends, and room brings everything back."""

import os
from collections.abc import Callable

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import until

DISK_MEBIBYTES = 512
"""The threshold is a quarter of this. It must exceed the 80 MiB that a node at full speed writes after crossing it."""
MESSAGE = os.urandom(200_000).hex()
"""Random, since the store may compress."""
MESSAGES_MAX = 2 * (DISK_MEBIBYTES << 20) // len(MESSAGE)


async def test_full_disks_refuse_new_messages_and_are_emptied_by_consuming(
    mounted: Callable[..., None], make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(journal_segment_bytes=1 << 20, journal_bytes_max=8 << 20, journal_keep_entries=10)
    for node in cluster.nodes.values():
        mounted(node.data, DISK_MEBIBYTES)
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    processes = [node.process for node in nodes]
    url = f"{nodes[0].url}/v1/topics/t"
    answer = await http.call("PUT", url, json={"retention": {"acked": True}})
    assert answer.status == 201, answer
    assert (await http.call("POST", f"{url}2/messages", json={"message": "small"})).status == 201
    stored = 0
    for number in range(MESSAGES_MAX):
        answer = await http.call("POST", f"{nodes[number % 3].url}/topic/t/publish", json={"message": MESSAGE})
        if answer.status == 429:
            break
        stored += answer.status == 200
    assert answer.body["code"] == "disk_low", answer
    assert int(answer.headers["Retry-After"]) == 5
    assert stored
    assert (await http.call("POST", f"{url}2/purge")).status == 200
    assert (await http.call("DELETE", f"{url}2")).status == 200

    taken = 0
    while taken < stored:
        consumer = f"{nodes[taken % 3].url}/v1/topics/t/consumers/c"
        answer = await http.call("POST", f"{consumer}/pull", json={"max": 10, "waitMs": 1000})
        assert answer.status == 200, answer
        leases = [delivery["lease"]["id"] for delivery in answer.body["deliveries"]]
        answer = await http.call("POST", f"{consumer}/ack", json={"ack": leases})
        assert (answer.status, answer.body["ok"]) == (200, len(leases)), answer
        taken += len(leases)

    async def is_taken() -> bool:
        return (await http.call("POST", f"{nodes[0].url}/topic/t/publish", json={"message": "room"})).status == 200

    await until("room for messages", is_taken)
    assert [node.process for node in nodes if node.is_running] == processes
