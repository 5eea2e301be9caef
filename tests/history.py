"""Earlier builds of this project, taken from its git history."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.deploy.tools import leave_out, need

ROOT = Path(__file__).parents[1]
RELEASE_0_1_0 = "8931a74"
"""The commit of release 0.1.0. A clone may lack the tags."""
RELEASE_0_2_0 = "51598d55"
RELEASE_0_3_0 = "0bbc589f"
RELEASE_0_4_0 = "cbcabdbc"
RELEASE_0_5_0 = "f79abf6e"
RELEASE_0_6_0 = "74a23eb5"
RELEASE_0_7_0 = "c466950a"
LAST_RELEASE = RELEASE_0_7_0
BEFORE_0_1_0 = "4286e8b"
"""A build that people ran before that release. It has no cluster version."""


def export(commit: str, directory: Path, *paths: str) -> Path:
    """Writes these paths of the commit, or all of it, into the directory and returns the directory."""
    need("git", "tar")
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, capture_output=True, check=False).returncode:
        leave_out(f"commit {commit} is missing: this needs a clone with its history")
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory
