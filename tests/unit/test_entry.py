"""What a node imports."""

from __future__ import annotations

import os
import subprocess
import sys

PROGRAM = """
import gc, os, sys
from falconq_cluster.entry import import_node
import_node()
print(*{"rich", "yaml", "cryptography", "falconq_cluster.cli.main", "falconq_cluster.client"} & set(sys.modules))
import rich.console
print(gc.isenabled(), os.environ["SSL_CERT_FILE"])
"""


def test_a_node_imports_nothing_that_only_other_commands_need_and_leaves_the_process_as_it_was():
    environment = os.environ | {"SSL_CERT_FILE": "own.pem"}
    said = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)
    assert said.split() == ["True", "own.pem"]


def test_other_commands_start_without_the_settings_of_a_node():
    program = "import sys, falconq_cluster.cli.main; print(*{'pydantic', 'structlog', 'aiohttp'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == []
