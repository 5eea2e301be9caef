"""More clients than the process may have files.

Rules: what is acknowledged meanwhile is there afterwards; the journal and the store open files all the time.
"""

import re
import socket
from collections.abc import Callable

from falconq_cluster.server.gateway.rendering.shapes import COMMITTED
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster

FILES = 600
CLIENTS = 900
BATCHES = 12


async def test_more_idle_clients_than_the_limit_of_files_allows_end_no_node_and_stop_no_write(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(journal_segment_bytes=65_536, flush_entries=2)
    for node in cluster.nodes.values():
        node.wrapper = ["prlimit", f"--nofile={FILES // 2}:{FILES}"]
    cluster.start()
    await cluster.wait_ready()
    leader = await cluster.leader()
    idle = [socket.socket() for _ in range(CLIENTS)]
    try:
        for client in idle:
            client.setblocking(False)
            client.connect_ex(("127.0.0.1", leader.http_port))
        for number in range(BATCHES):
            batch = [{"message": f"{number}." + "x" * 20_000}] * 10
            answer = await http.call("POST", f"{leader.url}/v1/topics/t/messages:batch", json=batch)
            assert answer.status == 200, answer
            assert [result["status"] for result in answer.body["results"]] == [COMMITTED] * len(batch)
    finally:
        for client in idle:
            client.close()
    for node in cluster.nodes.values():
        assert node.is_running, node.log_tail()
    assert re.search(rf'"limit": {FILES}, "connections_max": [1-9]', leader.log.read_text())
    assert len(await cluster.read_all(leader, "t")) == 10 * BATCHES
    await cluster.converge()
    await cluster.compare_stores()
