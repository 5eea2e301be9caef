"""Access tokens: created, changed, withdrawn and revoked.

Rules:
- The state holds digests, never tokens.
- Each change replaces `state.tokens` by a new mapping, so that readers notice the change by comparing identities.
- The digest of a revoked secret stays in the store, so that repeating a declaration can't make it valid again.
- A withdrawn token stays in the store under its name, and grants nothing. Its secret may be used again, until the name
  is revoked or gets another secret.
"""

from collections.abc import Mapping

from msgspec.structs import asdict, replace

from falconq_cluster.server.machine.commands.access import (
    ROLES_MAX,
    ChangeRoles,
    CreateLimitedToken,
    CreateToken,
    DeclareToken,
    RevokeToken,
    SetToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.directory import FIRST, CopiedToken, TokensChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import RevokedRow, TokenRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.operations.homes import write_next
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import REVOKED_SECRETS_VERSION, WITHDRAWN_SECRETS_VERSION

TOKENS_MAX = 10_000
"""The most tokens that can exist. Each change copies the mapping of all tokens, which takes 0.2 ms for this many."""
CHANGE_MS_MAX = 600_000
"""For this long after its revocation, a token can be created again with its secret, if it has other settings."""
_PROPOSAL_MS_MAX = 60_000
"""Two tokens count as having the same lifetime if their lifetimes differ by at most this. Equal requests give slightly
different lifetimes, because the expiry time is computed before the log entry gives the token its creation time."""


def manage_token(tx: Transaction, operation: CreateToken | RevokeToken | ChangeRoles) -> Done | Refused:
    """Creates, changes or ends the token."""
    has_shards, before = tx.state.directory.layout is not None, tx.state.tokens
    if has_shards and tx.state.shard_number != FIRST:
        return Refused("shard_unavailable", "tokens are changed in shard 0, which is not in service")
    match operation:
        case CreateToken():
            result = _create(tx, operation)
        case WithdrawToken():
            result = _withdraw(tx, operation.name)
        case RevokeToken():
            result = _revoke(tx, operation.name)
        case ChangeRoles():
            result = _change_roles(tx, operation)
    if has_shards and tx.state.tokens is not before:
        write_next(tx, TokensChanged(0))
    return result


def _create(tx: Transaction, operation: CreateToken) -> Done | Refused:
    """Creates or replaces the token, unless its name is taken or its secret was revoked."""
    tokens, name = tx.state.tokens, operation.name
    may_replace = isinstance(operation, SetToken) and operation.may_replace
    known = tokens.get(name)
    is_same_secret = known is not None and known.digest == operation.digest
    if known is not None and not may_replace:
        if is_same_secret:
            return Done()
        return Refused("already_exists", f"token {name!r} already exists; pass 'replace', or choose another name")
    if known is None and len(tokens) >= TOKENS_MAX:
        return Refused("overloaded", f"there are {TOKENS_MAX} tokens, which is the maximum; revoke unused ones")
    quotas = operation.quotas if isinstance(operation, CreateLimitedToken) else NO_QUOTAS
    # A token with an expiry always gets a new creation time, so that `expires_ms - created_ms` is its lifetime.
    created_ms = known.created_ms if known and is_same_secret and not operation.expires_ms else tx.log_time_ms
    # A token that is changed by hand stays in its set, so that it still ends when it is no longer declared.
    kept_set = known.token_set if known else ""
    token_set = operation.token_set if isinstance(operation, DeclareToken) else kept_set
    row = TokenRow(operation.digest, operation.roles, created_ms, operation.expires_ms, quotas, token_set)
    if row == known:
        return Done()
    if (value := tx.key_store.rows.get(keys.REVOKED + row.digest)) is not None:
        revoked = decode_row(value, RevokedRow)
        may_reinstate = isinstance(operation, SetToken) and operation.may_reinstate
        if not may_reinstate and (may_replace or not _ends_a_change(tx, revoked, name, row)):
            text = f"this secret was revoked with the token {revoked.name!r}; use a new secret"
            return Refused("secret_revoked", f"{text}, or pass 'reinstate' if this one has not leaked")
        tx.key_store.rows.delete(keys.REVOKED + row.digest)
    if known is not None and not is_same_secret:
        _remember_revoked(tx, name, known)
    tx.state.tokens = {**tokens, name: row}
    tx.put(keys.token_key(name), row)
    _end_withdrawn(tx, name)
    return Done()


def _change_roles(tx: Transaction, operation: ChangeRoles) -> Done | Refused:
    name = operation.name
    known = tx.state.tokens.get(name)
    if known is None:
        return _not_found(name)
    roles = operation.applied_to(known.roles)
    if not roles:
        return Refused("precondition_failed", f"token {name!r} would have no role left; revoke or withdraw it instead")
    if len(roles) > ROLES_MAX:
        return Refused("precondition_failed", f"token {name!r} would have {len(roles)} roles, and may have {ROLES_MAX}")
    if roles != known.roles:
        row = replace(known, roles=roles)
        tx.state.tokens = {**tx.state.tokens, name: row}
        tx.put(keys.token_key(name), row)
    return Done()


def _ends_a_change(tx: Transaction, revoked: RevokedRow, name: str, row: TokenRow) -> bool:
    """Whether the token was just revoked in order to change it, which was the only way before release 0.5.0."""
    old = revoked.token
    lifetimes_ms = [each.expires_ms and each.expires_ms - each.created_ms for each in (old, row)]
    has_other_lifetime = abs(lifetimes_ms[0] - lifetimes_ms[1]) > _PROPOSAL_MS_MAX
    is_renewed = 0 < old.expires_ms <= tx.log_time_ms
    differs = (set(old.roles), old.quotas) != (set(row.roles), row.quotas) or has_other_lifetime or is_renewed
    return revoked.name == name and differs and tx.elapsed_ms - revoked.revoked_ms <= CHANGE_MS_MAX


def _withdraw(tx: Transaction, name: str) -> Done | Refused:
    if name not in tx.state.tokens:
        return _not_found(name)
    token = _remove(tx, name)
    if tx.state.cluster.version >= WITHDRAWN_SECRETS_VERSION:
        tx.key_store.rows.put(keys.withdrawn_key(name), encode_row(token))
    return Done()


def _revoke(tx: Transaction, name: str) -> Done | Refused:
    """Ends the token of this name, whether it is valid or withdrawn, and remembers its secret as revoked."""
    if name in tx.state.tokens:
        _remember_revoked(tx, name, _remove(tx, name))
    elif (withdrawn := _withdrawn(tx, name)) is None:
        return _not_found(name)
    elif (holder := _holder_of(tx, withdrawn.digest)) is not None:
        text = f"token {name!r} was withdrawn, and its secret now belongs to the token {holder!r}; revoke that one"
        return Refused("precondition_failed", text)
    _end_withdrawn(tx, name)
    return Done()


def _end_withdrawn(tx: Transaction, name: str) -> None:
    """Forgets the withdrawn token of this name, if there is one, and revokes its secret unless that is in use again."""
    withdrawn = _withdrawn(tx, name)
    if withdrawn is None:
        return
    tx.key_store.rows.delete(keys.withdrawn_key(name))
    if _holder_of(tx, withdrawn.digest) is None:
        _remember_revoked(tx, name, withdrawn)


def _withdrawn(tx: Transaction, name: str) -> TokenRow | None:
    value = tx.key_store.rows.get(keys.withdrawn_key(name))
    return None if value is None else decode_row(value, TokenRow)


def _holder_of(tx: Transaction, digest: bytes) -> str | None:
    """Returns the name of a token that has this secret."""
    return next((name for name in sorted(tx.state.tokens) if tx.state.tokens[name].digest == digest), None)


def _remove(tx: Transaction, name: str) -> TokenRow:
    tx.state.tokens = dict(tx.state.tokens)
    tx.delete(keys.token_key(name))
    return tx.state.tokens.pop(name)


def _not_found(name: str) -> Refused:
    return Refused("token_not_found", f"there is no token {name!r}")


def copy_tokens(tx: Transaction, copied: Mapping[str, CopiedToken | None]) -> None:
    """Applies the changes of tokens that were copied from another shard. None stands for a revoked token.

    This is also how shard 0, after a restore, learns which secrets were revoked since its backup.
    """
    tokens = tx.state.tokens = dict(tx.state.tokens)
    for name, token in sorted(copied.items()):
        if (old := tokens.get(name)) is not None and (token is None or token.digest != old.digest):
            _remember_revoked(tx, name, old)
        if token is None:
            tokens.pop(name, None)
            tx.delete(keys.token_key(name))
        else:
            tokens[name] = TokenRow(**asdict(token), token_set=old.token_set if old else "")
            tx.put(keys.token_key(name), tokens[name])
    for key in (keys.REVOKED + token.digest for token in copied.values() if token is not None):
        if tx.key_store.rows.get(key) is not None:
            tx.key_store.rows.delete(key)  # It was reinstated.


def _remember_revoked(tx: Transaction, name: str, token: TokenRow) -> None:
    if tx.state.cluster.version >= REVOKED_SECRETS_VERSION:
        tx.key_store.rows.put(keys.REVOKED + token.digest, encode_row(RevokedRow(name, token.copied, tx.elapsed_ms)))
