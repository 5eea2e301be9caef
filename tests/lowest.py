"""Makes the environment of `make test LOWEST=1`, which has the lowest versions that pyproject.toml allows.

This applies to what users install: the dependencies and the product's extras. The tools for tests are installed
first, in their locked versions, so that their own bounds don't raise ours.
"""

import json
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.deploy.tools import ROOT, run, tool

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
LOCK = ROOT / "requirements.lock"
PRODUCT_EXTRAS = [name for name in PROJECT["optional-dependencies"] if name not in {"dev", "site", "test"}]


def product_requirements() -> list[Requirement]:
    extras = [PROJECT["optional-dependencies"][name] for name in PRODUCT_EXTRAS]
    return [Requirement(text) for texts in (PROJECT["dependencies"], *extras) for text in texts]


def lower_bound(requirement: Requirement) -> Version:
    bounds = [Version(each.version) for each in requirement.specifier if each.operator in {">=", "=="}]
    if len(bounds) != 1:
        raise ValueError(f"{requirement} needs exactly one lower bound, with >= or ==")
    return bounds[0]


def lowest_versions() -> dict[str, Version]:
    """Returns the lower bound of each package that the product needs on this interpreter."""
    needed = [each for each in product_requirements() if each.marker is None or each.marker.evaluate()]
    return {canonicalize_name(each.name): lower_bound(each) for each in needed}


def locked_versions(machine: dict[str, str] | None = None) -> dict[str, str]:
    """Returns the version of each package that the lock file has for this interpreter, or for these markers."""
    pins = [Requirement(line) for line in LOCK.read_text().splitlines() if not line.startswith("#")]
    needed = [each for each in pins if each.marker is None or each.marker.evaluate(machine)]
    return {canonicalize_name(each.name): str(each.specifier).removeprefix("==") for each in needed}


def differences(wanted: dict[str, Version], python: Path) -> list[str]:
    """Names each package that this interpreter does not have in the wanted version."""
    listed = json.loads(run(tool("uv"), "pip", "list", "--quiet", "--format", "json", "--python", python))
    installed = {canonicalize_name(each["name"]): Version(each["version"]) for each in listed}
    return [
        f"{name} should be {version}, but is {installed.get(name, 'missing')}"
        for name, version in wanted.items()
        if installed.get(name) != version
    ]


def main(folder: Path) -> None:
    wanted, python = lowest_versions(), folder / "bin/python"
    pins = [f"{name}=={version}" for name, version in wanted.items()]
    run(tool("uv"), "venv", "--clear", "--seed", "--python", sys.executable, folder)
    install = (tool("uv"), "pip", "install", "--python", python)
    run(*install, "--constraint", LOCK, "--editable", ".[dev]")
    run(*install, "--compile-bytecode", "--editable", f".[{','.join(PRODUCT_EXTRAS)}]", *pins)
    if wrong := differences(wanted, python):
        sys.exit("\n".join(wrong))
    print(f"{folder.name} has {' '.join(pins)}")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
