"""Imports what the image's programs import, so that Python writes the bytecode which its read-only root could not keep.

The base image has no bytecode for the standard library. Compiling all of that would add several times as much.
"""

import importlib
import pkgutil
from contextlib import suppress

PACKAGES = ("falconq_cluster.cli", "falconq_cluster.client", "falconq_cluster.server", "falconq_cluster.supervisor")
OTHERS = (
    "chaos.__main__",
    # Libraries and the standard library import these only when they are used.
    *("obstore", "obstore.store", "obstore.exceptions", "jwt", "uvloop", "typer.rich_utils", "rich.live"),
    *("encodings.ascii", "encodings.idna", "encodings.utf_8_sig", "encodings.unicode_escape", "_strptime", "runpy"),
    *("concurrent.futures.thread", "concurrent.futures.process", "multiprocessing.popen_spawn_posix"),
    # The chart's jobs import these.
    *("argparse", "unittest.mock"),
)

for package in PACKAGES:
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        # The adapters for libraries that the image lacks, such as SQLAlchemy, can't be imported.
        with suppress(ModuleNotFoundError):
            importlib.import_module(module.name)
for name in OTHERS:
    importlib.import_module(name)
