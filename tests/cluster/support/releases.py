"""Releases other than this one, which real nodes run with the dependencies of the tests."""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.history import BEFORE_0_1_0, ROOT, export

PACKAGE = "falconq_cluster"
NEXT_RELEASE = "99.0.0"


@dataclass(frozen=True, slots=True)
class Release:
    name: str
    directory: Path
    """It holds the package."""

    @property
    def environment(self) -> dict[str, str]:
        """The variables of a process that runs this release instead of the source beside the tests."""
        return {"PYTHONPATH": str(self.directory), "PYTHONSAFEPATH": "1"}


def earlier_release(commit: str, directory: Path) -> Release:
    """Returns the real build of this commit, from the git history."""
    tree = export(commit, directory / commit, PACKAGE)
    if commit == BEFORE_0_1_0:  # It imports LevelDB under the name of a package that has no wheel for this Python.
        (tree / "plyvel.py").write_text("import sys\nimport plyvel_next\nsys.modules[__name__] = plyvel_next\n")
    return Release(commit, tree)


def next_release(directory: Path) -> Release:
    """Returns this source with a higher release number and the next cluster version."""
    package = shutil.copytree(
        ROOT / PACKAGE, directory / "next" / PACKAGE, ignore=shutil.ignore_patterns("__pycache__")
    )
    _assign(package / "__init__.py", "__version__", f'"{NEXT_RELEASE}"')
    _assign(package / "server/machine/versions.py", "LATEST_VERSION", str(LATEST_VERSION + 1))
    return Release(NEXT_RELEASE, package.parent)


def _assign(module: Path, name: str, value: str) -> None:
    changed, count = re.subn(rf"^{name} = .*$", f"{name} = {value}", module.read_text(), flags=re.MULTILINE)
    assert count == 1, f"{module} assigns {name} {count} times"
    module.write_text(changed)
