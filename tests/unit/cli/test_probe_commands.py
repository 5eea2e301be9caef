"""Whoever stands beside a node learns from a command whether it serves and whether it may go."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app
from falconq_cluster.server.node.probe import ONLY_MEMBER

OTHERS_MISSING = "without this node 1 of 3 members would serve and 2 are needed"


class Node(HTTPServer):
    """Answers the two questions as it is told to, the last answer again and again."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answers: dict[str, list[list[str]]] = {}
        self.asked: list[str] = []

    @property
    def address(self) -> str:
        return f"0.0.0.0:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    server: Node

    def do_GET(self) -> None:
        self.server.asked.append(self.path)
        left = self.server.answers[self.path]
        reasons = left.pop(0) if len(left) > 1 else left[0]
        body = json.dumps({"reasons": reasons}).encode()
        self.send_response(503 if reasons else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def node() -> Iterator[Node]:
    with Node() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def falconq(*words: str, **settings: str) -> Result:
    return CliRunner().invoke(app, words, env={f"FALCONQ_{name.upper()}": value for name, value in settings.items()})


def test_ready_says_so_or_why_not_by_the_settings_of_the_container(node: Node) -> None:
    node.answers["/readyz"] = [["no leader is known", "and more"], []]
    said = falconq("ready", http_address=node.address)
    assert (said.exit_code, said.stdout) == (1, "no leader is known\nand more\n")
    said = falconq("ready", http_address=node.address)
    assert (said.exit_code, said.stdout) == (0, "ready\n")


def test_ready_needs_no_other_setting_to_be_right(node: Node, tmp_path: Path) -> None:
    node.answers["/readyz"] = [[]]
    file = tmp_path / "falconq.toml"
    file.write_text(f'http_address = "{node.address}"\nnode_id = "-"\nunknown = 1\n')
    assert falconq("ready", config=str(file), cluster_secret_file="/nowhere").exit_code == 0
    refused = falconq("ready", http_address="8080")
    assert refused.exit_code == 78
    assert "is not HOST:PORT" in refused.stderr


def test_a_node_that_does_not_answer_is_not_ready_and_not_waited_for(node: Node) -> None:
    address = node.address
    node.server_close()
    for words in (["ready"], ["may-stop", "--wait-s", "600", "--serve-on-s", "600"]):
        said = falconq(*words, http_address=address)
        assert said.exit_code == 1
        assert "the node does not answer at 127.0.0.1:" in said.stdout


def test_may_stop_waits_until_the_others_are_enough(node: Node) -> None:
    node.answers["/v1/health/quorum-critical"] = [[OTHERS_MISSING], [OTHERS_MISSING], []]
    said = falconq("may-stop", "--wait-s", "600", http_address=node.address)
    assert (said.exit_code, len(node.asked)) == (0, 3)


def test_may_stop_gives_up_when_its_time_is_over_and_says_who_is_missing(node: Node) -> None:
    node.answers["/v1/health/quorum-critical"] = [[OTHERS_MISSING]]
    said = falconq("may-stop", http_address=node.address)
    assert (said.exit_code, said.stdout) == (1, f"{OTHERS_MISSING}\n")


def test_may_stop_does_not_wait_for_others_where_there_are_none(node: Node) -> None:
    node.answers["/v1/health/quorum-critical"] = [[ONLY_MEMBER]]
    said = falconq("may-stop", "--wait-s", "600", http_address=node.address)
    assert (said.exit_code, len(node.asked)) == (0, 1)
