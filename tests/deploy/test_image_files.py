"""The image is made of the versions that the tests use, and of nothing unchecked."""

import re
from pathlib import Path

import pytest
from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from falconq_cluster import __version__
from tests.deploy.tools import ROOT, only, render, run, tool
from tests.lowest import PROJECT, locked_versions

DOCKER = ROOT / "deploy/docker"
IMAGE_PYTHON = (ROOT / ".python-version").read_text().strip()
PIN = re.compile(r"^([A-Za-z0-9._-]+)==(\S+)(?: ; (.*))? \\$", re.MULTILINE)


def pins(path: Path, machine: dict[str, str]) -> dict[str, str]:
    """Name -> version on this machine; asserts that each line pins, and each pin has a hash."""
    text = path.read_text()
    entries = [entry for entry in re.split(r"\n(?=\S)", text.strip()) if not entry.startswith("#")]
    for entry in entries:
        assert PIN.match(entry), entry
        assert "--hash=sha256:" in entry, entry
    needed = [pin for pin in PIN.findall(text) if not pin[2] or Marker(pin[2]).evaluate(machine)]
    return {canonicalize_name(name): version for name, version, _ in needed}


@pytest.mark.parametrize("file", ["requirements.txt", "requirements-build.txt"])
@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_the_image_has_the_versions_of_the_lock_file(file: str, processor: str) -> None:
    pinned = pins(DOCKER / file, image_on(processor))
    assert pinned
    assert not pinned.items() - locked_versions(image_on(processor)).items(), "run: make lock ARGS=--no-upgrade"


@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_the_image_has_each_dependency_of_a_node(processor: str) -> None:
    extras, machine = PROJECT["optional-dependencies"], image_on(processor)
    wanted = [Requirement(text) for text in (*PROJECT["dependencies"], *extras["jwt"], *extras["otel"], *extras["s3"])]
    needed = {canonicalize_name(each.name) for each in wanted if each.marker is None or each.marker.evaluate(machine)}
    assert not needed - pins(DOCKER / "requirements.txt", machine).keys(), "run: make lock ARGS=--no-upgrade"


def image_on(processor: str) -> dict[str, str]:
    return {"python_version": IMAGE_PYTHON, "python_full_version": f"{IMAGE_PYTHON}.0", "platform_machine": processor}


def test_hadolint_finds_nothing() -> None:
    run(tool("hadolint"), DOCKER / "Dockerfile")


def test_the_image_has_the_python_that_its_parts_are_pinned_for() -> None:
    text = (DOCKER / "Dockerfile").read_text()
    assert set(re.findall(r"^FROM python:(\d+\.\d+)", text, re.MULTILINE)) == {IMAGE_PYTHON}


def test_the_image_and_the_manifests_name_this_version() -> None:
    assert f"ARG VERSION={__version__}\n" in (DOCKER / "Dockerfile").read_text()
    (container,) = only(render("k8s"), "StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"falconq-cluster:{__version__}"
    for file in ("k8s/worker.yaml", "chaos/mesh/judge/job.yaml", "chaos/mesh/judge/labeller.yaml"):
        assert set(re.findall(r" image: (\S+)", (ROOT / file).read_text())) == {container["image"]}, file
