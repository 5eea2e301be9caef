"""What a node imports."""

import os
import subprocess
import sys

import pytest

from falconq_cluster.common import installation

PROGRAM = """
import gc, os, sys
from falconq_cluster.cli.entry import import_node
import_node()
print(*{"rich", "yaml", "cryptography", "falconq_cluster.cli.main", "falconq_cluster.client"} & set(sys.modules))
import rich.console
print(gc.isenabled(), os.environ["SSL_CERT_FILE"])
"""


@pytest.mark.slow
def test_a_node_imports_nothing_that_only_other_commands_need_and_leaves_the_process_as_it_was():
    environment = os.environ | {"SSL_CERT_FILE": "own.pem"}
    said = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)
    assert said.split() == ["True", "own.pem"]


def test_a_command_loads_no_other_command_and_the_help_loads_nothing_of_a_node():
    program = (
        "import sys; from falconq_cluster.cli.main import app; app(sys.argv[1:], standalone_mode=False); "
        "print(*{'pydantic_settings', 'structlog', 'aiohttp', 'falconq_cluster.cli.cluster.tokens'} "
        "& set(sys.modules), file=sys.stderr)"
    )

    def loaded_by(*words):
        return subprocess.run([sys.executable, "-c", program, *words], capture_output=True, check=True).stderr.split()

    assert loaded_by("ready", "-h") == []
    assert loaded_by("-h") == [b"falconq_cluster.cli.cluster.tokens"]


@pytest.mark.parametrize(
    ("names", "is_alone"),
    [
        (["falconq_cluster_client"], True),
        (["falconq_cluster"], False),
        (["falconq_cluster_client", "falconq_cluster"], False),
    ],
)
def test_the_libraries_that_an_uninstall_leaves_do_not_hide_that_the_client_is_alone(
    tmp_path, monkeypatch, names, is_alone
):
    for name in names:
        (tmp_path / f"{name}-0.5.0.dist-info").mkdir()
    monkeypatch.setattr(installation, "__file__", str(tmp_path / "falconq_cluster/common/installation.py"))
    assert installation.is_client_alone() is is_alone
