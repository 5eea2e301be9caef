"""A node's memory stays level while waves of workers abandon their long polls."""

import pytest

from tests.cluster.support.impatient import connections, gauge, raw_request, reset
from tests.cluster.support.memory import MB, Memory
from tests.cluster.support.waiting import until

WORKERS = 900
PULL = raw_request("POST", "/v1/topics/t/consumers/c/pull", {"waitMs": 20_000})


@pytest.mark.slow
async def test_waves_of_abandoned_long_polls_do_not_grow_a_node(make_cluster, http):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    (node,) = cluster.running
    for path in ("t", "t/consumers/c"):
        assert (await http.call("PUT", f"{node.url}/v1/topics/{path}", json={})).status < 300

    async def are_waiting(count):
        return await gauge(http, node, "falconq_broker_waiting_polls") == count

    async def wave():
        workers = await connections(node, WORKERS)
        node.pause()  # The node then finds all pulls at once, however fast it is.
        for _, writer in workers:
            writer.write(PULL)
        node.resume()
        await until("all pulls wait", lambda: are_waiting(WORKERS))
        for _, writer in workers:
            reset(writer)
        await until("no pull waits", lambda: are_waiting(0))

    for _ in range(3):
        await wave()
    memory = Memory(node)
    for _ in range(8):
        await wave()
    print(f"The node grew by {memory.growth_bytes / MB:.1f} MB, to {memory.peak_bytes // MB} MB.")
    assert memory.growth_bytes < 12 * MB  # A leak of the tasks alone would take 50 MB.
