"""Whatever clients send or leave unread, the memory of a real node stays bounded, and it serves others."""

import asyncio
import json
import ssl
import warnings
from contextlib import closing, contextmanager

import pytest
import trustme
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from falconq_cluster.client import Client
from falconq_cluster.server.gateway.http.listener import HANDSHAKE_SECONDS
from tests.cluster.support.memory import MB, Crowd, Memory, first_bytes, memory_cap, unsent_bytes
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.shards import running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, stays

ADMIN = "an-admin-token-only-for-these-tests"
GIB = 1 << 30
WIDE = "x" * 900_000
LINES = f"Host: localhost\r\nAuthorization: Bearer {ADMIN}\r\n"
PEEK = f"GET /topic/wide/peek?offset=0&batch=3 HTTP/1.1\r\n{LINES}\r\n".encode()
STALLED_PUBLISH = f"POST /topic/wide/publish HTTP/1.1\r\n{LINES}Content-Length: {MB}\r\n\r\n".encode() + bytes(MB - 1)
UNFINISHED_HEAD = f"GET /metrics HTTP/1.1\r\n{LINES}".encode() + (b"X-Padding: " + b"x" * 8000 + b"\r\n") * 95
UNREAD_GROWTH_MAX = 400 * MB
TLS_LINK_BYTES = 256 * 1024
"""The loop allocates this for each TLS connection. It is resident only if the allocator reuses memory for it."""
REQUESTS_GROWTH_MAX = 200 * MB
"""The budget has 67 MB, and the allocator's gaps take as much again. Without it, each load takes more than 400 MB."""


class Secured:
    """A node with the default limits, tokens, and all addresses for clients."""

    def __init__(self, directory, *, has_tls, wrapper):
        self.port, self.sqs_port, self.admin_port = free_ports(3)
        settings = {
            "admin_token": ADMIN,
            "sqs_address": f"127.0.0.1:{self.sqs_port}",
            "admin_address": f"127.0.0.1:{self.admin_port}",
        }
        self.tls = ca_file = None
        if has_tls:
            ca_file, pair = certificate(directory, "127.0.0.1")
            settings |= {"http_cert_file": pair, "http_key_file": pair}
            self.tls = ssl.create_default_context(cafile=ca_file)
        self.node = Node("n1", directory, self.port, 0, settings=settings, wrapper=wrapper)
        url = f"{'https' if has_tls else 'http'}://127.0.0.1:{self.admin_port}"
        self.client = Client(url, token=ADMIN, ca_file=ca_file, timeout_s=DEADLINE_SECONDS)

    def sqs_request(self, body, *, roles=None, secret=None):
        """Returns a SendMessage that is signed if it has `roles`, and with a wrong signature if it has `secret`."""
        headers = {"X-Amz-Target": "AmazonSQS.SendMessage", "Content-Type": "application/x-amz-json-1.0"}
        request = AWSRequest("POST", "http://localhost/", headers | {"Host": "localhost"}, body)
        if roles is not None:
            keys = self.client.create_token(f"holder-of-{roles[0]}", roles).keys
            credentials = Credentials(keys.access_key_id, secret or keys.secret_access_key)
            SigV4Auth(credentials, "sqs", "us-east-1").add_auth(request)
        lines = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())
        return f"POST / HTTP/1.1\r\n{lines}Content-Length: {len(body)}\r\n\r\n".encode() + body


def certificate(directory, name):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca_file := directory / "ca.pem")
    authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(pair := directory / "node.pem")
    return ca_file, pair


@contextmanager
def secured(directory, *, has_tls=False, wrapper=()):
    made = Secured(directory, has_tls=has_tls, wrapper=list(wrapper))
    made.node.start()
    try:
        with made.client:
            for _ in range(3):
                made.client.publish("wide", WIDE)
            yield made
        assert made.node.is_running
        assert not [line for line in made.node.log.read_text().splitlines() if json.loads(line)["level"] == "error"]
    finally:
        made.node.kill()


def statuses(responses):
    return {response[9:12].decode() for response in responses}


def check_growth(memory, bytes_max, kernel_bytes=0):
    print(f"The node grew by {memory.growth_bytes // MB} MB, and the kernel holds {kernel_bytes // MB} MB for it.")
    assert memory.growth_bytes + kernel_bytes < bytes_max


def work_once(client, message):
    """Publishes, pulls and acknowledges a message, as a client that reads its responses and retries after 429."""
    client.publish("work", message)
    (leased,) = client.pull("work", "worker")
    assert leased.message == message
    leased.ack()


def long_queue_url():
    return json.dumps({"QueueUrl": "%" * (8 * MB), "MessageBody": "m"}).encode()


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_300_clients_that_do_not_read_cost_less_than_400_mb(tmp_path, has_tls):
    with secured(tmp_path, has_tls=has_tls) as served, Crowd(served.tls) as crowd:
        memory = Memory(served.node)
        responses = await first_bytes(await crowd.send(served.port, PEEK, 300))
        check_growth(memory, UNREAD_GROWTH_MAX, unsent_bytes(served.port))
        assert "200" in statuses(responses)
        work_once(served.client, WIDE)


async def test_unsigned_sqs_requests_are_refused_before_their_bodies_end(tmp_path):
    with secured(tmp_path) as served, Crowd() as crowd:
        memory = Memory(served.node)
        responses = await first_bytes(await crowd.send(served.sqs_port, served.sqs_request(bytes(8 * MB))[:-1], 40))
        assert all(b"MissingAuthenticationToken" in response for response in responses)
        check_growth(memory, 64 * MB)


async def test_sqs_requests_that_only_name_a_key_share_the_request_budget(tmp_path):
    with secured(tmp_path) as served, Crowd() as crowd:
        request, memory = served.sqs_request(bytes(8 * MB), roles=["publish"], secret="wrong"), Memory(served.node)
        clients = await crowd.send(served.sqs_port, request[:-1], 60)
        work_once(served.client, WIDE)
        check_growth(memory, 150 * MB)
        assert b"RequestThrottled" in (await first_bytes(clients[:1]))[0]


async def test_a_queue_url_of_8_million_percent_signs_is_refused_cheaply(tmp_path):
    with secured(tmp_path) as served, Crowd() as crowd:
        request, memory = served.sqs_request(long_queue_url(), roles=["metrics"]), Memory(served.node)
        (response,) = await first_bytes(await crowd.send(served.sqs_port, request, 1))
        assert b"NonExistentQueue" in response
        check_growth(memory, 50 * MB)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_unfinished_requests_on_all_ports_share_one_budget(tmp_path, has_tls):
    with secured(tmp_path, has_tls=has_tls) as served, Crowd(served.tls) as crowd:
        memory = Memory(served.node)
        await crowd.send(served.port, STALLED_PUBLISH, 150)
        for port in (served.port, served.admin_port, served.sqs_port):
            await crowd.send(port, UNFINISHED_HEAD, 70)
        work_once(served.client, WIDE)
        check_growth(memory, REQUESTS_GROWTH_MAX)


async def test_idle_connections_and_streams_keep_no_response(tmp_path):
    with secured(tmp_path) as served:
        memory, streams = Memory(served.node), []
        try:
            for number in range(40):
                for request in (
                    PEEK,
                    f"GET /v1/topics/wide/consumers/c{number}/events HTTP/1.1\r\n{LINES}\r\n".encode(),
                ):
                    reader, writer = await asyncio.open_connection("127.0.0.1", served.port, limit=MB)
                    streams.append(writer)
                    writer.write(request)
                    await reader.readexactly(3 * len(WIDE))
            check_growth(memory, 60 * MB)
        finally:
            for writer in streams:
                writer.close()


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_a_node_that_relays_for_clients_that_do_not_read_stays_bounded(tmp_path, http, has_tls):
    ca_file, pair = certificate(tmp_path, "n1")
    files = {"raft_cert_file": pair, "raft_key_file": pair, "raft_ca_file": ca_file} if has_tls else {}
    patient = {"connect_timeout_ms": 60_000, "handshake_timeout_ms": 60_000, "request_timeout_ms": 60_000}
    async with running_shards(tmp_path, http, 1, 1, admin_token=ADMIN, **files, **patient) as shards:
        await shards.place(wide="shard-1", work="shard-1")
        relay, home = shards.node("shard-0"), shards.node("shard-1")
        with Client(relay.url, token=ADMIN, direct=False, timeout_s=DEADLINE_SECONDS) as client, Crowd() as crowd:
            for _ in range(3):
                client.publish("wide", WIDE)
            memories = Memory(relay), Memory(home)
            responses = await first_bytes(await crowd.send(relay.http_port, PEEK, 300))
            for memory in memories:
                check_growth(memory, UNREAD_GROWTH_MAX + has_tls * 300 * TLS_LINK_BYTES, unsent_bytes(relay.http_port))
            assert {"200"} <= statuses(responses) <= {"200", "429"}
            work_once(client, WIDE)


async def test_the_shard_address_waits_for_a_tls_handshake_as_long_as_it_is_set_to(tmp_path, http):
    ca_file, pair = certificate(tmp_path, "n1")
    files = {"raft_cert_file": pair, "raft_key_file": pair, "raft_ca_file": ca_file}
    async with running_shards(tmp_path, http, 1, **files, handshake_timeout_ms=600_000) as shards:
        host, port = shards.node("shard-0").settings["shard_address"].split(":")
        reader, writer = await asyncio.open_connection(host, port)

        async def is_open():
            return not reader.at_eof() and reader.exception() is None

        with closing(writer):
            await stays("the silent connection is open", is_open, seconds=HANDSHAKE_SECONDS + 1)


async def test_strangers_on_the_ports_between_nodes_cost_little(make_cluster):
    shard_port = free_ports(1)[0]
    cluster = make_cluster()
    node = cluster["n1"]
    node.settings["shard_address"] = f"127.0.0.1:{shard_port}"
    cluster.start()
    await cluster.wait_ready()
    memory = Memory(node)
    with Crowd() as crowd:
        for port, start in ((node.raft_port, (60_000).to_bytes(4, "big")), (shard_port, b"\2\0\0\0\0\0\0\0\1")):
            await crowd.send(port, start + bytes(59_000), 120)
            await crowd.send(port, start[:1] + b"\xff" * MB, 120)
        await cluster.wait_ready()
        check_growth(memory, 64 * MB)


async def test_a_node_with_1_gib_survives_all_loads_at_once_and_serves_a_client(tmp_path):
    with memory_cap(GIB) as wrapper, secured(tmp_path, wrapper=wrapper) as served, Crowd() as crowd:
        if not wrapper:
            warnings.showwarning("No cgroup can be made, so only the peak is checked.", UserWarning, __file__, 0)
        memory = Memory(served.node)
        unsigned = served.sqs_request(bytes(8 * MB))[:-1]
        unverified = served.sqs_request(bytes(8 * MB), roles=["publish"], secret="wrong")[:-1]
        percent_signs = served.sqs_request(long_queue_url(), roles=["metrics"])

        async def leave_unread():
            for _ in range(2):
                await first_bytes(await crowd.send(served.port, PEEK, 300))

        async def send_long_urls():
            while b"NonExistentQueue" not in b"".join(
                await first_bytes(await crowd.send(served.sqs_port, percent_signs, 4))
            ):
                assert served.node.is_running

        loads = asyncio.gather(
            leave_unread(),
            send_long_urls(),
            crowd.send(served.sqs_port, unsigned, 130),
            crowd.send(served.sqs_port, unverified, 130),
        )
        served_count = 0
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not loads.done():
                await asyncio.to_thread(work_once, served.client, WIDE if served_count % 2 else "small")
                served_count += 1
        await loads
        print(f"The peak was {memory.peak_bytes // MB} MB, and the client was served {served_count} times.")
        assert memory.peak_bytes + unsent_bytes(served.port) < GIB * 3 // 4
        work_once(served.client, WIDE)
