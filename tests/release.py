"""The stage `release`: a fresh clone builds a release's files, and each works outside the checkout.

Unlike `make test-all`, these tests need the package indexes.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from falconq_cluster import __version__
from tests.cluster.support.make_run import FRESH, ports_in_a_row
from tests.deploy import chart
from tests.deploy.tools import ROOT, need, run, tool
from tests.readme_job import PORTS, local_cluster, port_options, run_job
from tools.release import RELEASES

AUTHOR = {f"GIT_{role}_{field}": "test" for role in ("AUTHOR", "COMMITTER") for field in ("NAME", "EMAIL")}
SEMVER = __version__.replace(".dev", "-dev")
JOB_IN_JAVASCRIPT = """
import { Client } from "falconq-cluster";
const client = new Client(process.argv[2]);
await client.putTopic("doubles", { workQueue: true });
const worker = client.worker("doubles", (job) => job.message * 2);
const running = worker.run();
const published = await client.publish("doubles", 21, { keepOutcomeMs: 60_000 });
console.log("result:", (await client.wait("doubles", published.id)).result);
await worker.stop();
await running;
"""


def git(clone: Path, *words: str) -> str:
    return run("git", "-C", clone, *words, **AUTHOR).strip()


def make(clone: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = ["make", f"PYTHON={sys.executable}", *words]
    return subprocess.run(command, cwd=clone, env=FRESH | AUTHOR, capture_output=True, text=True, check=False)


def cloned(folder: Path) -> Path:
    """Returns a clone without tags, whose last commit has the files of the working tree."""
    need("git", "make")
    run("git", "clone", "--quiet", "--no-tags", "--no-checkout", ROOT, folder)
    listed = run("git", "-C", ROOT, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    # Git also lists a file whose deletion is not staged yet.
    for name in (each for each in listed if (ROOT / each).is_file()):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    git(folder, "add", "--all")
    git(folder, "commit", "--quiet", "--allow-empty", "--message", "Take the working tree")
    return folder


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    return cloned(tmp_path / "clone")


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    need("npm", "helm")
    clone = cloned(tmp_path_factory.mktemp("release") / "clone")
    (clone / "falconq_cluster/uncommitted.py").touch()
    done = make(clone, "dist")
    assert done.returncode == 0, done.stderr
    return clone / "dist" / __version__


def installed(package: Path, folder: Path) -> Path:
    """Returns the `falconq` of a new environment that has only this package and its dependencies."""
    run(tool("uv"), "venv", "--quiet", "--python", sys.executable, folder)
    run(tool("uv"), "pip", "install", "--quiet", "--python", folder, "-c", ROOT / "requirements.lock", package)
    assert not list(folder.rglob("uncommitted.py"))
    return folder / "bin/falconq"


def cluster_of(falconq: Path, port: int, folder: Path):
    return local_cluster([falconq, "dev", "up", "--demo", *port_options(port)], folder, folder / "up.log")


def test_a_release_has_seven_files_and_their_checksums(dist: Path) -> None:
    checked = run("env", f"--chdir={dist}", "sha256sum", "--check", "SHA256SUMS").splitlines()
    assert len(checked) == 7
    assert (dist / "falconq.yaml").read_text() == (ROOT / "k8s/falconq.yaml").read_text()
    assert {line.removesuffix(": OK") for line in checked} | {"SHA256SUMS"} == set(os.listdir(dist))  # noqa: PTH208


@pytest.mark.parametrize("ending", ["-py3-none-any.whl", ".tar.gz"])
def test_the_product_and_the_client_alone_each_run_the_job_of_the_readme(dist, tmp_path, ending) -> None:
    whole = installed(dist / f"falconq_cluster-{__version__}{ending}", tmp_path / "whole")
    client = installed(dist / f"falconq_cluster_client-{__version__}{ending}", tmp_path / "client")
    with cluster_of(whole, port := ports_in_a_row(PORTS), tmp_path):
        assert run_job(whole, port, tmp_path) == run_job(whole, port, tmp_path, worker=client)


def test_the_npm_package_runs_a_job(dist: Path, tmp_path: Path) -> None:
    whole = installed(dist / f"falconq_cluster-{__version__}-py3-none-any.whl", tmp_path / "whole")
    run("npm", "install", "--prefix", tmp_path, "--offline", "--no-audit", dist / f"falconq-cluster-{SEMVER}.tgz")
    (tmp_path / "job.mjs").write_text(JOB_IN_JAVASCRIPT)
    with cluster_of(whole, port := ports_in_a_row(PORTS), tmp_path):
        assert "result: 42" in run("node", tmp_path / "job.mjs", f"http://127.0.0.1:{port}").splitlines()


def test_the_packed_chart_renders_what_its_folder_renders(dist: Path) -> None:
    """The stage `kubernetes` runs that folder. Secrets are random."""
    values = yaml.safe_load((ROOT / "deploy/production/values.yaml").read_text())
    packed, folder = (
        [each for each in chart.template(values, chart=source) if each["kind"] != "Secret"]
        for source in (dist / f"falconq-{SEMVER}.tgz", chart.CHART)
    )
    assert "StatefulSet" in {each["kind"] for each in packed}
    assert packed == folder


def test_an_earlier_release_is_built_by_its_number_and_an_unknown_one_is_refused(clone: Path) -> None:
    refused = make(clone, "dist", "REV=0.0.9")
    assert (refused.returncode, "has no commit 0.0.9" in refused.stderr) == (2, True)
    assert not (clone / "dist").exists()
    assert "dist/0.1.0/falconq_cluster-0.1.0-py3-none-any.whl" in make(clone, "dist", "REV=0.1.0").stdout


def test_a_release_that_its_own_commit_cannot_list_is_built_by_its_tag(clone: Path) -> None:
    git(clone, "tag", "v0.1.0", RELEASES["0.1.0"])
    tool_file = clone / "tools/release.py"
    tool_file.write_text(tool_file.read_text().replace(f'"0.1.0": "{RELEASES["0.1.0"]}",', ""))
    assert "0.1.0" not in tool_file.read_text()
    done = make(clone, "dist", "REV=0.1.0")
    assert "dist/0.1.0/falconq_cluster-0.1.0-py3-none-any.whl" in done.stdout, done.stderr


def test_the_missing_tags_are_created_unless_a_tag_is_at_another_commit(clone: Path) -> None:
    git(clone, "tag", "v0.3.0")
    refused = make(clone, "tags")
    assert (refused.returncode, "The tag v0.3.0 is not at" in refused.stderr) == (2, True)
    assert git(clone, "tag") == "v0.3.0"
    git(clone, "tag", "--force", "v0.3.0", RELEASES["0.3.0"])
    assert [make(clone, "tags").stdout.count("Created") for _ in range(2)] == [len(RELEASES) - 1, 0]
    for version, commit in RELEASES.items():
        assert git(clone, "rev-parse", f"v{version}^{{commit}}").startswith(commit)


def test_the_job_of_the_readme_runs_in_a_clone_whose_environment_uv_has_created(clone: Path) -> None:
    run(tool("uv"), "venv", "--quiet", "--python", sys.executable, clone / ".venv")
    command = [sys.executable, "-S", "-m", "tests.readme_job", str(ports_in_a_row(PORTS))]
    result = subprocess.check_output(command, cwd=clone, env=FRESH, text=True).splitlines()[-1]
    assert f"`{result}`" in (ROOT / "README.md").read_text()


def test_actionlint_finds_nothing_in_the_workflow() -> None:
    run(tool("actionlint"), ".github/workflows/checks.yaml")
