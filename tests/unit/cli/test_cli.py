"""The command line offers every setting, and refuses in one sentence."""

import json
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster import __version__
from falconq_cluster.cli.main import app
from falconq_cluster.cli.node.serve import main
from falconq_cluster.server.config.problems import SECRETS
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.config.tuning import Tuning
from falconq_cluster.server.storage.lock import DirectoryLock

NARROW = {"COLUMNS": "200", "NO_COLOR": "1", "TERM": "dumb"}


def test_the_whole_help_of_serve_has_every_setting_but_the_secrets_and_the_tuning_values() -> None:
    shown = CliRunner().invoke(app, ["serve", "--help-all"], env=NARROW)
    assert shown.exit_code == 0
    for name in Settings.model_fields:
        flag = "--" + name.replace("_", "-")
        assert bool(re.search(rf"{flag}[ ,]", shown.output)) is (name not in {*SECRETS, *Tuning.model_fields}), flag


def test_a_tuning_value_is_still_a_flag() -> None:
    refused = CliRunner().invoke(app, ["serve", "--resend-ms", "1ms"])
    assert (refused.exit_code, "resend" in refused.stderr) == (78, True)


def test_a_setting_that_cannot_work_ends_the_start_with_78_and_a_sentence() -> None:
    refused = CliRunner().invoke(app, ["serve", "--http-address", "0.0.0.0:80", "--no-insecure"])
    assert refused.exit_code == 78
    assert "http_address is 0.0.0.0:80" in refused.stderr
    assert refused.stdout == ""


@pytest.mark.parametrize(
    ("words", "code", "reason"),
    [
        (["--http-address", "0.0.0.0:80", "--no-insecure", "--node-id", "n7"], 78, "http_address is 0.0.0.0:80"),
        (["--http-adress", "127.0.0.1:80", "--node-id", "n7"], 2, "http-adress"),
    ],
)
def test_a_start_that_cannot_work_is_an_event_of_the_log_where_programs_read_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], words: list[str], code: int, reason: str
) -> None:
    monkeypatch.setenv("FALCONQ_NODE_ID", "n7")
    monkeypatch.setattr("sys.argv", ["falconq", "serve", *words])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == code
    event = json.loads(capsys.readouterr().err)
    assert (event["event"], event["node"], event["level"]) == ("start_refused", "n7", "error")
    assert reason in event["reason"]


def test_a_start_that_cannot_work_is_a_sentence_with_a_log_for_people(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["falconq", "serve", "--log-format", "console", "--node-id", "-"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 78
    assert capsys.readouterr().err.startswith("falconq: node_id = '-'")


def test_the_version_is_told() -> None:
    assert CliRunner().invoke(app, ["--version"]).output == f"falconq {__version__}\n"


@pytest.mark.parametrize("command", [["reconfigure", "--members", "n1,n2"], ["recover", "--sole-survivor"]])
def test_work_on_a_stopped_node_is_refused_where_there_is_none(tmp_path: Path, command: list[str]) -> None:
    for place in (tmp_path / "missing", tmp_path):
        refused = CliRunner().invoke(app, ["node", *command, "--data-dir", str(place)])
        assert refused.exit_code == 78
        assert "--data-dir of a stopped node" in refused.stderr


def test_work_on_the_data_of_a_running_node_is_refused(tmp_path: Path) -> None:
    with DirectoryLock(tmp_path):
        refused = CliRunner().invoke(app, ["node", "recover", "--sole-survivor", "--data-dir", str(tmp_path)])
    assert refused.exit_code == 78
    assert "in use by another process" in refused.stderr


def test_recovery_is_refused_without_its_reason(tmp_path: Path) -> None:
    refused = CliRunner().invoke(app, ["node", "recover", "--data-dir", str(tmp_path)])
    assert refused.exit_code == 78
    assert "--sole-survivor" in refused.stderr


def test_a_file_that_is_no_backup_is_refused_and_nothing_is_made(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"something else")
    for command in (
        ["backup", "check", str(file)],
        ["node", "restore", str(file), "--data-dir", str(tmp_path / "data")],
    ):
        refused = CliRunner().invoke(app, command)
        assert refused.exit_code == 78
        assert "this is no backup" in refused.stderr
    assert not list((tmp_path / "data").glob("store"))


@pytest.mark.slow
def test_a_start_that_the_system_refuses_names_the_setting_and_what_to_write(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = "{}:{}".format(*taken.getsockname())
        for http_address, data_dir, says in (
            (address, tmp_path / "data", f"http_address is {address}: another program listens there"),
            ("127.0.0.1:0", file, f"data_dir is {file}, which is a file"),
        ):
            command = [sys.executable, "-m", "falconq_cluster", "serve", "--data-dir", str(data_dir)]
            command += ["--http-address", http_address]
            done = subprocess.run(
                command, capture_output=True, text=True, check=False, timeout=60, cwd=Path(__file__).parents[3]
            )
            assert (done.returncode, says in done.stderr) == (78, True), done.stderr
