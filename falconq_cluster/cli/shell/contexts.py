"""`falconq context` saves clusters under names, so that commands need no addresses or tokens.

A token is never printed. It is never taken from a flag either, because other users can read command lines.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from falconq_cluster.cli.shell import targets
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.only_names import only
from falconq_cluster.cli.shell.options import AsJson
from falconq_cluster.cli.shell.output import EXIT_USAGE, print_json, show, stop, warn
from falconq_cluster.cli.shell.tables import table
from falconq_cluster.common import environment

app = App(help="Save clusters under names, and switch between them.")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the context.", autocompletion=targets.names)]
OptionalName = Annotated[
    str | None,
    typer.Argument(metavar="NAME", help="Name of the context, if there are several.", autocompletion=targets.names),
]


@app.command()
def add(
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the cluster.")],
    *,
    url: Annotated[
        str, typer.Option("--url", envvar=environment.URL, metavar="URLS", help="Comma-separated addresses of nodes.")
    ],
    token_file: Annotated[
        Path | None,
        typer.Option(
            envvar=environment.TOKEN_FILE,
            exists=True,
            dir_okay=False,
            resolve_path=True,
            help=f"Read the token from this file each time. Without it, {environment.TOKEN} is saved.",
        ),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(
            envvar=environment.CA_FILE,
            exists=True,
            dir_okay=False,
            resolve_path=True,
            help="CA certificates for https addresses.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Save a cluster under a name, or replace a context.

    Examples:
        falconq context add prod --url https://n1.example:8080,https://n2.example:8080
    """
    from falconq_cluster.client.connections.credentials import Credentials

    token = None if token_file else environment.variable(environment.TOKEN)
    with _explained():
        if not targets.NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a valid name; use letters, digits, '.', '_' and '-'")
        targets.addresses(url)
        _ = Credentials(token_file or token).headers
        known = targets.read()
        known.contexts[name] = targets.Context(url, token, _text(token_file), _text(ca_file))
        targets.write(known)
    text = f"saved context {name} for {targets.without_passwords(url)} (token: {_token(known.contexts[name])})"
    show({"name": name, "url": targets.without_passwords(url)}, as_json=as_json, text=text)


@app.command()
def use(name: OptionalName = None, *, as_json: AsJson = False) -> None:
    """Make a context the default for all commands.

    Examples:
        falconq context use prod
    """
    with _explained():
        known = targets.read()
        name = only(sorted(known.contexts), "context", "this user") if name is None else name
        url = known.get(name).url
        known.current = name
        targets.write(known)
    show(
        {"name": name, "url": targets.without_passwords(url)},
        as_json=as_json,
        text=f"switched to context {name} ({targets.without_passwords(url)})",
    )
    if overriding := next(filter(environment.variable, (environment.URL, targets.CONTEXT)), None):
        warn(f"{overriding} is set and takes precedence; unset it to use this context")


@app.command("list")
def list_contexts(*, as_json: AsJson = False) -> None:
    """List all contexts. A star marks the current one.

    Examples:
        falconq context list
    """
    with _explained():
        known = targets.read()
    rows = sorted(known.contexts.items())
    if as_json:
        print_json(
            [
                {
                    "name": name,
                    "url": targets.without_passwords(each.url),
                    "token": _token(each),
                    "caFile": each.ca_file,
                    "inUse": name == known.current,
                }
                for name, each in rows
            ]
        )
        return
    marked = (
        (("*" if name == known.current else ""), name, targets.without_passwords(each.url), _token(each), each.ca_file)
        for name, each in rows
    )
    table(("", "context", "nodes", "token", "CA file"), marked)


@app.command()
def remove(name: Name, *, as_json: AsJson = False) -> None:
    """Remove a context and its saved token.

    Examples:
        falconq context remove prod
    """
    with _explained():
        known = targets.read()
        known.get(name)
        del known.contexts[name]
        known.current = None if known.current == name else known.current
        targets.write(known)
    show({"deleted": name}, as_json=as_json, text=f"removed context {name}")


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise stop(str(error), EXIT_USAGE) from error


def _text(path: Path | None) -> str | None:
    return None if path is None else str(path)


def _token(context: targets.Context) -> str:
    """Returns where the token is kept, never the token itself."""
    if context.token_file:
        return context.token_file
    return "stored" if context.token else "none"
