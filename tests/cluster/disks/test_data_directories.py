"""A restore or a start in the wrong one of two nested directories never looks like success."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.common.errors import EXIT_CONFIGURATION
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.single import single_node

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A folder with the data directory `n1` of a stopped node, and with its backup."""
    folder = tmp_path_factory.mktemp("original")
    with single_node(folder) as node, Client(node.url) as client:
        client.publish("kept", 1)
        (folder / "backup").write_bytes(b"".join(client.backup()))
    return folder


def restore(original, data_dir):
    return CliRunner().invoke(app, ["node", "restore", str(original / "backup"), "--data-dir", str(data_dir)])


def refusal_to_start(folder):
    """Starts a node on `folder/n1`, and returns its log once it has refused."""
    command = Node("n1", folder, free_ports(1)[0], 0).command()
    done = subprocess.run(command, env=node_environment({}), capture_output=True, text=True, check=False, timeout=30)
    assert done.returncode == EXIT_CONFIGURATION
    return done.stdout + done.stderr


def topics_after_start(folder):
    with single_node(folder) as node, Client(node.url) as client:
        return [each.name for each in client.topics()], node.log.read_text()


@pytest.mark.parametrize("command", ["restore", "verify", "reconfigure", "recover"])
def test_the_help_names_the_data_directory_of_the_image_and_the_unit(command):
    (shown,) = re.findall(r"/var/lib/\S+", CliRunner().invoke(app, ["node", command, "-h"]).stdout)
    for shipped in ("deploy/docker/Dockerfile", "deploy/systemd/falconq.service"):
        assert re.search(rf"FALCONQ_DATA_DIR={shown}\s", (ROOT / shipped).read_text())


@pytest.mark.parametrize("is_prepared", [False, True])
def test_a_new_node_refuses_to_start_below_a_restored_backup(original, tmp_path, is_prepared):
    if is_prepared:
        (tmp_path / "n1").mkdir()
    assert restore(original, tmp_path).exit_code == 0
    assert f"{tmp_path} holds a restored backup" in refusal_to_start(tmp_path)
    assert not list(tmp_path.glob("n1/*"))
    assert restore(original, tmp_path / "n1").exit_code == 0
    assert topics_after_start(tmp_path)[0] == ["kept"]


def test_a_new_node_starts_inside_another_nodes_directory_only_if_its_own_exists(original, tmp_path):
    outer = shutil.copytree(original / "n1", tmp_path / "outer")
    (outer / "deeper").mkdir()
    for _ in range(2):
        assert f"{outer} holds the data of a node" in refusal_to_start(outer / "deeper")
    (outer / "deeper" / "n1").mkdir()
    topics, log = topics_after_start(outer / "deeper")
    assert (topics, "setting_doubtful" in log) == ([], True)


def test_an_existing_node_keeps_starting_below_a_restored_backup_and_warns(original, tmp_path):
    shutil.copytree(original / "n1", tmp_path / "n1")
    restored = restore(original, tmp_path)
    assert (restored.exit_code, str(tmp_path / "n1") in restored.stderr) == (0, True)
    topics, log = topics_after_start(tmp_path)
    assert (topics, "holds a restored backup" in log) == (["kept"], True)


def test_a_restore_into_the_parent_of_the_shipped_data_directory_is_refused(original, tmp_path):
    shutil.copytree(original / "n1", tmp_path / "data")
    refused = restore(original, tmp_path)
    assert (refused.exit_code, f"--data-dir {tmp_path / 'data'}" in refused.stderr) == (EXIT_CONFIGURATION, True)
    assert [each.name for each in tmp_path.iterdir()] == ["data"]
