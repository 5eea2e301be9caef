"""A cluster's name stands for its nodes and its token, which is never shown and never sent to other nodes."""

from __future__ import annotations

import json
import stat
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app

Falconq = Callable[..., Result]
SECRET = "fq_a-token-that-nobody-sees"


class Node(HTTPServer):
    """Has no topics, and notes which token it is shown."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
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
    ("words", "variables", "asked"),
    [
        ((), {}, "the context used names the nodes, now used:1"),
        ((), {"context": "named"}, "the context named names the nodes, now named:1"),
        ((), {"context": "named", "url": "variable:1"}, "--url or FALCONQ_URL name the nodes, now variable:1"),
        (("--context", "named"), {"url": "variable:1"}, "the context named names the nodes, now named:1"),
        (("--context", "unknown"), {}, "there is no context 'unknown'; there are named, used"),
    ],
)
def test_what_is_named_more_clearly_is_asked(
    falconq: Falconq, words: tuple[str, ...], variables: dict[str, str], asked: str
) -> None:
    for name in ("used", "named"):
        falconq("context", "add", name, "--url", f"{name}:1")
    falconq("context", "use", "used")
    assert asked in falconq(*words, "topic", "list", "--timeout", "0.1", **variables).stderr


def test_mistakes_are_named(falconq: Falconq, file: Path) -> None:
    for words, says in (
        (("context", "add", "a/b", "--url", "a:1"), "'a/b' is no name"),
        (("context", "add", "a", "--url", "ftp://a"), "'ftp://a' is not the address of a node"),
        (("context", "use", "a"), "there is no context 'a'; there is none yet"),
        (("--context", "a", "topic", "list", "--url", "a:1"), "give --url or --context"),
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
