"""Calls about the cluster itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from falconq_cluster.client.answers import Cluster, NewToken, Token
from falconq_cluster.client.calls.building import JSON, body, nothing, path, reads
from falconq_cluster.client.connections.exchange import Call


def cluster() -> Call[Cluster]:
    """The cluster as one of its nodes sees it."""
    return Call("GET", path("v1", "cluster"), reads(Cluster))


def move_leader(to: str) -> Call[Cluster]:
    """Makes the member the leader; writes pause for some milliseconds."""
    return Call("POST", path("v1", "cluster", "leader"), reads(Cluster), body(to=to), JSON)


def add_member(member: str, address: str, *, replaces: str | None = None) -> Call[Cluster]:
    """The node at this address becomes a member once it has all data, and then another one may go."""
    sent = body(id=member, address=address, replaces=replaces)
    return Call("POST", path("v1", "cluster", "members"), reads(Cluster), sent, JSON)


def remove_member(member: str) -> Call[Cluster]:
    """The member is removed as soon as the others have a majority without it."""
    return Call("DELETE", path("v1", "cluster", "members", member), reads(Cluster))


def backup() -> Call[None]:
    """All that a node shows, as a file."""
    return Call("GET", path("v1", "cluster", "backup", consistency="linearizable"), lambda _: None)


def tokens() -> Call[list[Token]]:
    """All access tokens, without their secrets."""
    return Call("GET", path("v1", "tokens", consistency="linearizable"), lambda reply: _tokens(reply.body).tokens)


class _Tokens(msgspec.Struct):
    tokens: list[Token]


_tokens = msgspec.json.Decoder(_Tokens).decode


def create_token(
    name: str, roles: Sequence[str], *, ttl_ms: int | None = None, quotas: Mapping[str, int] | None = None
) -> Call[NewToken]:
    """A new access token; `roles` are such as `publish`, `consume:orders.*` and `admin`.

    `quotas` are such as `publishesPerSecond=100` (docs/quotas.md).
    After an unknown outcome it is not repeated: revoke the name, and create it again.
    """
    sent = body(name=name, roles=list(roles), ttlMs=ttl_ms, quotas=quotas)
    return Call("POST", path("v1", "tokens"), reads(NewToken), sent, JSON, is_repeatable=False)


def revoke_token(name: str) -> Call[None]:
    """No node lets the token in any more."""
    return Call("DELETE", path("v1", "tokens", name), nothing, done_codes=frozenset({"token_not_found"}))
