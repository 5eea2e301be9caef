"""Imports a node's modules from whichever tree is measured. Before 0.9.0, they lay at the top of the package."""

from importlib import import_module
from pathlib import Path
from types import ModuleType

import falconq_cluster

EARLIER_NAMES = {"cli.entry": "entry", "server.process": "app"}


def product_module(name: str) -> ModuleType:
    """Takes the module's present name within the package, such as `server.node.node`."""
    if not Path(falconq_cluster.__file__).with_name("server").joinpath("__init__.py").exists():
        name = EARLIER_NAMES.get(name, name.removeprefix("server."))
    return import_module(f"falconq_cluster.{name}")
