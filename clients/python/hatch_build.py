"""Adds the package to a build, without the server and the commands that need it.

The package is at the root of a checkout, and beside this file in a source distribution.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "falconq_cluster"
LEFT_OUT = ("server", "cli", "__pycache__")
ENTRY_POINT = ("cli/__init__.py", "cli/entry.py")


class AddPackage(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        del version
        here = Path(self.root)
        source = here / PACKAGE if (here / PACKAGE).is_dir() else here.parents[1] / PACKAGE
        names = [each.name for each in sorted(source.iterdir()) if each.name not in LEFT_OUT]
        for name in (*names, *ENTRY_POINT):
            build_data["force_include"][str(source / name)] = f"{PACKAGE}/{name}"
