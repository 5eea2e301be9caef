"""Properties for the values that each step reads dozens of times."""

from operator import attrgetter
from typing import Any


def alias(path: str) -> Any:
    """Returns a property for the attribute at this dotted path. Reading it costs a third of a method in Python."""
    return property(attrgetter(path))


def writable_alias(name: str) -> Any:
    """Returns a property that reads and writes another attribute of the same object."""
    return property(attrgetter(name), lambda owner, value: setattr(owner, name, value))
