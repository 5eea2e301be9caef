"""`falconq token …`: who may use the cluster."""

from __future__ import annotations

from typing import Annotated

import typer

from falconq_cluster.cli.common import LOCAL, TIMEOUT_S, AsJson, Timeout, Url, asking, line, show, table

app = typer.Typer(help="Access tokens: who may use the cluster.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(help="Name of the token.")]
Quota = Annotated[int | None, typer.Option(min=1, help="Quota; see docs/quotas.md.")]


@app.command("create")
def create(
    name: Name,
    *,
    role: Annotated[
        list[str],
        typer.Option(help="publish, consume or manage, with topics if you like (consume:orders.*); metrics; admin."),
    ],
    days: Annotated[float | None, typer.Option(min=0.0001, max=3660, help="Days until it expires.")] = None,
    publishes_per_second: Quota = None,
    bytes_per_second: Quota = None,
    requests: Quota = None,
    stored_bytes: Quota = None,
    remembered_keys: Quota = None,
    in_flight: Quota = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Create a token and print it. It is shown only once."""
    quotas = {
        "publishesPerSecond": publishes_per_second,
        "bytesPerSecond": bytes_per_second,
        "requests": requests,
        "storedBytes": stored_bytes,
        "rememberedKeys": remembered_keys,
        "inFlight": in_flight,
    }
    given = {quota: most for quota, most in quotas.items() if most is not None}
    with asking(url, timeout) as client:
        made = client.create_token(
            name, role, ttl_ms=None if days is None else int(days * 86_400_000), quotas=given or None
        )
    show(made, as_json=as_json, text=made.token)


@app.command("list")
def listed(*, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """List all tokens, without their secrets."""
    with asking(url, timeout) as client:
        found = client.tokens()
    if as_json:
        line(found)
        return
    rows = [
        (
            each.name,
            " ".join(each.roles),
            each.created_at,
            each.expires_at or "never",
            " ".join(f"{quota}={most}" for quota, most in each.quotas.items()),
        )
        for each in found
    ]
    table(("token", "roles", "created", "expires", "quotas"), rows)


@app.command()
def revoke(name: Name, *, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Let nobody in with the token any more."""
    with asking(url, timeout) as client:
        client.revoke_token(name)
    show({"name": name}, as_json=as_json, text=f"{name} is revoked")
