"""A data directory that lacks files is refused, and what is left of it stays."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.server.node.disk.verification import verify
from falconq_cluster.server.raft.snapshots.offline import RESTORE_FILE
from tests.stored.opened import VERSION_1, unpack
from tests.table_damage import flip_in


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A stopped node."""
    return unpack(VERSION_1, tmp_path)


def recover(data: Path, *options: str) -> tuple[int, str]:
    words = ["node", "recover", "--sole-survivor", "--data-dir", str(data), *options]
    done = CliRunner().invoke(app, words, input="n1\n")
    return done.exit_code, done.output


def refused_start(data: Path) -> str:
    command = [
        sys.executable,
        "-m",
        "falconq_cluster",
        "serve",
        "--http-address",
        "127.0.0.1:0",
        "--data-dir",
        str(data),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode != 0
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("whose", ["LevelDB's", "the node's"])
def test_tables_outlast_a_missing_pointer(data: Path, whose: str) -> None:
    if whose == "LevelDB's":
        (data / "store/0/CURRENT").unlink()
    else:
        (data / "store/0").rename(data / "store/1")  # As after a snapshot.
    [table] = data.glob("store/*/*.ldb")
    code, said = recover(data)
    assert table.exists()
    assert (code, "CURRENT is missing" in said) == (78, True)
    assert "CURRENT is missing" in refused_start(data)
    assert "CURRENT is missing" in verify(data, lambda *_: None).problems[0]
    assert table.exists()


@pytest.mark.slow
def test_tables_outlast_a_pointer_to_another_store(data: Path) -> None:
    (data / "store/CURRENT").write_text("7")
    assert "names the missing store 7" in refused_start(data)
    assert list(data.glob("store/0/*.ldb"))


@pytest.mark.slow
def test_a_member_without_its_journal_does_not_start_and_its_store_can_be_recovered(data: Path) -> None:
    shutil.rmtree(data / "journal")
    assert "the journal is empty" in "".join(verify(data, lambda *_: None).problems)
    for _ in range(2):
        assert "the journal is empty" in refused_start(data)
    code, said = recover(data)
    assert (code, "up to index 32" in said) == (0, True)
    assert verify(data, lambda *_: None).problems == []


@pytest.mark.parametrize("note", [None, '{"finding":"a table is damaged","generation":0}', "a segment is damaged"])
def test_damaged_data_is_recovered_only_by_force(data: Path, note: str | None) -> None:
    if note is None:
        flip_in(data / "store/0", "filter")
    else:
        (data / "damaged").write_text(note)
    code, said = recover(data)
    assert (code, "is damaged" in said, "keep all disks" in said) == (78, True, True)
    assert not (data / RESTORE_FILE).exists()
    if note is not None:
        assert recover(data, "--force")[0] == 0
        assert (data / RESTORE_FILE).exists()


def test_root_writes_no_files_that_the_owner_of_the_data_could_not_read(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if os.geteuid() == 0:
        os.chown(data, 10001, 10001)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    before = set(data.rglob("*"))
    code, said = recover(data)
    assert (code, "sudo -u" in said) == (78, True)
    done = CliRunner().invoke(app, ["node", "restore", __file__, "--data-dir", str(data / "new/data")])
    assert (done.exit_code, "sudo -u" in done.output) == (78, True)
    assert set(data.rglob("*")) == before


def test_a_restore_from_a_pipe_asks_for_a_file(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "falconq_cluster", "node", "restore", "/dev/stdin", "--data-dir", str(tmp_path)]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, "write it to a file" in done.stderr) == (78, True)
