"""The lock file of `make run` and `make test`, and the lower bounds that `make test LOWEST=1` installs."""

import re
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests import lowest

PYPROJECT = tomllib.loads((lowest.ROOT / "pyproject.toml").read_text())
BUILD_TOOLS = PYPROJECT["dependency-groups"]["build"]


def test_the_lock_file_has_a_fitting_version_of_each_dependency():
    project, locked = PYPROJECT["project"], lowest.locked_versions()
    groups = project["dependencies"], *project["optional-dependencies"].values(), PYPROJECT["build-system"]["requires"]
    for wanted in (Requirement(text) for group in (*groups, BUILD_TOOLS) for text in group):
        if wanted.name != project["name"] and (wanted.marker is None or wanted.marker.evaluate()):
            version = locked.get(canonicalize_name(wanted.name))
            assert version, f"run `make lock` for {wanted}"
            assert wanted.specifier.contains(version, prereleases=True), f"run `make lock` for {wanted}"


def test_the_lock_file_has_only_exact_versions_and_so_names_no_index():
    lines = [line for line in lowest.LOCK.read_text().splitlines() if not line.startswith("#")]
    assert [line for line in lines if not re.fullmatch(r"[a-z0-9-]+==[\w.!]+( ; [^/]+)?", line)] == []


def test_make_installs_the_locked_tools_that_build_the_project():
    names = " ".join(Requirement(text).name for text in BUILD_TOOLS)
    assert f" {names}\n" in (lowest.ROOT / "Makefile").read_text()


def test_each_dependency_of_the_product_has_a_lower_bound():
    assert {"aiohttp", "pydantic", "opentelemetry-sdk", "celery"} <= lowest.lowest_versions().keys()


def test_a_version_other_than_the_lowest_is_noticed():
    wanted = {"pysyncobj": Version("0.3.17"), "aiohttp": Version("1"), "absent": Version("1")}
    assert [line.split()[0] for line in lowest.differences(wanted, Path(sys.executable))] == ["aiohttp", "absent"]
