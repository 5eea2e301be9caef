"""`falconq cluster backup` leaves a whole backup, or none."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app
from tests.stored.opened import VERSION_1, unpack

SHARDS = b'{"position": 1, "familyDots": 1, "shard": "shard-0", "shards": [], "pending": []}'


class Node(HTTPServer):
    """Responds like a node without further shards, with a stored backup."""

    def __init__(self, backup: bytes) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.backup = backup


class Handler(BaseHTTPRequestHandler):
    server: Node

    def do_GET(self) -> None:
        bodies = {"/v1/shards": SHARDS, "/v1/cluster/backup?consistency=linearizable": self.server.backup}
        body = bodies[self.path]
        self.send_response(200)
        self.send_header("FalconQ-Node", "n1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    backup = unpack(VERSION_1, tmp_path / "stored").with_name("backup").read_bytes()
    with Node(backup) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def backup(node: Node, *words: str | Path) -> Result:
    url = f"http://127.0.0.1:{node.server_port}"
    return CliRunner().invoke(app, ["cluster", "backup", *map(str, words), "--url", url])


def test_a_backup_is_written_to_a_new_file_or_to_stdout(node: Node, tmp_path: Path) -> None:
    file = tmp_path / "new"
    done = backup(node, file, "--json")
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout) == {"file": str(file), "bytes": len(node.backup), "index": 32, "removed": []}
    assert file.read_bytes() == node.backup
    assert file.stat().st_mode & 0o077 == 0, "others may read all messages"
    assert backup(node, file).exit_code == 2
    assert backup(node, "-").stdout_bytes == node.backup


def test_a_backup_that_breaks_off_leaves_no_file(node: Node, tmp_path: Path) -> None:
    node.backup = node.backup[:-9]
    before = sorted(tmp_path.iterdir())
    done = backup(node, tmp_path / "new")
    assert done.exit_code == 69
    assert "breaks off at byte" in done.stderr
    assert sorted(tmp_path.iterdir()) == before
    assert backup(node, "-").exit_code == 69


def test_a_directory_keeps_the_newest_and_what_has_another_name(node: Node, tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    old = [directory / f"falconq-2023010{day}T000000Z.backup" for day in range(1, 5)]
    for file in (*old, directory / "mine.backup", directory / f"{old[0].name}.part"):
        file.touch()
    whole, node.backup = node.backup, b"something else"
    assert backup(node, directory, "--keep", "3").exit_code == 69
    assert sorted(directory.iterdir()) == [*old, directory / "mine.backup"]
    node.backup = whole
    done = backup(node, directory, "--keep", "3")
    assert done.exit_code == 0, done.output
    kept = sorted(directory.iterdir())
    assert [*kept[:2], kept[3]] == [*old[2:], directory / "mine.backup"]
    assert kept[2].read_bytes() == whole
    assert backup(node, tmp_path / "new", "--keep", "3").exit_code == 2
