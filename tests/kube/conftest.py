"""Namespaces for the tests. One that exists already is never used or deleted."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.kube.installation import Installation
from tests.kube.kubectl import image, kubectl, until


@contextmanager
def reserved(*namespaces: str) -> Iterator[None]:
    image()
    found = ("get", "namespace", *namespaces, "--ignore-not-found", "--no-headers")
    until("the namespaces of an earlier run are gone", lambda: "Terminating" not in kubectl(*found))
    existing = kubectl(*found)
    assert not existing, f"The tests need these namespaces for themselves:\n{existing}"
    try:
        yield
    finally:
        kubectl("delete", "namespace", *namespaces, "--ignore-not-found", "--wait=false")


@pytest.fixture(
    scope="module", params=[pytest.param(base, marks=pytest.mark.xdist_group(base)) for base in ("prod", "shards")]
)
def installation(request, tmp_path_factory):
    """One of the two is in another namespace than that of the guides."""
    has_shards = request.param == "shards"
    made = Installation(
        tmp_path_factory.mktemp("checkout"), "queues" if has_shards else "falconq", has_shards=has_shards
    )
    with reserved(made.namespace, made.clients):
        yield made


@pytest.fixture
def reader(tmp_path):
    """A checkout with nothing installed yet, and a namespace of this test's own."""
    made = Installation(tmp_path, f"kube-test-{secrets.token_hex(3)}")
    with reserved(made.namespace, made.clients):
        yield made


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the pods, the events and the logs to the report of a failure."""
    report = yield
    cluster = item.funcargs.get("installation") or item.funcargs.get("reader")
    if report.failed and cluster is not None:
        state = cluster.k("get", "pods", check=False) + cluster.k("events", "--types=Warning", check=False)[-2000:]
        logs = cluster.k("logs", "-l", "app.kubernetes.io/name", "--prefix", "--tail=5", check=False)
        report.sections.append(("the cluster", state + logs))
    return report


def pytest_runtest_logreport(report):
    """Shows a failure's cause at once, because the other tests may run for many more minutes."""
    if report.failed:
        print(f"\n{report.longreprtext}", flush=True)
