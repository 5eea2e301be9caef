"""`falconq certs` creates a private certificate authority, and certificates for nodes and clients."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType
from typing import Annotated

import typer

from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.options import AsJson
from falconq_cluster.cli.shell.output import EXIT_USAGE, counted, echo, print_json, show, stop, warn
from falconq_cluster.common.addresses import NAME_PATTERN

app = App(help="Create TLS certificates with a private authority.")

DAYS_MAX = 36_500
Directory = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="Directory of the authority and its certificates.")
]
Force = Annotated[bool, typer.Option("--force", help="Replace existing files.")]


@contextmanager
def _making() -> Iterator[ModuleType]:
    """Yields the module that creates certificates, and turns its errors into messages."""
    from falconq_cluster.cli.node import certificate_authority

    try:
        yield certificate_authority
    except FileExistsError as error:
        raise stop(f"{error}; nothing was changed. --force replaces it", EXIT_USAGE) from error
    except FileNotFoundError as error:
        hint = (
            "; 'falconq certs init' creates an authority" if str(error.filename).endswith(("ca.crt", "ca.key")) else ""
        )
        raise stop(f"{error.filename} does not exist{hint}", EXIT_USAGE) from error
    except (OSError, ValueError) as error:
        raise stop(str(error), EXIT_USAGE) from error


@app.command()
def init(
    *,
    directory: Directory = Path("certs"),
    days: Annotated[int, typer.Option(min=1, max=DAYS_MAX, help="Days until it expires.")] = 3650,
    force: Force = False,
    as_json: AsJson = False,
) -> None:
    """Create a certificate authority: the public ca.crt and the secret ca.key.

    Examples:
        falconq certs init --dir certs
    """
    with _making() as making:
        file = making.create_authority(directory, days=days, replaces=force)
    show(
        {"file": str(file)},
        as_json=as_json,
        text=f"wrote {file} and its key; keep {file.with_suffix('.key')} away from the nodes",
    )


@app.command()
def issue(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the node, as in --peers, or of the client.")],
    *,
    host: Annotated[
        list[str] | None, typer.Option(help="Address or host name by which clients reach the node. Can be repeated.")
    ] = None,
    client: Annotated[bool, typer.Option("--client", help="Issue it for a client instead of a node.")] = False,
    directory: Directory = Path("certs"),
    days: Annotated[int, typer.Option(min=1, max=DAYS_MAX, help="Days until it expires.")] = 365,
    force: Force = False,
    as_json: AsJson = False,
) -> None:
    """Create NAME.key and NAME.crt, signed by the authority.

    Examples:
        falconq certs issue n1 --host n1.example --host 10.0.0.1
    """
    if not NAME_PATTERN.fullmatch(name) or name == "ca":
        raise stop(f"{name!r} can't be the name of a certificate; write a node's name, such as n1", EXIT_USAGE)
    if client and host:
        raise stop("--host is only for nodes, and can't be used with --client", EXIT_USAGE)
    with _making() as making:
        before = making.names_in(directory / f"{name}.crt")
        file, expires = making.issue(directory, name, host or (), is_client=client, days=days, replaces=force)
        if lost := sorted(before - making.names_in(file)):
            flags = " ".join(f"--host {each}" for each in lost)
            warn(f"clients that use {', '.join(lost)} will refuse this certificate; to keep those names, add {flags}")
    show(
        {"file": str(file), "expiresAt": expires},
        as_json=as_json,
        text=f"wrote {file} and its key, valid until {expires:%Y-%m-%d}",
    )


@app.command("show")
def show_certificates(
    files: Annotated[list[Path], typer.Argument(metavar="FILE", help="A file with PEM certificates.")],
    *,
    as_json: AsJson = False,
) -> None:
    """Show a certificate's subject, names, expiry and purpose.

    Examples:
        falconq certs show certs/n1.crt
    """
    now = datetime.now(UTC)
    for file in files:
        with _making() as making:
            found = list(making.read_certificates(file))
        for each in found:
            if as_json:
                shown = {"file": str(file), "subject": each.subject, "names": each.names, "issuer": each.issuer}
                print_json(shown | {"expiresAt": each.expires, "goodFor": each.good_for})
                continue
            days = (each.expires - now).days
            state = f"in {counted(days, 'day')}" if each.expires > now else "EXPIRED"
            echo(f"{file}: {each.subject}, signed by {each.issuer}")
            echo(f"  names     {', '.join(each.names) or 'none'}")
            echo(f"  expires   {each.expires:%Y-%m-%d %H:%M} UTC, {state}")
            echo(f"  good for  {each.good_for}")
