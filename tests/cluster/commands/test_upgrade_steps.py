"""The upgrade's steps work in the order in which they are written."""

import os
import subprocess

import pytest

from tests.cluster.support.harness import Cluster
from tests.cluster.support.single import single_node
from tests.kube.guides import block


def write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.parametrize("installs", [True, False])
def test_with_systemd_the_node_is_stopped_only_once_the_new_release_is_installed(tmp_path, installs):
    write_program(tmp_path / "opt/falconq/bin/falconq", 'echo "old $1"')
    write_program(tmp_path / "release/bin/falconq", 'echo "new $1"')
    write_program(tmp_path / "release/bin/pip", f'echo "pip $1"; exit {int(not installs)}')
    write_program(tmp_path / "bin/python3.14", 'cp -r release "$3"')
    write_program(tmp_path / "bin/systemctl", 'echo "$1"')
    (tmp_path / "falconq.env").touch()
    commands = block("operate/upgrade.md", "systemctl stop").replace("/opt/", f"{tmp_path}/opt/")
    done = subprocess.run(
        ["bash", "-c", commands.replace("/etc/falconq/", "./")],
        cwd=tmp_path,
        env={"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    expected = ["pip install", "old may-stop", "stop", "start", "new ready"] if installs else ["pip install"]
    assert (done.stdout.splitlines(), done.returncode == 0) == (expected, installs), done.stderr


def test_the_list_of_topics_shows_those_that_drop_unfinished_messages(tmp_path):
    with single_node(tmp_path) as node:

        def falconq(*words):
            done = Cluster.cli("topic", *words, "--url", node.url)
            assert done.returncode == 0, done
            return done.stdout

        falconq("set", "safe", "partitions=1")
        assert "overflow" not in falconq("list").lower()
        falconq("set", "ring", "retention=14d,10GB", "overflow=drop-oldest")
        heading, *rows = falconq("list").splitlines()
    assert "overflow" in heading.lower()
    assert [row.split()[0] for row in rows if "drop-oldest" in row] == ["ring"]
