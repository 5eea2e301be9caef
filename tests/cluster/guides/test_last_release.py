"""The examples of the last release's manual, with that release's clients, work against the nodes of this source.

The last release brings its own test of its manual. It runs here in an export of that release, whose nodes are replaced.
"""

import os
import shlex
import subprocess
import sys

import pytest

from tests.clients.tools import ROOM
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
CHANGES = (
    # Only a command of the new release can check a backup of the new cluster version.
    ("docs/clients/cli.md", "falconq backup check", f"PYTHONPATH={shlex.quote(str(ROOT))} falconq backup check"),
)
"""Each has a file, a text in it, and its replacement. "Before you upgrade" in the changelog names all of them."""
REPAIRS = (
    # This example waits for ever if the signal is aborted before `cancelFlow` has returned, as on a busy machine.
    ("docs/guides/cancel.md", "  await new Promise(", "  if (!job.signal.aborted) await new Promise("),
)
"""These mend mistakes of that manual, which don't depend on the nodes' release."""

pytestmark = pytest.mark.needs("curl", "jq")


def test_the_manual_of_the_last_release_works_after_the_steps_that_the_changelog_names(tmp_path):
    old = export(LAST_RELEASE, tmp_path / "old")
    (old / ROOM).symlink_to(ROOT / ROOM)
    with (old / "tests/conftest.py").open("a") as conftest:
        conftest.write(NEW_NODES)
    for name, before, after in (*CHANGES, *REPAIRS):
        text = (old / name).read_text()
        assert before in text
        (old / name).write_text(text.replace(before, after))

    command = [sys.executable, "-m", "pytest", TEST, "--tb=short", f"--basetemp={tmp_path / 'run'}"]
    environment = os.environ | {"PYTHONPATH": str(old)}
    done = subprocess.run(
        command, cwd=old, env=environment, capture_output=True, text=True, timeout=RUN_SECONDS, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
