"""`falconq context …`: names for clusters, so that no command needs addresses and tokens.

Rules:
- A token is never shown, and never taken from an option: other users can read command lines.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from falconq_cluster.cli import targets
from falconq_cluster.cli.common import EXIT_USAGE, AsJson, line, show, stop, table

app = typer.Typer(help="Names for clusters, with their nodes and tokens.", no_args_is_help=True)


def names(incomplete: str = "") -> list[str]:
    """For completion in a shell, where nobody reads errors."""
    try:
        return sorted(name for name in targets.read().contexts if name.startswith(incomplete))
    except ValueError:
        return []


Name = Annotated[str, typer.Argument(help="Name of the context.", autocompletion=names)]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="A name for the cluster.")],
    *,
    url: Annotated[str, typer.Option("--url", envvar=targets.URL, help="Nodes of the cluster, with commas.")],
    token_file: Annotated[
        Path | None,
        typer.Option(
            envvar=targets.TOKEN_FILE,
            exists=True,
            dir_okay=False,
            resolve_path=True,
            help=f"File with the token, which stays there. Without it, the token in {targets.TOKEN} is stored.",
        ),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(
            envvar=targets.CA_FILE,
            exists=True,
            dir_okay=False,
            resolve_path=True,
            help="Certificates of the authority behind https addresses.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Name a cluster, or change what a name stands for; `use` makes it the one that commands ask."""
    from falconq_cluster.client.connections.credentials import Credentials  # noqa: PLC0415 (the other commands start faster)
    from falconq_cluster.client.connections.nodes import Nodes  # noqa: PLC0415 (as above)

    token = None if token_file else os.environ.get(targets.TOKEN)
    with _explained():
        if not targets.NAME.fullmatch(name):
            raise ValueError(f"{name!r} is no name; use letters, digits, '.', '_' and '-'")
        Nodes(url, now=float, chance=float)
        _ = Credentials(token_file or token).headers
        known = targets.read()
        known.contexts[name] = targets.Context(url, token, _text(token_file), _text(ca_file))
        targets.write(known)
    show({"name": name, "url": url}, as_json=as_json, text=f"{name} is {url}; token: {_token(known.contexts[name])}")


@app.command()
def use(name: Name, *, as_json: AsJson = False) -> None:
    """Make this the context of all commands for which no other one is named."""
    with _explained():
        known = targets.read()
        url = known.get(name).url
        known.current = name
        targets.write(known)
    show({"name": name, "url": url}, as_json=as_json, text=f"commands ask {name} now: {url}")


@app.command("list")
def list_contexts(*, as_json: AsJson = False) -> None:
    """List all contexts; a star marks the one in use."""
    with _explained():
        known = targets.read()
    rows = sorted(known.contexts.items())
    if as_json:
        line(
            [
                {
                    "name": name,
                    "url": each.url,
                    "token": _token(each),
                    "caFile": each.ca_file,
                    "inUse": name == known.current,
                }
                for name, each in rows
            ]
        )
        return
    marked = (
        (("*" if name == known.current else ""), name, each.url, _token(each), each.ca_file) for name, each in rows
    )
    table(("", "context", "nodes", "token", "authority"), marked)


@app.command()
def remove(name: Name, *, as_json: AsJson = False) -> None:
    """Forget a context, and the token that is stored with it."""
    with _explained():
        known = targets.read()
        known.get(name)
        del known.contexts[name]
        known.current = None if known.current == name else known.current
        targets.write(known)
    show({"deleted": name}, as_json=as_json, text=f"{name} is removed")


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise stop(str(error), EXIT_USAGE) from error


def _text(path: Path | None) -> str | None:
    return None if path is None else str(path)


def _token(context: targets.Context) -> str:
    """Where it is, never what it is."""
    if context.token_file:
        return context.token_file
    return "stored" if context.token else "none"
