"""The stage `interpreters`: the source distribution runs its own tests on each Python that is promised.

Rules:
- The package is installed from the unpacked archive, and what a node needs from wheels alone: no compiler.
- A Python that is not on the machine is fetched from conda-forge if `micromamba` is there, and else named as left out.
  With FALCONQ_REQUIRE_ALL that is a failure.
- The nodes' Python gets the lowest dependencies. A later one gets those of the lock file, and runs the client's tests.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.deploy.tools import ROOT, run, tool
from tests.lowest import LOCK, PRODUCT_EXTRAS

PROMISED = re.findall(r"Python :: (3\.\d+)", (ROOT / "clients/python/pyproject.toml").read_text())
OF_NODES = (ROOT / ".python-version").read_text().strip()
CLIENT_TESTS = ("tests/unit/client", "tests/unit/celery", "tests/unit/tasks", "tests/unit/supervisor")
TESTS = (
    *CLIENT_TESTS,
    # LevelDB's package, stored bytes, private names of PySyncObj, asyncio, TLS and annotations.
    "tests/unit/server/storage",
    "tests/unit/server/node/test_stored_versions.py",
    "tests/unit/cli/test_contexts.py",
    "tests/unit/server/raft/test_library_contract.py",
    "tests/unit/server/raft/test_transport_tls.py",
    "tests/unit/server/gateway/test_openapi.py",
    "tests/unit/server/gateway/test_leases.py",
    # Where the versions of the dependencies differ.
    "tests/unit/cli/test_cli.py",
    "tests/unit/cli/test_help.py",
    "tests/unit/server/config/test_config.py",
    "tests/unit/cli/test_certs.py",
    "tests/unit/server/telemetry/test_telemetry.py",
    "tests/unit/server/gateway/test_slow_clients.py",
    "tests/unit/server/gateway/test_spans.py",
    "tests/unit/server/gateway/test_web_tokens.py",
    "tests/cluster/commands/test_make_run.py::test_a_local_cluster_serves_and_ends_with_ctrl_c",
    "tests/cluster/client/test_basics.py::test_the_plain_client_produces_works_follows_and_reads",
)


def find(version: str) -> str | None:
    fetched = ROOT / f"build/python{version}"
    known: list[str | Path | None] = [
        shutil.which(f"python{version}"),
        *Path.home().glob(f".pyenv/versions/{version}.*/bin/python"),
        *fetched.glob("bin/python"),
    ]
    for python in (each for each in known if each):
        if subprocess.run([python, "-V"], capture_output=True, check=False).returncode == 0:
            return str(python)
    if shutil.which("micromamba") is None:
        return None
    run("micromamba", "create", "--yes", "--prefix", fetched, "--channel", "conda-forge", f"python={version}")
    return str(fetched / "bin/python")


def passes(python: str, tests: list[str], folder: Path, *, is_lowest: bool) -> bool:
    run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", folder)
    run("tar", "-xf", *folder.glob("*.tar.gz"), "-C", folder)
    [tree] = (path for path in folder.iterdir() if path.is_dir())
    own = tree / ".venv/bin/python"
    install = (tool("uv"), "pip", "install", "--python", own)
    run(tool("uv"), "venv", "--python", python, tree / ".venv")
    # PySyncObj has no wheel, and nothing to compile.
    wheels = ("--only-binary", ":all:", "--no-binary", "pysyncobj")
    product = (*install, *wheels, "--requirements", tree / "pyproject.toml")
    run(*product, "--constraint", LOCK)
    run(*install, "--constraint", LOCK, "--editable", f"{tree}[dev]")
    if is_lowest:
        extras = [f"--extra={name}" for name in PRODUCT_EXTRAS]
        run(*product, "--upgrade", "--resolution=lowest-direct", *extras)
    print(f"-- {run(own, '-V').strip()}, with the {'lowest' if is_lowest else 'locked'} dependencies", flush=True)
    return subprocess.run([own, "-m", "pytest", "-q", *tests], cwd=tree, check=False).returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(description="Other arguments go to pytest, instead of the usual tests.")
    parser.add_argument("--python", action="append", choices=PROMISED, help="only this one; may be repeated")
    options, tests = parser.parse_known_args()
    failed = []
    for version in options.python or PROMISED:
        python = find(version)
        if python is None:
            print(f"-- Python {version} is left out: neither it nor micromamba is installed")
            if os.environ.get("FALCONQ_REQUIRE_ALL"):
                failed.append(version)
            continue
        usual = TESTS if version == OF_NODES else CLIENT_TESTS
        with TemporaryDirectory() as folder:
            if not passes(python, tests or [*usual], Path(folder), is_lowest=version == OF_NODES):
                failed.append(version)
    if failed:
        sys.exit(f"tests failed on Python {', '.join(failed)}")


if __name__ == "__main__":
    main()
