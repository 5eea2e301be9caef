"""Programs that these tests run.

Rules: what is not installed skips the test, which the summary lists; with FALCONQ_REQUIRE_ALL it fails it.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import IO, Any, NoReturn

import pytest
import yaml

from falconq_cluster import __version__

ROOT = Path(__file__).parents[2]
RUN_SECONDS = 900.0
STOP_SECONDS = 60.0
PROBES = {
    "curl": ("in version 7.82 or later", "curl --help all | grep -q -e --json"),
    "gcc": (
        "with C23 and the C library's headers (Debian: libc6-dev)",
        "echo '#include <dlfcn.h>' | gcc -std=gnu23 -fsyntax-only -x c -",
    ),
    "go": ("in version 1.27 or later", "go list -f '{{context.ReleaseTags}}' runtime | grep -qwF go1.27"),
    "node": ("in version 26 or later", "node -e 'process.exit(+(parseInt(process.versions.node) < 26))'"),
}
"""These programs may be installed and still not serve. Each has what it must be, and a command that proves it."""


def leave_out(reason: str) -> NoReturn:
    """Skip the test, or fail it where nothing may be left out."""
    if os.environ.get("FALCONQ_REQUIRE_ALL"):
        pytest.fail(reason)
    pytest.skip(reason)


def tool(name: str) -> str:
    """The path of a program, of this environment before the system's."""
    beside = Path(sys.executable).with_name(name)
    if beside.exists():
        return str(beside)
    need(name)
    return shutil.which(name)


@cache
def _succeeds(command: str) -> bool:
    return subprocess.run(command, shell=True, capture_output=True, check=False).returncode == 0


def need(*programs: str) -> None:
    """Leaves the test out unless all these programs are on the PATH and work. Call it before anything is set up."""
    for name in programs:
        if shutil.which(name) is None:
            leave_out(f"{name} is not installed")
        if name in PROBES and not _succeeds(PROBES[name][1]):
            leave_out(f"{name} is needed {PROBES[name][0]}")


def need_root() -> None:
    if os.geteuid() != 0:
        leave_out("root is needed, as for network namespaces, containers and packet filters")


def run(*command: str | Path, stdin: str | None = None, timeout: float = RUN_SECONDS, **environment: str) -> str:
    """What the command prints, both streams; asserts that it exits 0."""
    done = subprocess.run(
        [str(word) for word in command],
        cwd=ROOT,
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout,
        check=False,
        env={**os.environ, **environment},
    )
    assert done.returncode == 0, f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}"
    return done.stdout


@contextmanager
def running(
    command: Sequence[str], *, output: int | IO[bytes] = subprocess.DEVNULL, env: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Within it the command runs; afterwards it is gone, also when it does not end on SIGTERM, which fails the test."""
    process = subprocess.Popen(command, stdout=output, stderr=output, env=env)
    try:
        yield
        process.terminate()
        process.wait(STOP_SECONDS)
    finally:
        process.kill()
        process.wait()


def shipped() -> list[dict[str, Any]]:
    """The resources of the generated file."""
    return list(yaml.load_all((ROOT / "k8s/falconq.yaml").read_text(), yaml.CSafeLoader))


def render(path: str | Path) -> list[dict[str, Any]]:
    """The resources that `kubectl apply -k` would apply."""
    return list(yaml.load_all(run(tool("kubectl"), "kustomize", path), yaml.CSafeLoader))


def only(resources: list[dict[str, Any]], kind: str, name: str = "falconq") -> dict[str, Any]:
    """The one resource of this kind and name."""
    (found,) = [item for item in resources if item["kind"] == kind and item["metadata"]["name"] == name]
    return found


def peers_of(resources: list[dict[str, Any]]) -> str:
    """FALCONQ_PEERS of the nodes."""
    (container,) = only(resources, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    return str(next(one["value"] for one in container["env"] if one["name"] == "FALCONQ_PEERS"))


def built(directory: Path) -> tuple[Path, Path]:
    """The wheel and the source distribution."""
    run(sys.executable, "-m", "hatchling", "build", "--directory", directory)
    name = f"falconq_cluster-{__version__}"
    return directory / f"{name}-py3-none-any.whl", directory / f"{name}.tar.gz"
