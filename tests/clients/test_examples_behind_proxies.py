"""The example programs in Go and plain Python follow the retry rules of docs/clients/languages.md."""

import asyncio
import signal
import subprocess
import sys

import pytest

from falconq_cluster.client import Client
from tests.clients.tools import HERE, run
from tests.clients.ways import running
from tests.cluster.support.processes import free_ports, node_environment
from tests.cluster.support.proxy_faults import LOSSES, faulty_proxy
from tests.cluster.support.relay import relay, respond
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.deploy.tools import need

EXAMPLES = HERE.parents[1] / "examples"
TOKEN = "a-token-of-the-administrator"
PUBLISH = "import nodes; nodes.send('POST', '/v1/topics/releases/messages', {'message': {'build': 18}}, 'k'); print(18)"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    (directory / "token").write_text(TOKEN)
    with single_node(directory, token=TOKEN, admin_token_file=directory / "token", http_hosts="falconq") as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, token=TOKEN, timeout_s=DEADLINE_SECONDS) as connected:
        connected.put_topic("releases")
        yield connected
        connected.delete_topic("releases")


@pytest.fixture(scope="module")
def go(tmp_path_factory):
    need("go")
    directory = tmp_path_factory.mktemp("go")
    text = (EXAMPLES / "jobs.go").read_text()
    (directory / "jobs.go").write_text(text.replace("= 30 * time.Second", "= 6 * time.Second"))
    run(directory, "go", "build", "jobs.go")
    return (directory / "jobs",)


@pytest.fixture(params=["go", "python"])
def publisher(request):
    """A command that publishes build 18, and prints its number only after that."""
    return request.getfixturevalue("go") if request.param == "go" else (sys.executable, "-c", PUBLISH)


def variables(*urls):
    return {"FALCONQ_URL": ",".join(urls), "FALCONQ_TOKEN": TOKEN, "PYTHONPATH": str(EXAMPLES / "python")}


async def line(process):
    return (await asyncio.wait_for(process.stdout.readline(), DEADLINE_SECONDS)).decode().strip()


def test_a_redirect_or_a_sign_in_page_is_never_a_success(publisher, node):
    with faulty_proxy(node) as proxy, relay(node.http_port) as between:
        between.actions = [respond(302, f"Location: {node.url}/readyz")]
        for url in (between.url, f"{proxy}/login"):
            environment = node_environment({}) | variables(url)
            done = subprocess.run(
                publisher, env=environment, capture_output=True, text=True, check=False, timeout=DEADLINE_SECONDS
            )
            assert (done.returncode, done.stdout, "other than a node responded" in done.stderr) == (1, "", True)


async def test_a_dead_node_and_every_kind_of_lost_response_are_retried(publisher, node, client):
    (port,) = free_ports(1)
    with relay(node.http_port) as between:
        between.actions = [*LOSSES.values(), respond(429, "Retry-After: Fri, 31 Dec 1999 23:59:59 GMT")]
        async with running(*publisher, **variables(f"http://127.0.0.1:{port}", between.url)) as process:
            assert (await line(process)).endswith("18")
    assert (between.actions, len(client.replay("releases").messages)) == ([], 1)


async def test_the_go_worker_rejects_with_a_long_reason_gives_up_a_lost_lease_and_stops_cleanly(go, node, client):
    async def dead_letters():
        return client.dead_letters("releases").dead_letters or None

    async with running(*go, **variables(node.url)) as process:
        assert await line(process) == "building 18"
        client.publish("releases", "é" * 2000)
        (letter,) = await until("the message is a dead letter", dead_letters)
        assert len(letter.reason) == 1024

        client.publish("releases", {"build": 19, "seconds": 600})
        assert await line(process) == "building 19"
        client.seek("releases", "builder", "latest")
        assert await line(process) == "giving up 19"

        client.publish("releases", {"build": 20, "seconds": 1})
        assert await line(process) == "building 20"
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), DEADLINE_SECONDS) == 0
    consumer = client.consumer("releases", "builder")
    assert (consumer.lag_count, consumer.in_flight, consumer.returned) == (0, 0, 0)


async def test_the_knative_source_acknowledges_only_what_its_sink_has_accepted(node, client):
    client.put_topic("parcels", {"retry": {"minMs": 1, "maxMs": 1, "factor": 1}})
    client.publish("parcels", {"parcel": 5})

    async def is_settled():
        return not sink.actions and not any(each.in_flight + each.returned for each in client.consumers("parcels"))

    with relay(node.http_port) as sink:
        sink.actions = [respond(302, f"Location: {node.url}/readyz"), respond(502), respond(202)]
        source = EXAMPLES / "python/knative_source.py"
        async with running(sys.executable, source, K_SINK=sink.url, **variables(node.url)):
            await until("the sink has accepted the third delivery", is_settled)
    assert len(sink.heads) == 3
