"""The HAProxy configuration of docs/operate/proxies.md keeps requests away from a node that hangs."""

import asyncio
import re
import subprocess

import aiohttp
import pytest

from tests.cluster.support.impatient import assert_abandoned_pull_takes_nothing
from tests.cluster.support.pages import fenced
from tests.cluster.support.processes import STOP_SECONDS, free_ports
from tests.cluster.support.sqs import open_endpoints
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

pytestmark = [pytest.mark.slow, pytest.mark.needs("haproxy", "setpriv")]

REQUESTS_IN_A_ROW = 12
"""Round robin gives each node that is in use several of these requests."""


@pytest.fixture
async def cluster(make_cluster):
    made = make_cluster(long_poll_ms_max=60_000)
    open_endpoints(made)
    made.start()
    await made.wait_ready()
    return made


@pytest.fixture
def haproxy(request, cluster, tmp_path):
    """Runs the page's section of this name on a free loopback port, and yields the process and its URL."""
    (text,) = (
        text for _, text in fenced("operate/proxies.md", cluster) if text.startswith(f"listen {request.param}\n")
    )
    for number, node in enumerate(cluster.nodes.values()):
        text = text.replace(f"localhost:{9324 + number}", node.settings["sqs_address"])
    (port,) = free_ports(1)
    text, count = re.subn(r"bind :\d+", f"bind 127.0.0.1:{port}", text)
    assert count == 1
    path = tmp_path / "haproxy.cfg"
    path.write_text(text.replace(" 60s", " 600s"))  # No timeout may end a request within a test.
    # Without -n, HAProxy sizes its tables by the limit on open files, which is huge in some containers.
    command = ["setpriv", "--pdeathsig", "KILL", "haproxy", "-db", "-n", "256", "-f", path]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    yield process, f"http://127.0.0.1:{port}"
    process.kill()
    process.wait(STOP_SECONDS)


@pytest.mark.parametrize("haproxy", ["falconq"], indirect=True)
async def test_an_abandoned_pull_ends_and_a_paused_node_gets_no_requests_until_it_resumes(cluster, haproxy):
    process, url = haproxy

    async def reaches_exactly(names):
        """One failed request fails the series. Callers repeat it, since overload can fail a healthy node's check."""
        assert process.poll() is None, "HAProxy has exited"
        reached = set()
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(5), raise_for_status=True) as session:
            for _ in range(REQUESTS_IN_A_ROW):
                try:
                    async with session.get(f"{url}/v1/cluster") as response:
                        reached.add((await response.json())["node"])
                except aiohttp.ClientError, TimeoutError:
                    return False
        return reached == names

    names = set(cluster.nodes)
    await until("requests reach all nodes", lambda: reaches_exactly(names))
    await assert_abandoned_pull_takes_nothing(cluster, url)
    paused, _ = await cluster.followers()
    paused.pause()
    try:
        await until("requests reach only the other nodes", lambda: reaches_exactly(names - {paused.name}))
    finally:
        paused.resume()
    await until("requests reach the resumed node too", lambda: reaches_exactly(names))


@pytest.mark.parametrize("haproxy", ["falconq_sqs"], indirect=True)
async def test_sqs_requests_at_a_paused_node_are_ended(cluster, haproxy):
    async def status():
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(DEADLINE_SECONDS)) as session:
            try:
                async with session.get(f"{haproxy[1]}/?Action=ListQueues") as response:
                    return response.status
            except aiohttp.ClientError:
                return None

    async def serves():
        return set(await asyncio.gather(*(status() for _ in range(REQUESTS_IN_A_ROW)))) == {200}

    await until("the proxy serves", serves)
    paused, _ = await cluster.followers()
    paused.pause()
    try:
        await until("the other nodes serve all requests", serves)
    finally:
        paused.resume()
