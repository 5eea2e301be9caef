"""The HAProxy configuration of docs/operate/proxies.md keeps requests away from a node that hangs."""

import subprocess

import aiohttp
import pytest

from tests.cluster.support.impatient import assert_abandoned_pull_takes_nothing
from tests.cluster.support.pages import fenced
from tests.cluster.support.processes import STOP_SECONDS, free_ports
from tests.cluster.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("haproxy", "setpriv")]

REQUESTS_IN_A_ROW = 12
"""Round robin gives each node that is in use several of these requests."""


@pytest.fixture
async def cluster(make_cluster):
    made = make_cluster(long_poll_ms_max=60_000)
    made.start()
    await made.wait_ready()
    return made


@pytest.fixture
def haproxy(cluster, tmp_path):
    """Runs the page's configuration on a free loopback port, and yields the process and its URL."""
    (text,) = (text for language, text in fenced("operate/proxies.md", cluster) if language == "haproxy")
    (port,) = free_ports(1)
    assert "bind :8080" in text
    path = tmp_path / "haproxy.cfg"
    path.write_text(text.replace("bind :8080", f"bind 127.0.0.1:{port}"))
    # Without -n, HAProxy sizes its tables by the limit on open files, which is huge in some containers.
    command = ["setpriv", "--pdeathsig", "KILL", "haproxy", "-db", "-n", "256", "-f", path]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    yield process, f"http://127.0.0.1:{port}"
    process.kill()
    process.wait(STOP_SECONDS)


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
                except (aiohttp.ClientError, TimeoutError):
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
