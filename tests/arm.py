"""The stage `arm`: what can be tried for ARM machines and for Macs on a machine that is neither.

conda-forge's Python for ARM runs under QEMU's user mode. It follows the Dockerfile's build stage, outside a container.
"""

import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

from falconq_cluster.server.gateway.http.stalls import STALL_MS
from tests.cluster.support.pages import FENCED, put_program
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import wait_for
from tests.deploy.test_image_files import DOCKER, IMAGE_PYTHON
from tests.deploy.tools import ROOT, need, run, running, tool
from tests.interpreters import OF_NODES, PROMISED
from tests.lowest import LOCK
from tests.plain_http import call

PREFIX = ROOT / "build/python-arm"
WHEELS = ("--only-binary", ":all:", "--no-binary", "pysyncobj")


@pytest.fixture(scope="module")
def python() -> Path:
    """Returns a script that stands in for the interpreter, also as its `sys.executable` and in its environments."""
    need("qemu-aarch64", "micromamba")
    if not (real := PREFIX / f"bin/python{IMAGE_PYTHON}").exists():
        source = "--platform", "linux-aarch64", "--override-channels", "--channel", "conda-forge"
        packages = f"python={IMAGE_PYTHON}", "sysroot_linux-aarch64=2.28", "libstdcxx"
        run("micromamba", "create", "--yes", "--prefix", PREFIX, *source, *packages, CONDA_OVERRIDE_GLIBC="2.28")
    emulator = f"qemu-aarch64 -L {PREFIX}/aarch64-conda-linux-gnu/sysroot -E LD_LIBRARY_PATH={PREFIX}/lib"
    put_program(script := PREFIX / "bin/emulated", f'#!/bin/sh\nexec {emulator} -0 "$0" {real} "$@"\n')
    assert run(script, "-c", "import platform; print(platform.machine())") == "aarch64\n"
    return script


def install(target: Path, platform: str, version: str, *more: str) -> None:
    """Installs the locked wheels of the product's dependencies for another machine."""
    wanted = "--requirements", ROOT / "pyproject.toml", *more
    machine = "--python-platform", platform, "--python-version", version
    run(tool("uv"), "pip", "install", "--quiet", "--target", target, *machine, *WHEELS, "--constraint", LOCK, *wanted)


def build_as_the_image(python: Path, folder: Path) -> Path:
    """Runs the steps of the Dockerfile's first stage in this folder, and returns the `falconq` that they install."""
    stage = (DOCKER / "Dockerfile").read_text().split("\nFROM ")[1].replace("\\\n", "")
    stage = stage.replace("python -m", f"{python} -m").replace(" /build/", f" {folder}/")
    for verb, words in re.findall(r"^(COPY|RUN) (.*)", stage.replace("/opt/falconq", f"{folder}/opt"), re.MULTILINE):
        if verb == "COPY":
            *sources, target = words.split()
            run("cp", "-r", *sources, folder / target)
        else:
            run("env", f"--chdir={folder}", "sh", "-ec", words, PIP_COMPILE="false")  # Compiling would take minutes.
    return folder / "opt/bin/falconq"


def test_the_image_builds_from_wheels_and_its_node_runs_the_job_of_the_readme_after_a_stall(python, tmp_path):
    falconq, (port,) = build_as_the_image(python, tmp_path), free_ports(1)
    readme = re.sub(r"localhost:808\d", f"127.0.0.1:{port}", (ROOT / "README.md").read_text())
    (tmp_path / "builder.py").write_text(dict(FENCED.findall(readme))["python"])
    (url, work), (_, publish) = re.findall(r"^ {4}(FALCONQ_URL=\S+)? ?\.venv/bin/falconq (.*)", readme, re.MULTILINE)
    serve = [falconq, "serve", "--data-dir", tmp_path / "data", "--http-address", f"127.0.0.1:{port}"]
    with (log := tmp_path / "log").open("wb") as output, subprocess.Popen(serve, stdout=output, stderr=output) as node:
        try:
            wait_for(f"the node is ready; see {log}", lambda: call("GET", port, "/readyz").status == 200)
            with running(["env", f"--chdir={tmp_path}", url, str(falconq), *work.split()], output=output):
                wait_for("the worker has started", lambda: call("GET", port, "/v1/topics/apps").status == 200)
                node.send_signal(signal.SIGSTOP)
                time.sleep(2 * STALL_MS / 1000)
                node.send_signal(signal.SIGCONT)
                statuses = {call("POST", port, "/v1/topics/t/messages", {"message": n}).status for n in range(20)}
                result = run("sh", "-c", f"{tool('falconq')} {publish} --url http://127.0.0.1:{port}")
        finally:
            node.kill()
    assert statuses == {201}
    assert f"prints the job's result, `{result.splitlines()[-1]}`" in readme


def test_the_stored_data_of_every_release_opens_and_leveldb_keeps_its_promises(python, tmp_path):
    tools = "pytest", "pytest-asyncio", "pytest-xdist", "hypothesis"
    install(tmp_path, "aarch64-manylinux_2_28", IMAGE_PYTHON, *tools)
    tests = (
        "tests/unit/server/node/test_stored_versions.py",
        "tests/unit/server/storage/test_stores.py",
        "tests/unit/server/node/test_legacy_data.py",
    )
    environment = {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    print(run(python, "-m", "pytest", "-q", "-m", "not hypothesis and not slow", *tests, **environment))


def symbols(file: Path, *options: str) -> set[str]:
    return set(run("llvm-nm", "--arch=arm64", "--just-symbol-name", "--quiet", *options, file).split())


@pytest.mark.parametrize("version", PROMISED)
def test_the_wheels_for_macos_have_code_for_arm_and_all_of_leveldb_that_they_call(version, tmp_path):
    """A universal wheel also links if a library lacks one of its halves, and then fails only when it is imported."""
    need("llvm-nm")
    install(tmp_path, "aarch64-apple-darwin", version)
    files = [*tmp_path.rglob("*.so"), *tmp_path.rglob("*.dylib")]
    defined = {file: symbols(file, "--defined-only", "--extern-only") for file in files}
    assert [file.name for file in files if not defined[file]] == []
    used = {name for file in files for name in symbols(file, "--undefined-only") if re.search("leveldb|snappy", name)}
    assert bool(used) == (version == OF_NODES), "LevelDB is installed exactly for the Python of nodes"
    assert used.difference(*defined.values()) == set()
