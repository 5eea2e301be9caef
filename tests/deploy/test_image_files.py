"""The image is made of what pyproject.toml allows, and of nothing unchecked."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from falconq_cluster import __version__
from tests.deploy.tools import ROOT, only, render, run, tool

DOCKER = ROOT / "deploy/docker"
IMAGE_PYTHON = "3.11"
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


def project() -> dict[str, list[str]]:
    data = tomllib.loads((ROOT / "pyproject.toml").read_text())
    return {"run": data["project"]["dependencies"], "build": data["build-system"]["requires"]}


@pytest.mark.parametrize(("file", "part"), [("requirements.txt", "run"), ("requirements-build.txt", "build")])
@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_what_is_pinned_fits_pyproject(file: str, part: str, processor: str) -> None:
    machine = {"python_version": IMAGE_PYTHON, "platform_machine": processor}
    pinned = pins(DOCKER / file, machine)
    for text in project()[part]:
        wanted = Requirement(text)
        if wanted.marker is not None and not wanted.marker.evaluate(machine):
            assert canonicalize_name(wanted.name) not in pinned
            continue
        version = pinned[canonicalize_name(wanted.name)]
        assert wanted.specifier.contains(version), f"{file} has {wanted.name} {version}; pyproject wants {text}"


def test_hadolint_finds_nothing() -> None:
    run(tool("hadolint"), DOCKER / "Dockerfile", DOCKER / "judge.Dockerfile")


def test_the_image_has_the_python_that_its_parts_are_pinned_for() -> None:
    text = (DOCKER / "Dockerfile").read_text()
    assert set(re.findall(r"^FROM python:(\d+\.\d+)", text, re.MULTILINE)) == {IMAGE_PYTHON}


def test_the_image_and_the_manifests_name_this_version() -> None:
    assert f"ARG VERSION={__version__}\n" in (DOCKER / "Dockerfile").read_text()
    (container,) = only(render("k8s"), "StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"falconq-cluster:{__version__}"
    assert f"ARG NODE=falconq-cluster:{__version__}\n" in (DOCKER / "judge.Dockerfile").read_text()
    (judge,) = only(render("k8s/overlays/chaos"), "Job", "falconq-judge")["spec"]["template"]["spec"]["containers"]
    assert judge["image"] == f"falconq-judge:{__version__}"
