"""The TypeScript client as its users get it: packed by npm, and installed in a project outside the checkout."""

import fcntl
import hashlib
import json
import shutil
import tempfile
from pathlib import Path

from tests.clients.tools import HERE, MODULES, modules_with, run, tool
from tests.deploy.tools import need

SOURCE = HERE.parents[1] / "clients/typescript"
PACKAGES = HERE.parents[1] / "build/typescript"
OFFLINE = ("--offline", "--no-audit", "--no-fund", "--no-update-notifier", "--silent")


def need_tools() -> None:
    """Leaves the test out unless the client can be packed and programs can be compiled."""
    modules_with("@typescript/native", "@types/node")
    need("npm")


def _packed(original: Path) -> Path:
    """Returns the client's package. Packing type-checks it, which is slow, so all workers share one for each source."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "source")
        shutil.copytree(original, source, ignore=shutil.ignore_patterns("node_modules", "dist", "*.tgz"))
        files = {str(path.relative_to(source)): path.read_bytes() for path in source.rglob("*") if path.is_file()}
        inputs = (sorted(files.items()), (MODULES / "@typescript/native/package.json").read_bytes())
        package = PACKAGES / f"{hashlib.sha256(repr(inputs).encode()).hexdigest()}.tgz"
        PACKAGES.mkdir(parents=True, exist_ok=True)
        with (PACKAGES / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not package.exists():
                (source / "node_modules").symlink_to(MODULES)
                places = ("--cache", f"{directory}/cache", "--pack-destination", str(PACKAGES))
                (PACKAGES / run(source, "npm", "pack", *OFFLINE, *places).split()[-1]).rename(package)
    return package


def install(directory: Path, source: Path = SOURCE) -> Path:
    """Returns a new project in this directory, whose only package is the client."""
    need_tools()
    package, project = _packed(source), directory / "project"
    project.mkdir(parents=True)
    (project / "package.json").write_text(json.dumps({"private": True, "type": "module"}))
    run(project, "npm", "install", *OFFLINE, "--cache", str(directory / "cache"), str(package))
    return project


def compile_programs(project: Path, programs: dict[str, str]) -> None:
    """Compiles each text to `NAME.js`, with strict rules."""
    for name, text in programs.items():
        (project / f"{name}.ts").write_text(text)
    types = ("--typeRoots", str(modules_with("@types/node") / "@types"), "--types", "node", "--lib", "es2026")
    options = ("--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2026", *types)
    run(project, tool("tsc"), *options, *(f"{name}.ts" for name in programs))
