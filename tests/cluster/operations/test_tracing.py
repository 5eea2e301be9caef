"""A message's trace, from its publish to its settlement, as a collector gets it."""

import asyncio
import re
import socket
from collections.abc import Callable
from importlib.resources import files

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import until
from tests.collector import running_collector
from tests.deploy.tools import running

TRACE, SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"


async def test_the_trace_of_a_publisher_tells_what_became_of_its_message_on_every_node(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    async with running_collector() as collector:
        cluster = make_cluster()
        for node in cluster.nodes.values():
            node.settings |= {"traces_url": collector.url, "traces_ratio": 0}
            node.start(OTEL_BSP_SCHEDULE_DELAY="100")
        await cluster.wait_ready()
        url = f"{cluster['n1'].url}/v1/topics/orders"
        traced = {"traceparent": f"00-{TRACE}-{SPAN}-01"}
        published = await http.call("POST", f"{url}/messages", json={"message": 17}, headers=traced)
        assert published.status == 201
        consumer = f"{cluster['n2'].url}/v1/topics/orders/consumers/billing"
        pulled = await http.call("POST", f"{consumer}/pull", json={"waitMs": 5000})
        [delivery] = pulled.body["deliveries"]
        assert delivery["headers"] == traced
        settled = await http.call("POST", f"{consumer}/ack", json={"ack": [delivery["lease"]["id"]]})
        assert settled.status == 200
        await until("all spans arrived", lambda: collector.has("apply", "ack orders", "log entry"))
        assert collector.tree(TRACE, SPAN) == [
            "POST /v1/topics/{topic}/messages",
            "  queue",
            "  replicate",
            "    sync",
            "  apply",
            "deliver orders",
            "  ack orders",
        ]
        [deliver], [entry] = collector.named("deliver orders"), collector.named("log entry")
        assert (deliver.service, deliver.node, entry.node) == ("falconq", "n2", "n1")
        assert deliver.attributes["messaging.message.id"] == published.body["id"]
        assert deliver.attributes["messaging.consumer.group.name"] == "billing"
        assert entry.attributes["falconq.log.index"] == published.body["index"]
        assert entry.trace != TRACE
        for span in collector.spans:
            print(span.node, span.name, (span.ended_ns - span.began_ns) / 1e6, span.attributes)


async def test_the_trace_of_an_exemplar_is_among_the_spans_that_a_collector_of_others_received(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    """Rotel decodes the spans, and passes them on to where the test can read them."""
    port, unused = free_ports(2)

    async def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    async with running_collector() as behind:
        rotel = [
            str(files("rotel") / "rotel-agent"),
            "start",
            f"--otlp-http-endpoint=127.0.0.1:{port}",
            f"--otlp-grpc-endpoint=127.0.0.1:{unused}",
            f"--otlp-exporter-endpoint={behind.url.removesuffix('/v1/traces')}",
            "--otlp-exporter-protocol=http",
        ]
        with running(rotel):
            await until("the collector listens", listens)
            sampling = {"traces_ratio": 1, "traces_per_second_max": 10_000}
            cluster = make_cluster(count=1, traces_url=f"http://127.0.0.1:{port}/v1/traces", **sampling)
            node = cluster["n1"]
            node.start(OTEL_BSP_SCHEDULE_DELAY="100")
            await cluster.wait_ready()
            assert (await http.publish(node, "orders", "a")).kind == "acknowledged"
            shown = await http.call("GET", f"{node.url}/metrics", headers={"Accept": "application/openmetrics-text"})
            [trace] = re.findall(r'/publish"\} \S+ # \{trace_id="(\w+)"', shown.body["text"])
            await until("the spans arrived", lambda: behind.has("apply"))
            assert behind.tree(trace, "")[:3] == ["POST /topic/{topic}/publish", "  queue", "  replicate"]


async def test_the_span_of_a_batch_is_a_send_with_the_number_of_its_messages(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    """Each of the four ways that a batch takes through its route."""
    plain, delayed = {"message": 1}, {"message": 1, "delayMs": 1}
    batches = [
        ("", [plain] * 2, {}),
        ("", [plain] * 3, {"Prefer": "return=minimal"}),
        ("", [delayed] * 4, {}),
        ("?atomic=true", [plain] * 5, {"traceparent": f"00-{TRACE}-{SPAN}-01"}),
    ]
    async with running_collector() as collector:
        cluster = make_cluster(count=1, traces_url=collector.url, traces_ratio=1, traces_per_second_max=10_000)
        node = cluster["n1"]
        node.start()
        await cluster.wait_ready()
        assert (await http.publish(node, "orders", "a")).kind == "acknowledged"
        for query, messages, headers in batches:
            url = f"{node.url}/v1/topics/orders/messages:batch{query}"
            assert (await http.call("POST", url, json=messages, headers=headers)).status == 200
        assert await asyncio.to_thread(node.terminate) == 0
    names = "messaging.operation.name", "messaging.operation.type", "messaging.batch.message_count"
    spans = collector.named("POST /v1/topics/{topic}/messages:batch")
    assert [[span.attributes[name] for name in names] for span in spans] == [
        ["publish", "send", n] for n in (2, 3, 4, 5)
    ]
