"""Access tokens, as data between gateway and broker."""

from __future__ import annotations

import msgspec

from falconq_cluster.machine.settings import NO_QUOTAS, Quotas


class Token(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An access token without its secret."""

    name: str
    digest: bytes
    """SHA-256 of the secret."""
    roles: tuple[str, ...]
    created_ms: int
    expires_ms: int
    """Log time from which on it is refused; 0 for never."""
    quotas: Quotas = NO_QUOTAS


class TokenRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Asks for a token."""

    name: str
    digest: bytes
    roles: tuple[str, ...]
    ttl_ms: int
    """0: it never expires."""
    quotas: Quotas = NO_QUOTAS
    deadline_ms: int
