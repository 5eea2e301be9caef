"""The tools that generate and compile clients, and check the document.

Rules: what is not installed skips the test, which the summary lists; with FALCONQ_REQUIRE_ALL it fails it.
"""

import os
import subprocess
from pathlib import Path

from tests.deploy.tools import RUN_SECONDS, leave_out, need

HERE = Path(__file__).parent
ROOM = Path(".venv-tools")
"""Of tools that are no part of the project's own environment, as `.ci/run` makes it."""
MODULES = HERE.parents[1] / ROOM / "node_modules"
TSC = ("--strict", "--skipLibCheck", "--target", "es2026", "--module", "commonjs", "--types", "node")
"""`skipLibCheck` leaves out the declarations of the packages, never the generated client."""


def _installed(name: str, path: Path) -> Path:
    """npm's packages are of no use without Node.js, so both are checked."""
    need("node")
    if not path.exists():
        leave_out(f"{name} is not installed: cp tests/clients/package.json {ROOM} && npm install --prefix {ROOM}")
    return path


def tool(name: str) -> str:
    """Returns the path of a command from one of npm's packages."""
    return str(_installed(name, MODULES / ".bin" / name))


def python_tool(name: str) -> str:
    """Returns the path of a command from one of the Python packages that have their own environment."""
    path = MODULES.parent / "bin" / name
    if not path.exists():
        leave_out(f"{name} is not installed: .ci/install tools node")
    return str(path)


def modules_with(*packages: str) -> Path:
    """Returns the folder of npm's packages, which must have these."""
    for package in packages:
        _installed(package, MODULES / package)
    return MODULES


def run(directory: Path, *words: str) -> str:
    """What the command wrote to its standard output. It must succeed."""
    done = subprocess.run(
        words,
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
        timeout=RUN_SECONDS,  # Generators and compilers only compute, so a busy machine stretches them without limit.
        # No news of versions, no statistics: the tests ask nobody else.
        env=os.environ
        | {"NO_UPDATE_NOTIFIER": "1", "REDOCLY_TELEMETRY": "off", "REDOCLY_SUPPRESS_UPDATE_NOTICE": "true"},
    )
    assert done.returncode == 0, f"{' '.join(words)}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


def compile_typescript(directory: Path, *names: str) -> Path:
    """The folder of the compiled programs, which follow strict rules."""
    (directory / "node_modules").symlink_to(MODULES)
    run(directory, tool("tsc"), *TSC, "--outDir", "js", *names)
    return directory / "js"
