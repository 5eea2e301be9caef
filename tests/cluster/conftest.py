"""Fixtures of the tests with real processes.

Rules: whatever a test started is ended when it ends, also when it fails; then the nodes' logs are shown and kept.
"""

import subprocess
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from falconq_cluster.testing import (  # noqa: F401 (the fixtures and the mark of the plugin)
    falconq_async_client,
    falconq_client,
    falconq_client_with,
    falconq_node,
    falconq_secure_node,
    falconq_sqs_url,
    falconq_url,
    pytest_configure,
)
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.deploy.tools import leave_out, need, need_root, run

FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "call":
        item.stash[FAILED] = report.failed
    return report


@pytest.fixture
async def http() -> AsyncIterator[Http]:
    async with Http() as session:
        yield session


@pytest.fixture
def ledger() -> Ledger:
    return Ledger()


@pytest.fixture
async def make_cluster(
    request: pytest.FixtureRequest, tmp_path: Path, http: Http
) -> AsyncIterator[Callable[..., Cluster]]:
    made: list[Cluster] = []

    def make(**arguments: Any) -> Cluster:
        cluster = Cluster(tmp_path / f"cluster{len(made)}", http, **arguments)
        made.append(cluster)
        return cluster

    yield make
    has_failed = request.node.stash.get(FAILED, True)
    for cluster in made:
        cluster.close(is_kept=has_failed)
        if has_failed:
            for node in cluster.nodes.values():
                print(f"--- {node.name} ({node.data})\n{node.log_tail()}")


@pytest.fixture
def mounted() -> Iterator[Callable[..., None]]:
    """Mounts a small file system, in memory, at a path; it is gone when the test is over."""
    need_root()
    need("mount", "umount")
    mounts: list[Path] = []

    def mount(path: Path, mebibytes: int = 24) -> None:
        path.mkdir(parents=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", str(path)]
        done = subprocess.run(command, check=False, capture_output=True)
        if done.returncode:
            leave_out(f"nothing can be mounted here: {done.stderr.decode().strip()}")
        mounts.append(path)

    yield mount
    for path in mounts:
        run("umount", "--lazy", path)


@pytest.fixture(scope="session")
def sync_shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The library to preload, compiled for this machine."""
    need("gcc")
    source = Path(__file__).parent / "support" / "shims" / "sync.c"
    built = tmp_path_factory.mktemp("shims") / "sync.so"
    subprocess.run(["gcc", "-std=gnu23", "-O1", "-Wall", "-shared", "-fPIC", "-o", built, source, "-ldl"], check=True)
    return built


@pytest.fixture
async def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    """Three nodes that are ready."""
    made = make_cluster()
    made.start()
    await made.wait_ready()
    return made
