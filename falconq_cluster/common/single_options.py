"""An option that takes one value may be given only once, in every command.

Otherwise the last value would silently replace the others, and `--key acme --key birch` would leave acme's jobs out.
Commands that use Typer get this rule from `cli/shell/help.py`, and those that use argparse from `Once`.
"""

import argparse
from typing import Any

REPEATED = "it is given more than once, but takes only one value"


class Once(argparse.Action):
    """Stores an option's value, and refuses a second one. The option's default must be None or suppressed."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:  # noqa: ARG002 (it overrides a method)
        if getattr(namespace, self.dest, None) is not None:
            raise argparse.ArgumentError(self, REPEATED)
        setattr(namespace, self.dest, values)
