"""The examples of the last release's manual work against the nodes of this source, with the old and the new clients.

The last release brings its own test of its manual. It runs here in an export of that release, whose nodes are replaced.
"""

import os
import shlex
import shutil
import subprocess
import sys

import pytest

from falconq_cluster.common.errors import EXIT_CONFIGURATION
from tests.clients.tools import ROOM
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.history import LAST_RELEASE, ROOT, export

RUN_SECONDS = 1500
TEST = "tests/cluster/guides/test_guides.py"
NEW_NODES = f"""
from functools import partialmethod
from tests.cluster.support.clients import Http
from tests.cluster.support.processes import Node
Node.start = partialmethod(Node.start, PYTHONPATH={str(ROOT)!r}, PYTHONSAFEPATH="1")
Http.__init__ = partialmethod(Http.__init__, is_checked=False)  # Responses may have gained fields.
"""
CLIENTS = ("falconq_cluster", "clients/typescript")
COMMANDS_PAGE = "docs/clients/cli.md"
CHECK = "falconq backup check"
"""Only a command that can read a backup's cluster version can check it, so this one runs with the new release."""

pytestmark = pytest.mark.needs("curl", "jq")


@pytest.fixture
def old(tmp_path):
    """An export of the last release, whose tests start the nodes of this source."""
    tree = export(LAST_RELEASE, tmp_path / "old")
    (tree / ROOM).symlink_to(ROOT / ROOM)
    with (tree / "tests/conftest.py").open("a") as conftest:
        conftest.write(NEW_NODES)
    return tree


def follow_manual(tree):
    command = [sys.executable, "-m", "pytest", TEST, "--tb=short", f"--basetemp={tree.with_name('run')}"]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    done = subprocess.run(
        command, cwd=tree, env=environment, capture_output=True, text=True, timeout=RUN_SECONDS, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_programs_of_the_last_manual_work_with_their_own_clients(old):
    page = old / COMMANDS_PAGE
    assert CHECK in page.read_text()
    page.write_text(page.read_text().replace(CHECK, f"PYTHONPATH={shlex.quote(str(ROOT))} {CHECK}"))
    follow_manual(old)


def test_the_programs_of_the_last_manual_work_unchanged_with_the_clients_of_this_source(old):
    for folder in CLIENTS:
        shutil.rmtree(old / folder)
        (old / folder).symlink_to(ROOT / folder)
    follow_manual(old)


def test_the_last_command_takes_a_backup_of_a_new_node_and_names_the_release_that_checks_it(tmp_path):
    last = earlier_release(LAST_RELEASE, tmp_path).environment
    backup = tmp_path / "backup"

    def falconq(*arguments, **variables):
        command = [sys.executable, "-m", "falconq_cluster", *arguments]
        environment = os.environ | variables
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=RUN_SECONDS, check=False
        )

    with single_node(tmp_path) as node:
        taken = falconq("cluster", "backup", backup, FALCONQ_URL=node.url, **last)
    assert taken.returncode == 0, taken.stderr
    refused = falconq("backup", "check", backup, **last)
    assert refused.returncode == EXIT_CONFIGURATION
    assert "install the release that wrote it, or a later one" in " ".join(refused.stderr.split())
    assert falconq("backup", "check", backup).returncode == 0
