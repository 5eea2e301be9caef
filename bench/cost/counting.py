"""Counts the instructions of this tree and of revisions, by running `launcher.py` under valgrind."""

import hashlib
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path

from bench.falconq import ROOT, export

CACHE = ROOT / "build" / "bench" / "counts"
VALGRIND_OPTIONS = ("--quiet", "--tool=cachegrind", "--cache-sim=no", "--branch-sim=no", "--vgdb=no")
GLIBC_TUNABLES = (
    # Valgrind counts an instruction for each byte of `rep movsb` and `rep stosb`, which take next to no time.
    "glibc.cpu.x86_rep_movsb_threshold=0x40000000",
    "glibc.cpu.x86_rep_stosb_threshold=0x40000000",
    # By default this threshold adapts, so that one path would change the cost of the next.
    "glibc.malloc.mmap_threshold=0x20000",
)
ENVIRONMENT = {
    "GLIBC_TUNABLES": ":".join(GLIBC_TUNABLES),
    "PYTHONHASHSEED": "0",
    "SSL_CERT_FILE": os.devnull,  # The system's certificates would take seconds to load.
}
"""No variable is inherited, because `FALCONQ_*` would change the nodes, and `PYTHON*` the interpreter."""
RUN_S_MAX = 1200
ERROR_LINES = 60

Counts = dict[str, float]
"""The instructions for a message, by the name of the path."""


def count(names: Sequence[str], revisions: Sequence[str]) -> tuple[Counts, dict[str, Counts]]:
    """Returns the counts of this tree, and those of each revision."""
    files = {revision: _cache_file(revision, names) for revision in revisions}
    missing = [revision for revision, file in files.items() if not file.exists()]
    with tempfile.TemporaryDirectory() as directory:
        trees = [export(revision, Path(tempfile.mkdtemp(dir=directory))) for revision in missing]
        own, *others = count_trees(names, [ROOT, *trees])
    CACHE.mkdir(parents=True, exist_ok=True)
    for revision, counts in zip(missing, others, strict=True):
        files[revision].write_text(json.dumps(counts))
    return own, {revision: json.loads(file.read_text()) for revision, file in files.items()}


def count_trees(names: Sequence[str], trees: Sequence[Path]) -> list[Counts]:
    with tempfile.TemporaryDirectory() as directory:
        launcher = (sys.executable, "-m", "bench.cost.launcher", directory)
        valgrind = (str(shutil.which("valgrind")), *VALGRIND_OPTIONS, f"--cachegrind-out-file={directory}/%p.count")
        _run(*launcher, "", *trees)  # Compiling the modules would take a minute under valgrind.
        _run(*valgrind, *launcher, ",".join(names), *trees)
        return [json.loads(Path(directory, str(number), "counts.json").read_text()) for number in range(len(trees))]


def _cache_file(revision: str, names: Sequence[str]) -> Path:
    """A revision is counted again only for other paths, or after a change to the benchmarks or the environment."""
    found = subprocess.run(
        ["git", "rev-parse", "--verify", f"{revision}^{{commit}}"], cwd=ROOT, capture_output=True, check=False
    )
    if found.returncode:
        sys.exit(f"This clone has no revision {revision}. A shallow one needs `git fetch --unshallow`.")
    sources = [each.read_text() for each in sorted((ROOT / "bench").rglob("*.py"))]
    packages = sorted(f"{each.name} {each.version}" for each in distributions())
    key = repr([found.stdout, names, sources, packages, sys.version, platform.platform(), platform.node()])
    return CACHE / f"{hashlib.sha256(key.encode()).hexdigest()}.json"


def _run(*command: str | Path) -> None:
    """Runs a program in a process group of its own, so that no fork outlives an interrupted run."""
    with subprocess.Popen(
        command, cwd=ROOT, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True, process_group=0
    ) as process:
        try:
            _, errors = process.communicate(timeout=RUN_S_MAX)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            raise
    if process.returncode:
        lines = [line for line in errors.splitlines() if '"level": "info"' not in line]
        sys.exit("\n".join([*lines[-ERROR_LINES:], "The instructions could not be counted."]))
