"""Fixtures: pods from what is rendered."""

import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.support.clients import Http
from tests.cluster.support.ledger import Ledger
from tests.deploy.containers import Podman
from tests.deploy.pods import ADMIN_TOKEN, Pods
from tests.deploy.podspec import Resources
from tests.deploy.tools import need, need_root, shipped


@pytest.fixture
async def http(request: pytest.FixtureRequest) -> AsyncIterator[Http]:
    """In a test with pods, it sends their admin token."""
    has_pods = {"make_pods", "pods"}.intersection(request.fixturenames)
    async with Http(token=ADMIN_TOKEN if has_pods else None) as session:
        yield session


@pytest.fixture
def ledger() -> Ledger:
    return Ledger()


@pytest.fixture
async def make_pods(tmp_path: Path) -> AsyncIterator[Callable[..., Pods]]:
    need_root()
    need("ip", "mount", "nsenter", "setpriv", "unshare")
    made: list[Pods] = []

    def make(resources: Resources | None = None, **secrets: dict[str, str]) -> Pods:
        named = {name.replace("_", "-"): secret for name, secret in secrets.items()}
        made.append(Pods(tmp_path / f"pods{len(made)}", resources or shipped(), named))
        return made[-1]

    yield make
    for pods in made:
        await pods.close()
        for pod in pods.pods.values():
            print(f"--- {pod.spec.name} exits {pod.exit_codes}\n{pod.log.read_text()[-3000:]}")


@pytest.fixture(scope="session")
def podman() -> Iterator[Podman]:
    need_root()
    made = Podman.create()
    try:
        started = time.monotonic()
        made.make_base()
        based = time.monotonic()
        made.build()
        print(f"the base took {based - started:.0f} s, the image {time.monotonic() - based:.0f} s")
        made("network", "create", made.network)
        yield made
    finally:
        made.close()
