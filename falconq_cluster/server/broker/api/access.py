"""Access tokens, as the gateway and the broker exchange them."""

import msgspec

from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas


class Token(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An access token without its secret."""

    name: str
    digest: bytes
    """SHA-256 of the secret."""
    roles: tuple[str, ...]
    created_ms: int
    expires_ms: int
    """The log time at which the token expires, or 0 if it never does."""
    quotas: Quotas = NO_QUOTAS
    token_set: str = ""
    """The set of declared tokens to which it belongs, if any. Only shard 0 knows it."""


class TokenRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A request to create a token."""

    name: str
    digest: bytes
    roles: tuple[str, ...]
    ttl_ms: int
    """The token's lifetime, or 0 if it never expires."""
    quotas: Quotas = NO_QUOTAS
    may_replace: bool = False
    may_reinstate: bool = False
    """`may_replace` lets the token replace one of the same name. `may_reinstate` allows a secret that was revoked."""
    token_set: str = ""
    """The set that the token joins. Without one, a replaced token stays in its set."""
    deadline_ms: int
