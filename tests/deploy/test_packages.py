"""The packages that an index would offer."""

import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from tests.deploy.tools import ROOT, built, run, tool

FOLDERS = (
    ".ci",
    "bench",
    "chaos",
    "clients/python",
    "clients/typescript/src",
    "deploy",
    "docs",
    "falconq_cluster",
    "k8s",
    "tests",
    "tools",
)
TOP = (
    "requirements.lock",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "Makefile",
    "README.md",
    "SECURITY.md",
    "mkdocs.yml",
    "pyproject.toml",
)


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    return built(tmp_path_factory.mktemp("packages"))


def files_in(*folders: str) -> set[str]:
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file())
    return {path.relative_to(ROOT).as_posix() for path in paths if "__pycache__" not in path.parts}


def test_an_index_would_take_both(packages: tuple[Path, Path]) -> None:
    run(tool("twine"), "check", "--strict", *packages)


def test_both_are_the_same_bytes_when_they_are_built_again(packages: tuple[Path, Path], tmp_path: Path) -> None:
    assert [path.read_bytes() for path in built(tmp_path)] == [path.read_bytes() for path in packages]


def test_the_wheel_has_the_whole_package_and_nothing_else(packages: tuple[Path, Path]) -> None:
    names = {name for name in zipfile.ZipFile(packages[0]).namelist() if ".dist-info/" not in name}
    assert names == files_in("falconq_cluster")


def test_the_client_alone_has_the_bounds_of_the_whole_and_neither_names_the_other() -> None:
    whole, client = (
        tomllib.loads((ROOT / each / "pyproject.toml").read_text())["project"] for each in (".", "clients/python")
    )
    extras = dict(client["optional-dependencies"])
    assert {*client["dependencies"], *extras.pop("apply")} <= set(whole["dependencies"])
    assert extras.items() <= whole["optional-dependencies"].items()
    assert (client["entry-points"], client["requires-python"]) == (whole["entry-points"], whole["requires-python"])
    assert client["scripts"] == whole["scripts"]
    assert not [each for each in whole["dependencies"] if "falconq" in each]


def test_the_source_distribution_has_all_that_its_tests_need(packages: tuple[Path, Path]) -> None:
    with tarfile.open(packages[1]) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert {*files_in(*FOLDERS), *TOP} <= names
