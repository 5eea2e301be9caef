"""Each recipe of docs/guides/recipes.md does what it says on real nodes. Only waits, ports and paths are changed."""

import os
import sys
from pathlib import Path
from typing import Any

import aiohttp
import yaml
from cloudevents.core.bindings.http import to_binary_event
from cloudevents.core.v1.event import CloudEvent

from falconq_cluster.client import AsyncClient
from falconq_cluster.client.answers import Consumer
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import example, fenced, put_program, run
from tests.cluster.support.waiting import until
from tests.deploy.tools import running

ENCODE = """#!/bin/bash
# Takes until the job's lease was extended, however long that is.
cat > encoded.json
id=$(grep -o '^{"id":"[^"]*' encoded.json | cut -d '"' -f 4)
ends=$(grep -o '"expiresAt":"[^"]*' encoded.json | cut -d '"' -f 4)
until curl -s "$NODE/v1/topics/videos/messages/$id" | grep '"leaseExpiresAt":"' | grep -qv "$ends"; do sleep 0.1; done
"""


async def follow_recipes(cluster: Cluster, tmp_path: Path) -> None:
    (long_job,) = (text for _, text in fenced("guides/recipes.md", cluster))
    [trigger] = [text for language, text in fenced("reference/formats.md", cluster) if language == "yaml"]
    source = example("python/knative_source.py", cluster)
    (tmp_path / "nodes.py").write_text(example("python/nodes.py", cluster))
    async with AsyncClient([node.url for node in cluster.nodes.values()]) as client:
        await a_long_job_keeps_its_lease(long_job, client, cluster, tmp_path)
        await an_event_passes_through_a_topic_unchanged(trigger, source, client, tmp_path)


async def stored(client: AsyncClient, topic: str) -> list[Any]:
    """All that was acknowledged through any node."""
    await client.topic(topic)  # It is linearizable, so the client's node has caught up.
    return [message.message for message in (await client.peek(topic, count=1000)).messages]


def is_done(consumer: Consumer) -> bool:
    return (consumer.lag_count, consumer.in_flight, consumer.returned) == (0, 0, 0)


async def a_long_job_keeps_its_lease(script: str, client: AsyncClient, cluster: Cluster, folder: Path) -> None:
    await client.publish("videos", "holiday.mp4")
    put_program(folder / ".venv/bin/encode", ENCODE)
    quick = script.replace("sleep 20", "sleep 0.1").replace("--wait 20", "--wait 0.1")
    node = next(iter(cluster.nodes.values()))
    await run("bash", "-c", f"export NODE={node.url}\n{quick}true", folder=folder, cluster=cluster)
    assert '"message":"holiday.mp4"' in (folder / "encoded.json").read_text()
    assert is_done(await client.consumer("videos"))


async def an_event_passes_through_a_topic_unchanged(
    trigger: str, source: str, client: AsyncClient, folder: Path
) -> None:
    """It is sent twice, as after a lost answer. The source's sink is another topic."""
    uri = yaml.safe_load(trigger)["spec"]["subscriber"]["uri"]
    attributes = {"id": "1", "source": "/depot", "type": "parcel.late", "datacontenttype": "application/json"}
    sent = to_binary_event(CloudEvent(attributes, {"parcel": 5}))
    async with aiohttp.ClientSession() as session:
        for _ in range(2):
            async with session.post(uri, data=sent.body, headers=sent.headers | {"Prefer": "reply"}) as answer:
                assert (answer.status, await answer.read()) == (204, b"")
    await client.put_consumer("parcels", "knative")

    async def is_passed_on() -> bool:
        return is_done(await client.consumer("parcels", "knative"))

    variables = {"K_SINK": uri.replace("parcels", "passed"), "PYTHONPATH": str(folder)}
    with running([sys.executable, "-c", source], env=os.environ | variables):
        await until("the source has acknowledged the event", is_passed_on)
    assert await stored(client, "parcels") == await stored(client, "passed") == [{"parcel": 5}]
    assert (await client.peek("parcels")).messages[0].headers == (await client.peek("passed")).messages[0].headers
