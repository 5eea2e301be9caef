"""A client that disconnects from a relayed request affects neither other clients nor the node's own calls."""

import asyncio
import gc
import socket
import weakref
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import uvloop

from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.gateway.http.connections import SPARE_SECONDS
from falconq_cluster.server.shards.transport.calls import Reach
from falconq_cluster.server.shards.transport.hop import Hop
from falconq_cluster.server.shards.transport.links import Contact, Dialler, Link
from falconq_cluster.server.shards.transport.pool import Pool, PoolGroup, RelayLimits
from tests.cluster.support.impatient import connections, gauge, impatient_clients, raw_request
from tests.cluster.support.processes import SECRET
from tests.cluster.support.shard_topics import publish, stored
from tests.cluster.support.shards import FIRST, running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

HOME = "shard-1"
PATIENCE_MS = int(DEADLINE_SECONDS * 1000)
PUBLISH = raw_request("POST", "/v1/topics/far/messages", {"message": 1})


def process_state(node):
    return Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.fixture
async def shards(tmp_path, http):
    # With the smallest work budget, responses wait for their turn while their links already serve other requests.
    # Each client that leaves costs a new link, and on a busy machine one of those takes more than the default second.
    timeouts = {"connect_timeout_ms": PATIENCE_MS, "handshake_timeout_ms": PATIENCE_MS}
    async with running_shards(tmp_path, http, 1, 1, request_work_ms_max=1, **timeouts) as made:
        await made.place(far=HOME, idle=HOME)
        for path in ("far", "idle", "idle/consumers/c"):
            await made.until_ok("PUT", f"/v1/topics/{path}", {})
        yield made


async def test_a_publish_gets_its_response_on_a_link_that_a_leaving_client_has_just_used(shards, http):
    """The relaying node finds the cancellations, the lists' responses and the publishes in one loop iteration."""
    relay, home = shards.node(), shards.node(HOME)
    await asyncio.gather(*(publish(shards, "far", number) for number in range(30)))  # This opens the links.
    leaving, staying = await connections(relay, 10), await connections(relay, 10)

    async def are_relayed():
        return await gauge(http, relay, "falconq_http_inflight_requests") > len(leaving)

    async def is_idle():
        return await asyncio.to_thread(process_state, relay) == "S"

    home.pause()
    for _, writer in leaving:
        writer.write(raw_request("GET", "/v1/topics"))
    await until("the lists wait for the paused shard", are_relayed)
    for _, writer in leaving:
        writer.close()
    await are_relayed()  # The node has now seen the ends of their input, and cancels the lists a little later.
    await until("the node waits for its sockets", is_idle)
    relay.pause()
    await asyncio.sleep(SPARE_SECONDS)  # A paused node can't show that those timers are due.
    home.resume()
    await shards.until_ok(
        "GET", "/v1/topics/far?consistency=linearizable", shard=HOME
    )  # It has responded to the lists.
    for _, writer in staying:
        writer.write(PUBLISH)
    relay.resume()
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert [(await reader.readline()).split()[1] for reader, _ in staying] == [b"201"] * len(staying)
    finally:
        for _, writer in staying:
            writer.close()


async def test_publishers_get_every_response_beside_impatient_pullers(shards):
    async def keep_publishing():
        answers = [await publish(shards, "far", number) for number in range(60)]
        return [answer for answer in answers if answer.status != 201]

    pull = raw_request("POST", "/v1/topics/idle/consumers/c/pull", {})
    async with impatient_clients(shards.node(), pull, 30, patience_s=0.02):
        failures = await asyncio.gather(*(keep_publishing() for _ in range(30)))
        assert not any(failures), f"{failures}\n{shards.logs()}"


async def test_moves_end_beside_impatient_publishers(shards):
    """The target of the moves relays the publishes, so its calls for the moved rows share their links."""
    families = [f"moving{number}" for number in range(20)]
    await shards.place(**dict.fromkeys(families, HOME))
    for family in families:
        assert (await publish(shards, family, family)).status == 201

    async def has_moved(family):
        return (await shards.until_ok("GET", f"/v1/families/{family}")).body["shard"] == FIRST

    async with impatient_clients(shards.node(), PUBLISH, 40, patience_s=0.05):
        for family in families:
            await shards.until_ok("POST", f"/v1/shards/{FIRST}/moves", {"families": [family], "force": True})
        for family in families:
            await until(f"{family} has moved", partial(has_moved, family))
    assert [await stored(shards, family) for family in families] == [[family] for family in families]


async def test_a_request_that_is_cancelled_after_its_response_leaves_the_link_to_the_next_one(shards):
    loop = asyncio.get_running_loop()
    dialler = Dialler(
        secret=SECRET.encode(),
        tls=None,
        timeout_ms=PATIENCE_MS,
        decrypted=memoryview(b""),
        responses=ResponseBudget(1 << 20),
    )
    pool = Pool(HOME, "", dialler=dialler, clock=LoopClock(loop), group=PoolGroup(RelayLimits()))
    pool.set_addresses([shards.node(HOME).settings["shard_address"]])
    with closing(pool):
        await pool.call(Reach(), type(None), PATIENCE_MS)  # This opens the only link.
        first, second = loop.create_future(), loop.create_future()
        hop = Hop(remaining_ms=PATIENCE_MS, origin=(await shards[HOME].views())[0]["clusterID"])
        answered = pool.begin(hop, PUBLISH, first.set_result)
        assert (await first).status == 201
        assert pool.begin(hop, PUBLISH, second.set_result) is not None
        answered.cancel()
        assert getattr(await second, "status", "unknown outcome") == 201


def test_a_link_that_is_given_up_at_any_moment_of_its_opening_is_freed_without_the_collector():
    """A burst of requests freezes its objects, so a cycle among them would stay."""
    dialler = Dialler(
        secret=b"", tls=None, timeout_ms=PATIENCE_MS, decrypted=memoryview(b""), responses=ResponseBudget(1 << 20)
    )

    async def given_up(port, iteration_count):
        link = Link(Contact(f"127.0.0.1:{port}"))
        opening = asyncio.create_task(link.open(dialler, HOME, ""))
        for _ in range(iteration_count):
            await asyncio.sleep(0)
        opening.cancel()
        await asyncio.wait([opening])
        return weakref.ref(link)

    async def kept():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            links = [await given_up(listener.getsockname()[1], count) for count in range(12)]
            for _ in range(10):
                await asyncio.sleep(0)
            return [count for count, link in enumerate(links) if link()]

    gc.disable()
    try:
        assert not uvloop.run(kept())
    finally:
        gc.enable()
