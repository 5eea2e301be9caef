"""The systemd units are well formed, and forbid nothing that a node or a backup needs."""

import asyncio
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from falconq_cluster.client import Client
from falconq_cluster.common.errors import EXIT_BUG, EXIT_CONFIGURATION, EXIT_DISK
from falconq_cluster.server.node.disk.offline import check_backup
from tests.certificates import Authority
from tests.cluster.support.clients import Http
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.shards import running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.deploy.tools import ROOT, run, tool

UNIT = ROOT / "deploy/systemd/falconq.service"
BACKUP = UNIT.with_name("falconq-backup.service")
EXPOSURE_MAX = 2.0
"""systemd's own mark: 0 is a unit that may do nothing, 10 one that may do everything."""
CALL = re.compile(r"^\d+ +(\w+)\(", re.MULTILINE)
STARTED_BY_SYSTEMD = {"execve", "exit", "exit_group"}


def installed(directory: Path, unit: Path) -> Path:
    """The unit, with a program that is there."""
    path = directory / unit.name
    path.write_text(unit.read_text().replace("/opt/falconq/bin/falconq", "/bin/true"))
    return path


def allowed_calls(unit: Path = UNIT) -> set[str]:
    """What SystemCallFilter leaves, groups resolved as systemd does it."""
    allowed: set[str] = set()
    for line in re.findall(r"^SystemCallFilter=(.*)$", unit.read_text(), re.MULTILINE):
        names = {name for group in line.removeprefix("~").split() for name in calls_of(group)}
        allowed = allowed - names if line.startswith("~") else allowed | names
    return allowed


def calls_of(group: str) -> set[str]:
    if not group.startswith("@"):
        return {group}
    lines = run(tool("systemd-analyze"), "syscall-filter", group).splitlines()[1:]
    words = [line.strip() for line in lines if line.strip() and not line.strip().startswith("#")]
    return {name for word in words for name in calls_of(word)}


@pytest.mark.parametrize("shipped", [UNIT, BACKUP], ids=lambda path: path.name)
def test_systemd_takes_the_unit_and_finds_it_well_confined(tmp_path: Path, shipped: Path) -> None:
    unit = installed(tmp_path, shipped)
    assert run(tool("systemd-analyze"), "verify", unit) == ""
    marked = run(tool("systemd-analyze"), "security", "--offline=true", unit)
    mark = re.search(rf"Overall exposure level for {unit.name}: ([\d.]+)", marked)
    assert mark is not None
    assert float(mark[1]) <= EXPOSURE_MAX, marked


def test_the_template_for_shards_differs_from_the_unit_only_in_its_names(tmp_path: Path) -> None:
    template = UNIT.with_name("falconq@.service").read_text()
    ours, theirs = (set(re.findall(r"^\w+=.*$", text, re.MULTILINE)) for text in (template, UNIT.read_text()))
    assert ours - theirs == {
        "Description=FalconQ Cluster node of %i",
        "StateDirectory=falconq-%i",
        "Environment=FALCONQ_DATA_DIR=/var/lib/falconq-%i/data FALCONQ_SHARD=%i",
        "EnvironmentFile=/etc/falconq/%i.env",
    }
    assert len(ours) == len(theirs)
    instance = tmp_path / "falconq@shard-1.service"
    instance.write_text(template.replace("/opt/falconq/bin/falconq", "/bin/true"))
    assert run(tool("systemd-analyze"), "verify", instance) == ""


def test_systemd_takes_the_unit_of_the_relay(tmp_path: Path) -> None:
    text = (ROOT / "deploy/production/relay.service").read_text()
    (unit := tmp_path / "relay.service").write_text(text.replace("/srv/shop/.venv/bin/falconq", "/bin/true"))
    assert run(tool("systemd-analyze"), "verify", unit) == ""


def test_a_node_that_ended_for_its_disk_is_started_again_for_as_long_as_it_takes() -> None:
    unit = dict(re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))
    assert unit["Restart"] == "on-failure"
    prevented = {int(code) for code in unit["RestartPreventExitStatus"].split()}
    assert prevented == {EXIT_BUG, EXIT_CONFIGURATION}
    assert EXIT_DISK not in prevented
    assert unit["StartLimitIntervalSec"] == "0"


async def test_a_node_needs_no_system_call_that_the_unit_forbids(tmp_path: Path, http: Http) -> None:
    port, raft = free_ports(2)
    trace = tmp_path / "trace"
    node = Node("n1", tmp_path, port, raft, wrapper=[tool("strace"), "-D", "-f", "-o", str(trace)])
    node.start()
    try:

        async def is_ready() -> bool:
            answer = await http.ask(node, "/readyz")
            return answer is not None and answer.status == 200

        await until("the node is ready", is_ready)
        published = await http.publish(node, "t", "message")
        assert published.kind == "acknowledged", published
        assert (await http.get(node, "/topic/t/consume", consumerID="c")).body["count"] == 1
        assert (await http.get(node, "/metrics")).status == 200
        assert node.terminate() == 0
    finally:
        node.kill()
    used = set(CALL.findall(trace.read_text(errors="replace")))
    assert {"fdatasync", "accept4"} <= used, "the trace is of a node that served"
    assert used - allowed_calls() - STARTED_BY_SYSTEMD == set()


def test_the_unit_hides_nothing_that_the_process_metrics_read() -> None:
    """prometheus-client needs /proc/stat, and silently reports no process_* metric without it."""
    assert not [line for line in UNIT.read_text().splitlines() if line.startswith("ProcSubset=pid")]


def test_the_timer_starts_a_backup_whose_failure_stays_visible(tmp_path: Path) -> None:
    installed(tmp_path, BACKUP)
    assert run(tool("systemd-analyze"), "verify", installed(tmp_path, BACKUP.with_suffix(".timer"))) == ""
    hourly = BACKUP.with_name("falconq-backup-hourly.timer")
    assert run(tool("systemd-analyze"), "verify", installed(tmp_path, hourly)) == ""
    unit = dict(re.findall(r"^(\w+)=(.*)$", BACKUP.read_text(), re.MULTILINE))
    assert unit["Type"] == "oneshot"
    assert unit["ExecStart"].startswith("/"), "a prefix could hide the exit code"
    assert not unit.keys() & {"Restart", "SuccessExitStatus", "RemainAfterExit"}
    assert f" /var/lib/{unit['StateDirectory']}/ " in unit["ExecStart"]


def back_up(directory: Path, *wrapper: str, **environment_file: str) -> subprocess.CompletedProcess[str]:
    """Runs the unit's command line with only the variables that systemd gives it, and `directory` for its state."""
    unit = dict(re.findall(r"^(\w+)=(.*)$", BACKUP.read_text(), re.MULTILINE))
    variables = dict(each.split("=") for each in unit["Environment"].split()) | environment_file
    line = re.sub(r"\$\{(\w+)\}", lambda found: variables[found[1]], unit["ExecStart"])
    _, *arguments = (word.replace(f"/var/lib/{unit['StateDirectory']}", str(directory)) for word in shlex.split(line))
    directory.mkdir(exist_ok=True)
    return subprocess.run(
        [*wrapper, sys.executable, "-m", "falconq_cluster", *arguments],
        env=variables | {"PATH": os.defpath},
        cwd="/",
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )


def test_the_backup_unit_works_with_the_settings_of_the_guide_and_fails_with_a_wrong_token(tmp_path: Path) -> None:
    guide = dict(re.findall(r"^    ([A-Z_]+)=(.*)$", (ROOT / "docs/operate/backup.md").read_text(), re.MULTILINE))
    Authority().write(tmp_path / "tls", "127.0.0.1")
    token, ca_file = "the-admin-token-of-this-test", str(tmp_path / "tls/ca.crt")
    tls = {"http_cert_file": tmp_path / "tls/tls.crt", "http_key_file": tmp_path / "tls/tls.key"}
    node = Node("n1", tmp_path, free_ports(1)[0], 0, settings={"admin_token": token, **tls})
    url = node.url.replace("http:", "https:")
    settings = {"FALCONQ_URL": url, "FALCONQ_TOKEN": token, "FALCONQ_CA_FILE": ca_file, "KEEP": "1"}
    assert settings.keys() == guide.keys()
    backups, trace = tmp_path / "backups", tmp_path / "trace"
    backups.mkdir()
    old = backups / "falconq-20200101T020000Z.backup"
    old.touch()
    node.start()
    try:
        with Client(url, token=token, ca_file=ca_file, timeout_s=DEADLINE_SECONDS) as client:
            index = int(client.publish("t", "message").index)
        refused = back_up(backups, **settings | {"FALCONQ_TOKEN": "a-token-that-was-revoked"})
        assert refused.returncode != 0
        assert "refused the token" in refused.stderr
        assert list(backups.iterdir()) == [old]
        done = back_up(backups, tool("strace"), "-f", "-o", str(trace), **settings)
    finally:
        node.kill()
    assert done.returncode == 0, done.stderr
    (written,) = backups.iterdir()
    assert check_backup(written).head.index >= index
    used = set(CALL.findall(trace.read_text(errors="replace")))
    assert {"connect", "fsync"} <= used, "the trace is of a backup"
    assert used - allowed_calls(BACKUP) - STARTED_BY_SYSTEMD == set()


async def test_the_backup_unit_writes_a_file_for_each_shard(tmp_path: Path, http: Http) -> None:
    async with running_shards(tmp_path, http, 1, 1) as shards:
        done = await asyncio.to_thread(back_up, tmp_path / "backups", FALCONQ_URL=shards.node("shard-1").url)
    assert done.returncode == 0, done.stderr
    assert sorted(check_backup(file).shard for file in (tmp_path / "backups").iterdir()) == ["shard-0", "shard-1"]
