"""`--force` for the commands that can lose messages. The losses are shown before they happen."""

import sys
from collections.abc import Callable
from typing import Annotated

import typer

from falconq_cluster.cli.shell.output import confirm, warn

Force = Annotated[
    bool, typer.Option("--force", help="Agree to the losses and risks that the command names without it.")
]


def with_consent[T](send: Callable[..., T], *, force: bool, yes: bool) -> T:
    """Calls `send(force=False)`. If that is refused and `force` is set, shows the losses, asks, and forces it."""
    from falconq_cluster.client.errors import PreconditionFailed

    try:
        return send(force=False)
    except PreconditionFailed as refusal:
        if not force:
            raise
        losses = refusal.details.get("losses")
    if isinstance(losses, list):
        for loss in losses:
            warn(str(loss))
        confirm("Go on?", yes=yes or not sys.stdin.isatty())
    return send(force=True)
