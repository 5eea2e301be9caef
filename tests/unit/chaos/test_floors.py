"""The experiments know a cluster only by its processes and its HTTP interface."""

import ast
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SOURCES = sorted((ROOT / "chaos").rglob("*.py"))
LIBRARIES = {"aiohttp", "msgspec", "plyvel_next", "rich", "typer", "yaml"}
LIBRARIES |= {"durationpy", "matplotlib", "psutil", "tabulate"}
WITHOUT_LIBRARIES = {"chaos.kube.__main__", "chaos.kube.injection"}
"""These run on a bare Python, so they borrow the product's parser of durations, which knows nothing of a cluster."""
PROGRAMS = {
    "chaos.clients.python_client": {"falconq_cluster.client"},
    "chaos.comparison.publishers": {"falconq_cluster.client"},
    "chaos.failover.python_clients": {"falconq_cluster.client"},
    "chaos.pipeline.python_worker": {"falconq_cluster.client"},
    "chaos.pipeline.celery_worker": {"celery", "celery.exceptions", "celery.signals"},
}
"""These run in processes of their own, and the libraries that they import are what is measured or judged."""
PURE = {"chaos.judge"}
PURE_MAY_IMPORT = {
    "array", "bisect", "collections", "dataclasses", "gc", "itertools", "msgspec", "pathlib", "typing",
}  # fmt: skip


def imports_of(path: Path) -> set[str]:
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            found.add(node.module)
    return found


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_a_module_imports_nothing_of_the_product(path: Path) -> None:
    name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
    imported = imports_of(path) - PROGRAMS.get(name, set())
    imported -= {"falconq_cluster.common.units"} if name in WITHOUT_LIBRARIES else set()
    imported -= {"falconq_cluster.common.trust"}  # It only makes TLS contexts, and knows nothing of a cluster.
    tops = {module.split(".")[0] for module in imported} - {"chaos"}
    assert tops <= LIBRARIES | sys.stdlib_module_names
    if any(name == part or name.startswith(f"{part}.") for part in PURE):
        assert tops <= PURE_MAY_IMPORT
        assert {module for module in imported if module.startswith("chaos")} <= {
            module for module in imported if any(module.startswith(part) for part in PURE)
        }
