"""The cluster's access tokens. They are replicated, so a change is known to each node once it has applied it."""

from collections.abc import Mapping

from falconq_cluster.server.broker.api.access import Token, TokenRequest
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.machine.commands.access import (
    ChangeRoles,
    CreateLimitedToken,
    CreateToken,
    DeclareToken,
    RevokeToken,
    SetToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.format.cluster_rows import TokenRow
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS

READING_MS = 100
"""A reading of the cluster's clock is reused for this long, because it costs more than the rest of a token check."""


class AccessTokens(AsyncEngine):
    """Implements `gateway.ports.TokenService`."""

    _rows: Mapping[str, TokenRow] | None = None
    _tokens: Mapping[str, Token]
    _now_ms = 0
    _read_ms = 0
    """The monotonic time at which `_now_ms` was read from the cluster's clock."""

    def tokens(self) -> Mapping[str, Token]:
        """Returns all tokens by name. The result is the same object until a token is created or revoked."""
        rows = self._engine.machine.state.tokens
        if rows is not self._rows:
            self._tokens = {
                name: Token(
                    name=name,
                    digest=row.digest,
                    roles=row.roles,
                    created_ms=row.created_ms,
                    expires_ms=row.expires_ms,
                    quotas=row.quotas,
                    token_set=row.token_set,
                )
                for name, row in rows.items()
            }
            self._rows = rows
        return self._tokens

    def now_ms(self) -> int:
        """Returns the cluster's time, by which tokens expire. It may be 100 ms old, and is 0 if unknown."""
        if self._engine.freeze.is_frozen:
            # A frozen node's clock stands at the time of its backup, which would make expired tokens valid again.
            return 0
        monotonic_ms = self._engine.clock.monotonic_ms()
        if not self._now_ms or monotonic_ms - self._read_ms >= READING_MS:
            self._now_ms, self._read_ms = self._engine.raft.log_time_ms(), monotonic_ms
        return self._now_ms

    async def create_token(self, request: TokenRequest) -> tuple[Token, int]:
        """Creates a token, and returns it with the log index of its creation.

        Raises: already_exists, secret_revoked, overloaded.
        """
        now_ms = self.now_ms() or self._engine.clock.wall_ms()
        expires_ms = now_ms + request.ttl_ms if request.ttl_ms else 0
        fields = NO_DEADLINE, request.name, request.digest, request.roles, expires_ms
        operation = CreateToken(*fields)
        if request.token_set:
            operation = DeclareToken(
                *fields,
                quotas=request.quotas,
                may_replace=request.may_replace,
                may_reinstate=request.may_reinstate,
                token_set=request.token_set,
            )
        elif request.may_replace or request.may_reinstate:
            operation = SetToken(
                *fields, quotas=request.quotas, may_replace=request.may_replace, may_reinstate=request.may_reinstate
            )
        elif request.quotas != NO_QUOTAS:
            operation = CreateLimitedToken.of(operation, request.quotas)
        index = await self.apply(operation, request.deadline_ms)
        token = Token(
            name=request.name,
            digest=request.digest,
            roles=request.roles,
            created_ms=now_ms,
            expires_ms=expires_ms,
            quotas=request.quotas,
            token_set=request.token_set,
        )
        return self.tokens().get(request.name, token), index

    async def change_roles(self, change: ChangeRoles, *, deadline_ms: int) -> int:
        """Returns the log index of the change. Raises: token_not_found, precondition_failed."""
        return await self.apply(change, deadline_ms)

    async def revoke_token(self, name: str, *, deadline_ms: int) -> int:
        """Revokes a token, and returns the log index of that. Raises: token_not_found, precondition_failed."""
        return await self.apply(RevokeToken(NO_DEADLINE, name), deadline_ms)

    async def withdraw_token(self, name: str, *, deadline_ms: int) -> int:
        """Works like `revoke_token`, but the token's secret may be used again."""
        return await self.apply(WithdrawToken(NO_DEADLINE, name), deadline_ms)
