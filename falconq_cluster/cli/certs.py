"""`falconq certs …`: an authority of one's own, and certificates for nodes and clients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType
from typing import Annotated

import typer

from falconq_cluster.cli import common
from falconq_cluster.cli.common import EXIT_USAGE, AsJson, line, stop
from falconq_cluster.config.addresses import NAME_PATTERN

app = typer.Typer(help="Certificates for TLS, if you have no authority.", no_args_is_help=True)

DAYS_MAX = 36_500
Directory = Annotated[Path, typer.Option("--dir", help="Where the files are.")]
Force = Annotated[bool, typer.Option("--force", help="Replace files that exist.")]


@contextmanager
def _making() -> Iterator[ModuleType]:
    """The module that makes certificates; its errors end the command with a sentence."""
    try:
        from falconq_cluster.cli import certificate_authority  # noqa: PLC0415 (the library is optional)
    except ImportError as error:
        text = "certificates need the library cryptography: pip install 'falconq-cluster[certs]'"
        raise stop(text, EXIT_USAGE) from error
    try:
        yield certificate_authority
    except FileExistsError as error:
        raise stop(f"{error}; nothing was changed. --force replaces it", EXIT_USAGE) from error
    except FileNotFoundError as error:
        hint = "; falconq certs init makes an authority" if str(error.filename).endswith(("ca.crt", "ca.key")) else ""
        raise stop(f"{error.filename} is not there{hint}", EXIT_USAGE) from error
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
    """Create an authority: ca.crt, which everybody may have, and ca.key, which nobody else may."""
    with _making() as making:
        file = making.create_authority(directory, days=days, replaces=force)
    common.show(
        {"file": str(file)},
        as_json=as_json,
        text=f"{file} and its key are written. Keep {file.with_suffix('.key')} away from the nodes.",
    )


@app.command()
def issue(
    name: Annotated[str, typer.Argument(help="The node's name, as in peers, or the client's.")],
    *,
    host: Annotated[
        list[str] | None, typer.Option(help="Address or host name by which clients reach the node; may be repeated.")
    ] = None,
    client: Annotated[bool, typer.Option("--client", help="For a client, not for a node.")] = False,
    directory: Directory = Path("certs"),
    days: Annotated[int, typer.Option(min=1, max=DAYS_MAX, help="Days until it expires.")] = 365,
    force: Force = False,
    as_json: AsJson = False,
) -> None:
    """Create a key and a certificate that the authority has signed: NAME.key and NAME.crt."""
    if not NAME_PATTERN.fullmatch(name) or name == "ca":
        raise stop(f"{name!r} can't be the name of a certificate; write a node's name, such as n1", EXIT_USAGE)
    if client and host:
        raise stop("a client has no --host: only a node is reached by one", EXIT_USAGE)
    with _making() as making:
        file, expires = making.issue(directory, name, host or (), is_client=client, days=days, replaces=force)
    common.show(
        {"file": str(file), "expiresAt": expires},
        as_json=as_json,
        text=f"{file} and its key are written, valid until {expires:%Y-%m-%d}.",
    )


@app.command()
def show(
    files: Annotated[list[Path], typer.Argument(help="Certificates in PEM form.")], *, as_json: AsJson = False
) -> None:
    """Say whose a certificate is, which names it has, when it expires and what it is good for."""
    now = datetime.now(UTC)
    for file in files:
        with _making() as making:
            found = list(making.read_certificates(file))
        for each in found:
            if as_json:
                shown = {"file": str(file), "subject": each.subject, "names": each.names, "issuer": each.issuer}
                line(shown | {"expiresAt": each.expires, "goodFor": each.good_for})
                continue
            days = (each.expires - now).days
            state = f"in {days} days" if each.expires > now else "EXPIRED"
            typer.echo(f"{file}: {each.subject}, signed by {each.issuer}")
            typer.echo(f"  names     {', '.join(each.names) or 'none'}")
            typer.echo(f"  expires   {each.expires:%Y-%m-%d %H:%M} UTC, {state}")
            typer.echo(f"  good for  {each.good_for}")
