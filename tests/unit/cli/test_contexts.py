"""A cluster's name stands for its nodes and its token, which is never shown and never sent to other nodes."""

import json
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app
from falconq_cluster.cli.shell import discovery

Falconq = Callable[..., Result]
SECRET = "fq_a-token-that-nobody-sees"


class Node(HTTPServer):
    """Has no topics, and notes which token it is shown."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.header = "FalconQ-Node"
        self.shown: list[str | None] = []

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    server: Node

    def do_GET(self) -> None:
        self.server.shown.append(self.headers["Authorization"])
        body = json.dumps({"topics": [], "next": None}).encode()
        self.send_response(200)
        self.send_header(self.server.header, "n1")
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


@pytest.fixture
def closed_url() -> Iterator[str]:
    """An address that this test owns, and on which nothing listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "falconq/contexts.json"


@pytest.fixture
def falconq(tmp_path: Path) -> Falconq:
    """The command, of a user who has this directory for settings."""

    def run(*words: str, **variables: str) -> Result:
        environment = {f"FALCONQ_{name.upper()}": value for name, value in variables.items()}
        return CliRunner().invoke(app, words, env={"XDG_CONFIG_HOME": str(tmp_path), **environment})

    return run


def test_commands_ask_the_context_in_use_with_its_token_which_nobody_sees(
    falconq: Falconq, node: Node, file: Path
) -> None:
    said = [falconq("context", "add", "prod", "--url", node.url, token=SECRET)]
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    said += [falconq("context", "use", "prod"), falconq("topic", "list", token="another")]
    said += [falconq("context", "list"), falconq("context", "list", "--json")]
    assert [each.exit_code for each in said] == [0] * 5, [each.output for each in said]
    assert not any(SECRET in each.output for each in said)
    assert node.shown == [f"Bearer {SECRET}"]

    # The address of an option is another cluster's, perhaps.
    assert falconq("topic", "list", "--url", node.url).exit_code == 0
    assert node.shown[1:] == [None]
    # A script's empty variable must not remove the only copy of a token.
    assert falconq("context", "remove").exit_code == 2
    assert falconq("context", "remove", "prod").exit_code == 0
    assert SECRET not in file.read_text()


def test_two_tokens_in_the_environment_are_refused_since_either_may_be_meant(
    falconq: Falconq, node: Node, tmp_path: Path
) -> None:
    (tmp_path / "token").write_text("of-an-admin\n")
    refused = falconq("topic", "list", url=node.url, token=SECRET, token_file=str(tmp_path / "token"))
    assert (refused.exit_code, "unset one" in refused.output, node.shown) == (2, True, [])
    assert falconq("topic", "list", url=node.url, token=SECRET, token_file="").exit_code == 0
    assert node.shown == [f"Bearer {SECRET}"]


def test_the_token_of_a_file_stays_there(falconq: Falconq, node: Node, file: Path, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("first\n")
    assert falconq("context", "add", "prod", "--url", node.url, "--token-file", str(token), token=SECRET).exit_code == 0
    token.write_text("renewed\n")
    assert falconq("--context", "prod", "topic", "list").exit_code == 0
    assert node.shown == ["Bearer renewed"]
    assert SECRET not in file.read_text()


@pytest.mark.parametrize(
    ("words", "variables", "source"),
    [
        ("topic list", {}, "context used"),
        ("topic list", {"context": "named"}, "context named"),
        ("topic list", {"context": "named", "url": "{url}\r"}, "FALCONQ_URL"),
        ("--context named topic list", {"url": "{url}"}, "context named"),
        ("topic list --context named", {"url": "{url}"}, "context named"),
        ("--url {url} topic list", {"url": "{url}"}, "--url"),
        ("topic list --url {url}", {"context": "named"}, "--url"),
    ],
)
def test_flags_win_over_variables_and_those_over_the_current_context(falconq, closed_url, words, variables, source):
    for name in ("used", "named"):
        falconq("context", "add", name, "--url", closed_url)
    falconq("context", "use", "used")
    given = {name: value.format(url=closed_url) for name, value in variables.items()}
    done = falconq(*words.format(url=closed_url).split(), "--timeout", "0.1", **given)
    assert done.stderr == f"falconq: can't connect to {closed_url} (from {source}): connection refused\n"
    assert done.exit_code == 69


def test_without_an_address_the_first_local_cluster_is_used(falconq, node, closed_url, monkeypatch):
    with Node() as other:
        other.header = "Server-Name"
        thread = threading.Thread(target=other.handle_request)
        thread.start()
        monkeypatch.setattr(discovery, "LOCAL_CLUSTERS", [[other.url], [closed_url, node.url]])
        assert falconq("topic", "list", token=SECRET).exit_code == 0
        thread.join()
    assert other.shown == [None], "another program on a default port gets no token"
    assert node.shown == [None, f"Bearer {SECRET}"]
    assert falconq("topic", "list", "--url", "").exit_code == 2, "an unset shell variable selects no cluster"


def test_without_an_address_and_a_local_cluster_the_command_does_not_retry(falconq, closed_url, monkeypatch):
    monkeypatch.setattr(discovery, "LOCAL_CLUSTERS", [[closed_url]])
    done = falconq("topic", "list", "--timeout", "1h")
    assert done.exit_code == 69
    assert f"(tried ports {closed_url.rpartition(':')[2]}); start one with 'make run'" in done.stderr


def test_contexts_and_token_files_may_be_saved_by_windows_tools(falconq, node, file):
    token = Path(__file__).parents[2] / "inputs/token-bom.txt"
    falconq("context", "add", "prod", "--url", node.url, "--token-file", str(token))
    file.write_text(file.read_text(), encoding="utf-8-sig")
    assert falconq("topic", "list", context="prod").exit_code == 0
    assert falconq("topic", "list", url=node.url, token_file=f"{token}\r").exit_code == 0
    assert node.shown == ["Bearer example-token-not-a-secret"] * 2


def test_mistakes_are_named(falconq: Falconq, file: Path) -> None:
    for words, says in (
        (("context", "add", "a/b", "--url", "a:1"), "'a/b' is not a valid name"),
        (("context", "add", "a", "--url", "ftp://a"), "'ftp://a' is not the address of a node"),
        (("context", "use", "a"), "there is no context 'a'; add it"),
        (("--context", "a", "topic", "list", "--url", "a:1"), "either --url or --context"),
    ):
        refused = falconq(*words)
        assert (refused.exit_code, says in refused.stderr) == (2, True), refused.output
    falconq("context", "add", "a", "--url", "a:1")
    file.chmod(0o640)
    assert f"chmod 600 {file}" in falconq("topic", "list").stderr
    file.chmod(0o600)
    file.write_text("{")
    assert f"{file} can't be read" in falconq("topic", "list").stderr


def test_a_shell_completes_the_names_of_contexts(falconq: Falconq, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("prod", "prague", "dev"):
        falconq("context", "add", name, "--url", "a:1")
    words = {"_FALCONQ_COMPLETE": "complete_bash", "COMP_WORDS": "falconq --context pr", "COMP_CWORD": "2"}
    for name, value in words.items():
        monkeypatch.setenv(name, value)
    assert falconq().output.split() == ["prague", "prod"]


def test_the_password_of_a_proxy_is_not_printed_as_json_either(falconq):
    address = "https://ops:hunter2@queue.example"
    for words in (("add", "prod", "--url", address), ("use", "prod"), ("list",)):
        shown = falconq("context", *words, "--json").stdout
        assert "https://queue.example" in shown
        assert "hunter2" not in shown
