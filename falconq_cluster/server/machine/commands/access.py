"""Operations on access tokens."""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import Operation
from falconq_cluster.server.machine.stored_settings import Quotas
from falconq_cluster.server.machine.versions import REVOKED_SECRETS_VERSION, ROLE_CHANGES_VERSION, TOKEN_SETS_VERSION

ROLE_BYTES = 64
ROLES_MAX = 100


class CreateToken(Operation, frozen=True, tag=60):
    """Create an access token. A repeat changes nothing, and a name is used by one token at a time."""

    keys_max: ClassVar[int] = 5
    """It writes the token, and the records of its own secret and of those that its name has had."""
    topic: ClassVar[str] = ""
    """Tokens concern no topic."""
    not_after_ms: int
    name: str
    digest: bytes
    """SHA-256 of the token."""
    roles: tuple[str, ...]
    expires_ms: int
    """Log time from which on it is refused; 0 for never."""

    def size_bytes(self) -> int:
        return len(self.name) + 160 + sum(len(role) + ROLE_BYTES for role in self.roles)


class CreateLimitedToken(CreateToken, frozen=True, kw_only=True, tag=62):
    """A `CreateToken` for a token with quotas."""

    since: ClassVar[int] = 2
    quotas: Quotas

    @classmethod
    def of(cls, creation: CreateToken, quotas: Quotas) -> CreateLimitedToken:
        return cls(**msgspec.structs.asdict(creation), quotas=quotas)


class SetToken(CreateLimitedToken, frozen=True, kw_only=True, tag=63):
    """A `CreateLimitedToken` that may replace an existing token, or reinstate a revoked secret."""

    since: ClassVar[int] = REVOKED_SECRETS_VERSION
    may_replace: bool
    """Whether an existing token with this name is replaced. If that token has another secret, its secret is revoked."""
    may_reinstate: bool
    """Whether the token may have a secret that was revoked before."""


class DeclareToken(SetToken, frozen=True, kw_only=True, tag=200):
    """A `SetToken` for a token that belongs to a set, such as the tokens that one Helm release declares."""

    since: ClassVar[int] = TOKEN_SETS_VERSION
    token_set: str

    def size_bytes(self) -> int:
        return super().size_bytes() + len(self.token_set)


class RevokeToken(Operation, frozen=True, tag=61):
    """Refuse the token's secret from now on, even if the token was withdrawn before."""

    keys_max: ClassVar[int] = 4
    topic: ClassVar[str] = ""
    not_after_ms: int
    name: str

    def size_bytes(self) -> int:
        return len(self.name) + 64


class WithdrawToken(RevokeToken, frozen=True, tag=201):
    """Refuse the token from now on, but allow a later declaration to bring it back with the same secret."""

    since: ClassVar[int] = TOKEN_SETS_VERSION


class ChangeRoles(Operation, frozen=True, tag=207):
    """Add roles to a token and remove others. Its secret, expiry, quotas and set stay."""

    since: ClassVar[int] = ROLE_CHANGES_VERSION
    keys_max: ClassVar[int] = 1
    topic: ClassVar[str] = ""
    not_after_ms: int
    name: str
    added: tuple[str, ...]
    removed: tuple[str, ...]

    def size_bytes(self) -> int:
        return len(self.name) + 64 + sum(len(role) + ROLE_BYTES for role in self.added + self.removed)

    def applied_to(self, roles: tuple[str, ...]) -> tuple[str, ...]:
        """Returns the roles after the change."""
        kept = (role for role in roles if role not in self.removed)
        return tuple(dict.fromkeys((*kept, *self.added)))


TokenOperation = CreateToken | CreateLimitedToken | SetToken | DeclareToken | RevokeToken | WithdrawToken | ChangeRoles
