"""The SQS port of a node that starts, traces and drains."""

import asyncio

from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import Queue, open_endpoints, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import until
from tests.collector import running_collector


async def test_a_send_is_traced_and_a_stopping_node_ends_a_long_poll_with_a_response(make_cluster, http):
    async with running_collector() as collector:
        cluster = make_cluster(count=1, traces_url=collector.url, traces_ratio=1, traces_per_second_max=10_000)
        open_endpoints(cluster)
        node = cluster["n1"]
        node.start(OTEL_BSP_SCHEDULE_DELAY="100")
        await cluster.wait_ready()
        client = sqs_client(sqs_url(node))
        Queue(client).send()
        await until("the spans arrived", lambda: collector.has("POST sqs:SendMessage", "apply"))
        [send] = collector.named("POST sqs:SendMessage")
        assert collector.tree(send.trace, "")[:3] == ["POST sqs:SendMessage", "  queue", "  replicate"]

        poll = asyncio.create_task(asyncio.to_thread(Queue(client).receive, WaitTimeSeconds=20))

        async def is_waiting():
            metrics = (await http.call("GET", f"{node.url}/metrics")).body["text"]
            return any(
                line.startswith("falconq_http_inflight_requests") and float(line.split()[1]) == 2
                for line in metrics.splitlines()
            )

        await until("the poll is in progress beside the scrape", is_waiting)
        assert await asyncio.to_thread(node.terminate) == 0
        assert await poll == []
        assert "requests_were_cut_off" not in node.log.read_text()


def test_a_queue_can_be_created_as_soon_as_a_new_node_is_ready(tmp_path):
    address = sqs_address()
    client = sqs_client(f"http://{address}")
    with single_node(tmp_path, sqs_address=address):
        assert Queue(client).counts() == (0, 0, 0)
