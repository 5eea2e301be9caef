"""Runs each scenario that takes a `stage` against each kind of worker, as a process beside one real node."""

import itertools
import secrets
import shutil
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from falconq_cluster.client import Client
from tests.clients.typescript import install
from tests.clients.workers.harness import Stage
from tests.clients.workers.kinds import KINDS
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

HERE = Path(__file__).parent
ADMIN = secrets.token_hex(24)
_numbers = itertools.count()


@pytest.fixture
def threads_program():
    return (sys.executable, str(HERE / "program.py"), "threads"), HERE


@pytest.fixture
def asyncio_program():
    return (sys.executable, str(HERE / "program.py"), "asyncio"), HERE


@pytest.fixture
def supervised_threads_program():
    return (sys.executable, str(HERE / "program.py"), "supervised", "threads"), HERE


@pytest.fixture
def supervised_asyncio_program():
    return (sys.executable, str(HERE / "program.py"), "supervised", "asyncio"), HERE


@pytest.fixture(scope="module")
def typescript_program(tmp_path_factory):
    project = install(tmp_path_factory.mktemp("typescript"))
    return ("node", shutil.copy(HERE / "program.mjs", project)), project


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


def pytest_generate_tests(metafunc):
    if "stage" in metafunc.fixturenames:
        metafunc.parametrize("kind", [kind for kind in KINDS if kind not in getattr(metafunc.function, "excluded", ())])


@pytest.fixture
def stage(kind, node, tmp_path, request):
    command, directory = request.getfixturevalue(f"{kind}_program")
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as client, ExitStack() as stack:
        made = Stage(command, directory, node, client, f"t{next(_numbers)}", tmp_path, stack)
        made.declare()
        yield made


@pytest.fixture(scope="module")
def guarded_node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("guarded"), token=ADMIN, admin_token=ADMIN) as started:
        yield started


@pytest.fixture
def guarded_stage(stage, guarded_node):
    """A stage whose node demands tokens. Its topic does not exist yet, and its client may do everything."""
    with Client(guarded_node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as client:
        yield replace(stage, node=guarded_node, client=client)
