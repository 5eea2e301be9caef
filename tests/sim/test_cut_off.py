"""A node that is cut off responds to every request within a second, whatever that waits for (P10)."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import patch

import pytest

from falconq_cluster.server.sqs.protocol import signatures
from tests.sim.profiles import QUIET
from tests.sim.shards.every_request import BILLING, HOME, ORDERS, EveryRequest, Sample
from tests.sim.shards.groups import Groups, begin
from tests.sim.shards.serving import Serving
from tests.sim.world.loop import AsyncWorld

pytestmark = [pytest.mark.slow, pytest.mark.rule("P10")]

LONG = 20_000
IDLE = "/v1/topics/orders_idle/consumers"
WAITS = (
    Sample("a pull", "POST", f"{IDLE}/c/pull", {"waitMs": LONG}),
    Sample("a consume", "GET", f"/topic/orders_idle/consume?consumerID=d&waitMs={LONG}"),
    Sample("a pull of topics", "POST", "/v1/pull", {"topics": ["orders_idle"], "consumer": "c", "waitMs": LONG}),
    Sample("a wait for a job", "GET", f"{ORDERS}/messages/<delayed>?consumer=billing&waitMs={LONG}"),
    Sample("a wait for unique keys", "POST", f"{ORDERS}/unique/lookup", {"keys": ["none"], "waitMs": LONG}),
    Sample("a receive", "POST", "ReceiveMessage", {"QueueUrl": "orders_dead", "WaitTimeSeconds": 20}, is_sqs=True),
)
OF_SHARDS = Sample("", "POST", "/v1/pull", {"topics": ["urgent", "orders_idle"], "consumer": "c", "waitMs": LONG})
STREAM = Sample("a stream", "GET", f"{IDLE}/s/events")


def play(story: Callable[[EveryRequest], Awaitable[None]]) -> None:
    every = EveryRequest(Groups(AsyncWorld("cut off"), QUIET))

    async def prepared() -> None:
        await every.start(3)
        for is_sqs in (False, True):
            await every.prepare(is_sqs=is_sqs)
        await story(every)

    with patch.object(signatures, "_check_time"):  # botocore signs with the real time.
        every.groups.run(prepared())


async def read_stream(every: EveryRequest, node: Serving) -> bytes:
    reader, socket = await every.groups.connect(every._port(node, is_sqs=False))
    socket.write(every._encoded(STREAM))
    return await reader.read()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_every_request_to_a_node_that_is_cut_off_ends_within_a_second(role: str) -> None:
    async def story(every: EveryRequest) -> None:
        home = every.groups[HOME]
        host = home.leader() if role == "leader" else home.follower()
        node = every.groups.serving[host.name]
        waiting = {sample.name: begin(every.send(node, sample)) for sample in (*WAITS, OF_SHARDS)}
        stream = begin(read_stream(every, node))
        acking = Sample("", "POST", f"{BILLING}/pull", {"ack": ["<lease>"], "waitMs": LONG, "minLevel": "high"})
        acked = begin(every.send(node, acking))
        await asyncio.sleep(0.5)
        assert not any(task.done() for task in (*waiting.values(), stream, acked))

        home.isolate(host)
        # Requests for the directory would succeed in the other shard, and change what the others name.
        samples = [each for each in every.samples() if "/v1/shards" not in each.target and "move" not in each.target]
        samples.append(replace(WAITS[0], name="an index", headers={"FalconQ-Min-Index": str(10**9)}))
        for within_s in (0.85, 0.2):  # The first requests come before the node knows, and the second ones afterwards.
            sent = {sample.name: begin(every.send(node, sample)) for sample in samples}
            await asyncio.sleep(within_s)
            assert [name for name, task in (waiting | sent).items() if not task.done()] == []
        assert {name: task.result()[0] for name, task in waiting.items()} == dict.fromkeys(waiting, 503)
        assert {sent[name].result()[0] for name in ("publish", "a linearizable read", "sqsSendMessage")} == {503}
        assert b'"reason":"draining"' in stream.result()
        assert acked.result()[0] == 204, "an error would hide that its acknowledgement was applied"
        assert node.leftovers() == []

    play(story)


def test_relayed_requests_leave_a_member_of_the_home_that_is_cut_off() -> None:
    async def story(every: EveryRequest) -> None:
        home, relay = every.groups[HOME], every.nodes[0]
        publish = Sample("", "POST", "/v1/topics/orders_idle/messages", {"message": 1}, {"Idempotency-Key": "k"})
        await every.send(relay, Sample("", "GET", ORDERS))
        await asyncio.sleep(0.5)  # The relay turns to the home's leader.
        pull = begin(every.send(relay, WAITS[0]))
        await asyncio.sleep(0.5)
        home.isolate(home.leader())
        async with asyncio.timeout(1):
            assert (await every.send(relay, publish))[0] == 504
            assert (await every.send(relay, publish))[0] == 201
            assert [each["message"] for each in json.loads((await pull)[1])["deliveries"]] == [1]

    play(story)
