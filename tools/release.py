"""Builds the files of a release, and creates the tags of all releases. It needs only Python's standard library.

A build uses an export of one commit, so that nothing uncommitted gets into it, and the versions of the build tools
that this commit names. Early releases lack some of the packages, and get those that they had.
"""

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[1]
RELEASES = {
    "0.1.0": "8931a74",
    "0.2.0": "51598d55",
    "0.3.0": "0bbc589f",
    "0.4.0": "cbcabdbc",
    "0.5.0": "f79abf6e",
    "0.6.0": "74a23eb5",
    "0.7.0": "c466950a",
    "0.8.0": "ae60be52",
    "0.9.0": "3d039763",
    "0.10.0": "b27c340b",
}
"""The commit of each release, the oldest first. A clone may lack the tags."""
PYTHON_PACKAGES = (".", "clients/python")
OTHER_PACKAGES = {"npm": "clients/typescript", "helm": "k8s/chart"}
"""The folder that each of these programs packs."""
MANIFESTS = "k8s/falconq.yaml"


class ReleaseError(Exception):
    """The command can't go on. The message says why."""


def run(*command: str | Path, folder: Path = ROOT) -> str:
    """Returns what the command prints. Its output is shown only if it fails."""
    words = [str(word) for word in command]
    done = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False)  # noqa: S603  # nosec B603
    if done.returncode:
        raise ReleaseError(f"This command failed: {' '.join(words)}\n{done.stdout}{done.stderr}".strip())
    return done.stdout.strip()


def need(program: str) -> None:
    if shutil.which(program) is None:
        raise ReleaseError(f"{program} is needed, and is not on the path. Install it, and try again.")


def commit_of(revision: str) -> str:
    try:
        return run("git", "rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}")
    except ReleaseError:
        raise ReleaseError(f"This clone has no commit {revision}. Check the name, or fetch the history.") from None


def revision_of(name: str) -> str:
    """A commit can't hold its own hash, so in a checkout of a release only the tag leads from its number to it."""
    if name in RELEASES:
        return RELEASES[name]
    is_tagged = f"v{name}" in run("git", "tag", "--list").split()
    return f"refs/tags/v{name}" if is_tagged else name


def version_of(commit: str) -> str:
    source = run("git", "show", f"{commit}:falconq_cluster/__init__.py")
    return re.findall(r'^__version__ = "(.+)"', source, re.MULTILINE)[0]


def build(revision: str) -> None:
    """Replaces dist/VERSION with the packages of a release's number or of a Git revision, once all are built."""
    commit = commit_of(revision_of(revision))
    target = ROOT / "dist" / version_of(commit)
    with TemporaryDirectory() as directory:
        source, tools, built = (Path(directory, name) for name in ("source", "tools", "built"))
        run("git", "archive", "--output", f"{source}.tar", commit)
        source.mkdir()
        run("tar", "-xf", f"{source}.tar", folder=source)
        others = {program: source / name for program, name in OTHER_PACKAGES.items() if (source / name).is_dir()}
        for program in others:
            need(program)

        print(f"Building {target.name} from commit {commit[:8]} ...", flush=True)
        run(sys.executable, "-m", "venv", tools)
        run(tools / "bin/pip", "install", "--require-hashes", "-r", source / "deploy/docker/requirements-build.txt")
        for name in PYTHON_PACKAGES:
            if (source / name / "pyproject.toml").exists():
                run(tools / "bin/hatchling", "build", "--directory", built, folder=source / name)
        if "npm" in others:
            run("npm", "install", "--include=dev", "--ignore-scripts", "--no-audit", folder=others["npm"])
            run("npm", "pack", "--ignore-scripts=false", "--pack-destination", built, folder=others["npm"])
        if "helm" in others:
            run("helm", "package", others["helm"], "--destination", built)
        if (source / MANIFESTS).exists():
            shutil.copy(source / MANIFESTS, built)
        sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(built.iterdir())]
        (built / "SHA256SUMS").write_text("".join(sums))
        if target.exists():
            shutil.rmtree(target)
        shutil.copytree(built, target)
    for file in sorted(target.iterdir()):
        print(file.relative_to(ROOT))


def create_tags() -> None:
    """Creates each missing tag. It creates none if a tag or a commit contradicts `RELEASES`."""
    existing = run("git", "tag", "--list").split()
    missing = {}
    for version, short in RELEASES.items():
        commit = commit_of(short)
        if version_of(commit) != version:
            raise ReleaseError(f"Commit {short} has version {version_of(commit)}, not {version}. Correct RELEASES.")
        if f"v{version}" not in existing:
            missing[version] = commit
        elif commit_of(f"refs/tags/v{version}") != commit:
            raise ReleaseError(f"The tag v{version} is not at commit {short}. Delete the tag, or correct RELEASES.")
    for version, commit in missing.items():
        run("git", "tag", "--annotate", "--message", f"FalconQ Cluster {version}", f"v{version}", commit)
        print(f"Created the tag v{version}.")
    print("Every release has its tag. Publish them with: git push --tags")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("dist", help="build the packages").add_argument("revision", help="a release, or a Git revision")
    commands.add_parser("tags", help="create the missing tags")
    options = parser.parse_args()
    try:
        need("git")
        if options.command == "dist":
            build(options.revision)
        else:
            create_tags()
    except ReleaseError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
