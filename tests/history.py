"""Earlier builds of this project, taken from its git history."""

import subprocess
from pathlib import Path

from falconq_cluster import __version__
from tests.deploy.tools import leave_out, need
from tools.release import RELEASES

ROOT = Path(__file__).parents[1]
RELEASE_0_1_0 = RELEASES["0.1.0"]
RELEASE_0_2_0 = RELEASES["0.2.0"]
RELEASE_0_3_0 = RELEASES["0.3.0"]
RELEASE_0_4_0 = RELEASES["0.4.0"]
RELEASE_0_5_0 = RELEASES["0.5.0"]
RELEASE_0_8_0 = RELEASES["0.8.0"]
RELEASE_0_9_0 = RELEASES["0.9.0"]
RELEASE_0_10_0 = RELEASES["0.10.0"]
LAST_RELEASE = [commit for version, commit in RELEASES.items() if version != __version__][-1]
"""The release from which people upgrade to this version."""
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
