"""`falconq token` manages access tokens."""

import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.input_files import existing_or_stdin
from falconq_cluster.cli.shell.only_names import only
from falconq_cluster.cli.shell.options import STANDARD_STREAM, AsJson, duration_option, size_option, to_ms
from falconq_cluster.cli.shell.output import (
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    echo,
    print_json,
    show,
    stop,
    tell_changes,
    warn,
)
from falconq_cluster.cli.shell.tables import table
from falconq_cluster.client.answers import ChangedToken, KeyPair, Token
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.text import decode
from falconq_cluster.common.units import DAY_MS

if TYPE_CHECKING:
    from falconq_cluster.client import Client

app = App(help="Create, list, change, revoke and withdraw access tokens.")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the token.")]
Roles = Annotated[list[str], typer.Argument(metavar="ROLE...", help="Roles such as track:orders.")]
OptionalName = Annotated[str | None, typer.Argument(metavar="NAME", help="Name of the token, if there are several.")]


def _named(client: Client, typed: str | None) -> str:
    return only([each.name for each in client.tokens()], "token", "the cluster") if typed is None else typed


def _quota(text: str) -> Any:
    return typer.Option(min=1, help=text)


@app.command("create")
@with_connection
def create(
    name: Name,
    *,
    role: Annotated[
        list[str],
        typer.Option(
            "--role",
            metavar="ROLE",
            help="publish, consume, track, limit, manage, metrics or admin. The first five can be limited to topics, "
            "as in consume:orders.*. Can be repeated.",
        ),
    ],
    ttl_s: Annotated[float | None, duration_option("--ttl", "Expire after this time, such as 12h or 90d.")] = None,
    days: Annotated[float | None, typer.Option(min=0.0001, max=3660, help="Expire after this many days.")] = None,
    secret_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            callback=existing_or_stdin,
            dir_okay=False,
            allow_dash=True,
            help="File with a random secret of your own, or - for stdin. Only --json then prints it.",
        ),
    ] = None,
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Replace the token, with its expiry and quotas. See also 'grant'."),
    ] = False,
    reinstate: Annotated[
        bool, typer.Option("--reinstate", help="Accept a secret in --secret-file that was revoked.")
    ] = False,
    token_set: Annotated[
        str | None,
        typer.Option("--set", metavar="SET", help="Mark it as one of the tokens that a deployment declares."),
    ] = None,
    publishes_per_second: Annotated[int | None, _quota("Messages published per second, at each node.")] = None,
    bytes_per_second: Annotated[
        int | None,
        size_option("--bytes-per-second", "Bytes published per second, at each node.", least=1),
    ] = None,
    requests: Annotated[int | None, _quota("Requests in progress, at each node.")] = None,
    stored_bytes: Annotated[
        int | None,
        size_option("--stored-bytes", "Bytes in the topics that it may publish to.", least=1),
    ] = None,
    remembered_keys: Annotated[int | None, _quota("Idempotency keys remembered in those topics.")] = None,
    in_flight: Annotated[int | None, _quota("Messages in flight in the topics that it may consume.")] = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Create a token and print it. It can't be shown again.

    Examples:
        falconq token create billing --role consume:orders --role publish:invoices --ttl 90d
        falconq token create billing --role consume:orders --secret-file billing-token
    """
    if ttl_s is not None and days is not None:
        raise stop("pass either --ttl or --days", EXIT_USAGE)
    if reinstate and secret_file is None:
        raise stop("--reinstate needs the revoked secret in --secret-file", EXIT_USAGE)
    quotas = {
        "publishesPerSecond": publishes_per_second,
        "bytesPerSecond": bytes_per_second,
        "requests": requests,
        "storedBytes": stored_bytes,
        "rememberedKeys": remembered_keys,
        "inFlight": in_flight,
    }
    given = {quota: most for quota, most in quotas.items() if most is not None}
    secret = None if secret_file is None else _read_secret(secret_file)
    with connection.client() as client:
        ttl_ms = to_ms(ttl_s) if days is None else int(days * DAY_MS)
        old = next((each for each in client.tokens() if each.name == name), None) if replace else None
        made = client.create_token(
            name,
            role,
            ttl_ms=ttl_ms,
            quotas=given or None,
            secret=secret,
            replace=replace,
            reinstate=reinstate,
            token_set=token_set,
        )
    show(made, as_json=as_json, text=made.token if secret is None else f"token {name} has this secret")
    if old is not None:
        tell_changes(_rights(old), _rights(made))
    if made.late_shards:
        warn(f"the token is refused by {', '.join(made.late_shards)} until shard-0 is heard there")
    if made.keys is not None and not as_json:
        echo("For SQS clients:", *_variables(made.keys), err=True)  # Scripts capture stdout as the token.


@app.command()
@with_connection
def grant(name: Name, roles: Roles, *, as_json: AsJson = False, connection: Connection) -> None:
    """Give a token further roles. It keeps its secret, expiry and quotas.

    Examples:
        falconq token grant billing track:invoices
    """
    with connection.client() as client:
        _show_roles(client.change_token_roles(name, grant=roles), as_json=as_json)


@app.command()
@with_connection
def ungrant(name: Name, roles: Roles, *, as_json: AsJson = False, connection: Connection) -> None:
    """Take roles from a token. It keeps its secret, expiry and quotas.

    Examples:
        falconq token ungrant billing publish:invoices
    """
    with connection.client() as client:
        before = [role for each in client.tokens() if each.name == name for role in each.roles]
        _show_roles(client.change_token_roles(name, ungrant=roles), as_json=as_json)
    for role in roles:
        if role not in before:
            warn(f"the token did not have the role {role}")


def _show_roles(token: ChangedToken, *, as_json: bool) -> None:
    show(token, as_json=as_json, text=f"token {token.name} has the roles {' '.join(token.roles)}")
    if token.token_set:
        warn(f"the token belongs to the set {token.token_set}; change its roles there too, or they return with it")
    if token.late_shards:
        warn(f"the token keeps its old roles in {', '.join(token.late_shards)} until shard-0 is heard there")


def _rights(token: Token) -> dict[str, object]:
    return {"roles": sorted(token.roles), "expires": token.expires_at or "never", "quotas": token.quotas}


def _read_secret(file: Path) -> str:
    try:
        return decode(sys.stdin.buffer.read() if file == STANDARD_STREAM else file.read_bytes(), str(file)).strip()
    except (OSError, ValueError) as error:
        raise stop(str(error), EXIT_USAGE) from error


@app.command()
@with_connection
def keys(name: OptionalName = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """Print a token's key pair for SQS clients.

    Examples:
        falconq token keys billing
    """
    with connection.client() as client:
        pair = client.token_keys(_named(client, name))
    if as_json:
        print_json(pair)
    else:
        echo(*_variables(pair))


def _variables(pair: KeyPair) -> tuple[str, str]:
    return f"AWS_ACCESS_KEY_ID={pair.access_key_id}", f"AWS_SECRET_ACCESS_KEY={pair.secret_access_key}"


@app.command("list")
@with_connection
def list_tokens(*, as_json: AsJson = False, connection: Connection) -> None:
    """List all tokens, without their secrets.

    Examples:
        falconq token list
    """
    with connection.client() as client:
        found = client.tokens()
    if as_json:
        print_json(found)
        return
    rows = [
        (
            each.name,
            " ".join(each.roles),
            each.created_at,
            each.expires_at or "never",
            " ".join(f"{quota}={most}" for quota, most in each.quotas.items()),
            each.token_set or "",
        )
        for each in found
    ]
    table(("token", "roles", "created", "expires", "quotas", "set"), rows, shorten=("token", "roles"))


@app.command()
@with_connection
def revoke(name: Name, *, as_json: AsJson = False, connection: Connection) -> None:
    """Revoke a token, also a withdrawn one, so that its secret never works again. Its schedules go on, and are named.

    Examples:
        falconq token revoke billing
    """
    with connection.client() as client:
        late = client.revoke_token(name)
        remaining, unknown = _schedules_of(client, name)
    details = {field: names for field, names in (("lateShards", late), ("schedules", remaining)) if names}
    show({"name": name} | details, as_json=as_json, text=f"revoked token {name}")
    _warn_of_late_shards(late)
    if remaining and not as_json:
        warn("these schedules of the token go on within its quotas; 'falconq schedule delete TOPIC NAME' ends one:")
        echo(*(f"  {each}" for each in remaining), err=True)
    for text in unknown:
        warn(text)


@app.command()
@with_connection
def withdraw(name: Name, *, as_json: AsJson = False, connection: Connection) -> None:
    """End a token that is no longer needed. Unlike after 'revoke', its secret can be used again.

    Examples:
        falconq token withdraw billing
    """
    with connection.client() as client:
        late = client.withdraw_token(name)
    show({"name": name} | ({"lateShards": late} if late else {}), as_json=as_json, text=f"withdrew token {name}")
    _warn_of_late_shards(late)


def _warn_of_late_shards(late: list[str]) -> None:
    if late:
        warn(f"the token is still accepted by {', '.join(late)} until shard-0 is heard there; see 'falconq shard list'")


@app.command()
@with_connection
def schedules(name: OptionalName = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """List the schedules that a token has set, also after it was revoked.

    Examples:
        falconq token schedules billing
    """
    with connection.client() as client:
        found, unknown = _schedules_of(client, _named(client, name))
    if as_json:
        print_json(found)
    else:
        table(("topic", "schedule"), [each.split("/") for each in found], shorten=())
    if unknown:
        raise stop("; ".join(unknown), EXIT_UNAVAILABLE)


def _schedules_of(client: Client, token: str) -> tuple[list[str], list[str]]:
    """Returns the token's schedules in all shards, and a sentence for each shard that could not list them."""
    found: list[str] = []
    unknown: list[str] = []
    shards: list[str | None] = [None]
    with suppress(FalconQError):
        shards = [each.name for each in client.shards().shards if each.state in ("active", "lost")] or shards
    for shard in shards:
        try:
            page: list[str] = []
            while page := client.token_schedules(token, after=page[-1] if page else None, shard=shard):
                found += page
        except FalconQError as error:
            unknown.append(f"the token's schedules{f' in {shard}' if shard else ''} could not be listed: {error}")
    return sorted(found), unknown
