"""Access tokens: created and revoked.

Rules:
- The state holds digests, never tokens.
- Each change makes a new mapping, so that its readers notice it.
"""

from __future__ import annotations

from falconq_cluster.machine.commands.access import CreateLimitedToken, CreateToken, RevokeToken
from falconq_cluster.machine.commands.base import Done, Refused
from falconq_cluster.machine.commands.directory import FIRST, TokensChanged
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.rows import TokenRow
from falconq_cluster.machine.operations.homes import write_next
from falconq_cluster.machine.stored_settings import NO_QUOTAS
from falconq_cluster.machine.transaction import Transaction

TOKENS_MAX = 10_000
"""Each change copies the mapping; this many take 0.2 ms."""


def manage_token(tx: Transaction, operation: CreateToken | RevokeToken) -> Done | Refused:
    """Creates the token, or revokes it."""
    has_shards, before = tx.state.directory.layout is not None, tx.state.tokens
    if has_shards and tx.state.shard_number != FIRST:
        return Refused("shard_unavailable", "tokens are changed in shard 0, which is not in service")
    result = _create(tx, operation) if isinstance(operation, CreateToken) else _revoke(tx, operation)
    if has_shards and tx.state.tokens is not before:
        write_next(tx, TokensChanged(0))
    return result


def _create(tx: Transaction, operation: CreateToken) -> Done | Refused:
    """The token is valid, unless its name is taken."""
    tokens, name = tx.state.tokens, operation.name
    known = tokens.get(name)
    if known is not None:
        if known.digest == operation.digest:
            return Done()
        return Refused("already_exists", f"token {name!r} already exists; revoke it first, or choose another name")
    if len(tokens) >= TOKENS_MAX:
        return Refused("overloaded", f"there are {TOKENS_MAX} tokens, which is the maximum; revoke unused ones")
    quotas = operation.quotas if isinstance(operation, CreateLimitedToken) else NO_QUOTAS
    row = TokenRow(operation.digest, operation.roles, tx.log_time_ms, operation.expires_ms, quotas)
    tx.state.tokens = {**tokens, name: row}
    tx.put(keys.token_key(name), row)
    return Done()


def _revoke(tx: Transaction, operation: RevokeToken) -> Done | Refused:
    """The token is gone."""
    if operation.name not in tx.state.tokens:
        return Refused("token_not_found", f"there is no token {operation.name!r}")
    tx.state.tokens = dict(tx.state.tokens)
    del tx.state.tokens[operation.name]
    tx.delete(keys.token_key(operation.name))
    return Done()
