"""A node whose store is damaged while it serves, or while it is stopped.

Rules: only blocks that hold messages are damaged, and none that the node has read since its start.
"""

import errno
import json
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from urllib.request import urlopen

import aiohttp
import pytest

from falconq_cluster.client import Client
from falconq_cluster.common.errors import EXIT_BUG, EXIT_CONFIGURATION, EXIT_DISK, FalconQError
from falconq_cluster.server.node.disk.verification import verify
from falconq_cluster.server.raft.repair.notes import DAMAGE_FILE
from tests.cluster.support import buggy_node
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for
from tests.table_damage import flip, flip_in, manifest_records

MESSAGES = 400
STEP_BYTES = 4_000
"""Less than a message takes, so each block of messages is hit."""


def damage(node: Node) -> None:
    """Flip a bit in each message's block; the rest of the table, where its index and small rows are, stays."""
    tables = sorted(node.store.glob("*.ldb"), key=lambda path: path.stat().st_size)
    with tables[-1].open("r+b") as table:
        for place in range(100_000, tables[-1].stat().st_size * 3 // 4, STEP_BYTES):
            table.seek(place)
            byte = table.read(1)
            table.seek(place)
            table.write(bytes([byte[0] ^ 16]))


async def test_without_repairs_a_node_that_meets_damage_ends_at_once_and_the_others_serve_on(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster(store_repair=False)
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    messages = [{"message": os.urandom(3_000).hex()} for _ in range(MESSAGES)]
    url = f"{nodes[0].url}/v1/topics/t/messages:batch"
    for start in range(0, MESSAGES, 100):
        assert (await http.call("POST", url, json=messages[start : start + 100])).status == 200
    await cluster.converge()
    node, other = nodes[0], nodes[1]
    assert node.terminate() == 0
    node.start()
    await cluster.wait_ready()
    damage(node)

    async def ended() -> bool:
        try:
            answer = await http.call("GET", f"{node.url}/topic/t/peek?offset=0&batch=1000")
        except aiohttp.ClientError, OSError:
            return not node.is_running
        assert answer.status != 500, answer
        return False

    await until("the damaged node has ended", ended)
    assert node.wait() == EXIT_DISK
    assert "process_ended" in node.log_tail()
    assert str(node.store) in node.log_tail()
    read = await cluster.read_all(other, "t")
    assert [message["message"] for message in read] == [message["message"] for message in messages]
    assert (await http.call("POST", f"{other.url}/topic/t/publish", json={"message": "goes on"})).status == 200

    node.start()
    assert node.wait() == 78
    assert str(node.data / DAMAGE_FILE) in node.log_tail()
    node.wipe()
    node.start()
    await cluster.wait_ready()
    await cluster.converge()
    assert len(await cluster.read_all(node, "t")) == MESSAGES + 1


@pytest.fixture(scope="module")
def intact(tmp_path_factory):
    """The data of a stopped node."""
    with single_node(tmp_path_factory.mktemp("intact")) as node, Client(node.url) as client:
        for _ in range(MESSAGES):
            client.publish("t", os.urandom(3_000).hex())
        assert node.terminate() == 0
    return node.data


@pytest.fixture
def stopped(intact, tmp_path):
    node = Node("n1", tmp_path, *free_ports(1), 0)
    shutil.copytree(intact, node.data)
    yield node
    node.kill()


def largest_table(node):
    return max(node.store.glob("*.ldb"), key=lambda path: path.stat().st_size)


def manifest(node):
    return node.store / (node.store / "CURRENT").read_text().strip()


def cut(path, share):
    os.truncate(path, int(path.stat().st_size * share))


def serve(node):
    node.start()
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
        client.topics(fresh=True)


def read_messages(node):
    with urlopen(f"{node.url}/topic/t/peek?offset=0&batch=1000", timeout=DEADLINE_SECONDS) as response:
        return response.read()


def assert_start_is_refused(node, cause):
    node.start()
    assert node.wait() == EXIT_CONFIGURATION
    refusal = node.log_tail().splitlines()[-1]
    assert all(words in refusal for words in ("the store is damaged", cause, "if all other members serve")), refusal


@pytest.mark.parametrize(
    ("harm", "cause"),
    [
        pytest.param(lambda node: cut(largest_table(node), 0.5), ".ldb has", id="truncated table"),
        pytest.param(lambda node: cut(largest_table(node), 0), ".ldb has 0 of", id="empty table"),
        pytest.param(lambda node: largest_table(node).unlink(), "missing files", id="missing table"),
        pytest.param(lambda node: manifest(node).unlink(), "MANIFEST", id="missing manifest"),
        pytest.param(lambda node: cut(manifest(node), 0), "descriptor", id="empty manifest"),
        pytest.param(lambda node: cut(node.store / "CURRENT", 0.5), "CURRENT", id="truncated pointer"),
    ],
)
def test_a_start_and_a_check_name_the_damage_and_the_remedy(stopped, harm, cause):
    harm(stopped)
    assert cause in "".join(verify(stopped.data, lambda *_: None).problems)
    assert_start_is_refused(stopped, cause)


def test_the_journal_replaces_what_a_truncated_manifest_has_lost(stopped):
    cut(manifest(stopped), 0.5)
    serve(stopped)
    with Client(stopped.url) as client:
        assert len(client.pull("t", "c", count=MESSAGES)) == MESSAGES


def test_a_table_that_is_truncated_under_a_running_node_leaves_a_line_and_refuses_the_next_start(stopped):
    serve(stopped)
    cut(largest_table(stopped), 0.1)
    with suppress(OSError):
        read_messages(stopped)
    assert stopped.wait() == -signal.SIGBUS
    assert "Fatal Python error: Bus error" in stopped.log.read_text()
    assert_start_is_refused(stopped, ".ldb has")


def check_until_it_ends(node):
    with suppress(FalconQError), Client(node.url, timeout_s=1) as client:
        client.check_data()
    assert node.wait() == EXIT_DISK


def test_a_single_node_stops_for_damage_in_a_filter_which_an_offline_check_finds_too(stopped):
    serve(stopped)
    flip_in(stopped.store, "filter")
    check_until_it_ends(stopped)
    assert_start_is_refused(stopped, "there is no other member")
    (stopped.data / DAMAGE_FILE).unlink()
    assert "the filter has a wrong checksum" in "".join(verify(stopped.data, lambda *_: None).problems)


def test_a_wrong_length_in_the_manifest_is_found_and_costs_no_table(stopped):
    serve(stopped)
    tables = set(stopped.store.glob("*.ldb"))
    flip(manifest(stopped), manifest_records(manifest(stopped))[-1] + 5)
    check_until_it_ends(stopped)
    assert_start_is_refused(stopped, "has a wrong length")
    (stopped.data / DAMAGE_FILE).unlink()
    assert_start_is_refused(stopped, "has a wrong length")
    assert set(stopped.store.glob("*.ldb")) == tables


def damage_journal(node):
    """Flips a bit in an entry that the store has, and returns its segment."""
    segment = max((node.data / "journal").glob("*.seg"), key=lambda path: path.stat().st_size)
    flip(segment, segment.read_bytes().index(b"\xf0GRP", 100_000) + 100)
    return segment


def assert_has_all_messages(node, count):
    serve(node)
    assert len(json.loads(read_messages(node))["messages"]) == count
    assert node.terminate() == 0
    assert verify(node.data, lambda *_: None).problems == []


def test_without_repairs_a_node_stops_for_damage_in_its_journal(stopped):
    stopped.settings["store_repair"] = False
    serve(stopped)
    segment = damage_journal(stopped)
    check_until_it_ends(stopped)
    stopped.start()
    assert stopped.wait() == EXIT_CONFIGURATION
    assert segment.name in stopped.log_tail().splitlines()[-1]
    words = ["node", "recover", "--sole-survivor", "--force", "--data-dir", str(stopped.data)]
    done = Cluster.cli(*words, typed="n1\n")
    assert done.returncode == 0, done.stderr
    assert_has_all_messages(stopped, MESSAGES)


@pytest.mark.rule("P27")
def test_a_single_node_drops_damaged_entries_that_its_store_has_and_serves_on(stopped):
    serve(stopped)
    segment = damage_journal(stopped)
    with Client(stopped.url, timeout_s=DEADLINE_SECONDS) as client:
        client.publish("t", "before")
        client.check_data()
        wait_for("the check has ended", lambda: "store_checked" in stopped.log.read_text() or not stopped.is_running)
        assert "journal_repaired" in stopped.log.read_text()
        client.publish("t", "after")
    wait_for("the damaged segment is gone", lambda: not segment.exists())
    stopped.kill()
    assert_has_all_messages(stopped, MESSAGES + 2)


@pytest.mark.rule("P27")
def test_a_start_drops_damaged_entries_that_the_store_has(stopped):
    damage_journal(stopped)
    assert_has_all_messages(stopped, MESSAGES)
    assert "journal_repaired" in stopped.log.read_text()


@pytest.mark.rule("P26")
def test_a_node_disconnects_its_clients_before_it_checks_its_store_for_a_bug(stopped):
    stopped.wrapper = [sys.executable, buggy_node.__file__]
    serve(stopped)
    address = ("127.0.0.1", stopped.http_port)
    with socket.create_connection(address, DEADLINE_SECONDS) as connection:
        stopped.send(signal.SIGUSR1)
        with suppress(ConnectionError):
            connection.sendall(b"DELETE /v1/topics/t HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert connection.recv(100) == b""

    def is_refused():
        with socket.socket() as probe:
            return probe.connect_ex(address) == errno.ECONNREFUSED

    wait_for("the node refuses connections", is_refused)
    assert stopped.is_running
    stopped.send(signal.SIGUSR2)
    assert stopped.wait() == EXIT_BUG
    assert "process_ended" in stopped.log_tail()
