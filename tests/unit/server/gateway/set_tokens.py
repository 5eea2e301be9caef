"""Access tokens that a test sets by hand."""

from collections.abc import Mapping

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.access import Token, TokenRequest
from falconq_cluster.server.gateway.http.access import digest_of
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas

NOW_MS = 1_767_225_600_000


class SetTokens:
    """Implements `gateway.ports.TokenService` in memory."""

    def __init__(self) -> None:
        self._tokens: dict[str, Token] = {}
        self.late: list[Token] = []
        """Created through another node: known here after the next refresh."""
        self.time_ms = NOW_MS
        self.fresh_count = 0
        self.is_cut_off = False

    def tokens(self) -> Mapping[str, Token]:
        return self._tokens

    def now_ms(self) -> int:
        return self.time_ms

    async def confirm(self) -> None:
        if not await self.refresh_briefly():
            raise FalconQError("not_ready", "no leader has confirmed that this node is up to date; try another node")

    async def refresh_briefly(self) -> bool:
        self.fresh_count += 1
        if self.is_cut_off:
            return False
        self._tokens = self._tokens | {token.name: token for token in self.late}
        self.late = []
        return True

    def token(self, secret: str, *roles: str, ttl_ms: int = 0, quotas: Quotas = NO_QUOTAS) -> Token:
        """A token whose name is the beginning of its secret."""
        expires_ms = self.time_ms + ttl_ms if ttl_ms else 0
        name = secret.partition("-")[0]
        return Token(
            name=name,
            digest=digest_of(secret),
            roles=roles,
            created_ms=self.time_ms,
            expires_ms=expires_ms,
            quotas=quotas,
        )

    def give(self, secret: str, *roles: str, ttl_ms: int = 0, quotas: Quotas = NO_QUOTAS) -> dict[str, str]:
        """The headers of somebody who has a new token."""
        token = self.token(secret, *roles, ttl_ms=ttl_ms, quotas=quotas)
        self._tokens = self._tokens | {token.name: token}
        return {"Authorization": f"Bearer {secret}"}

    async def create_token(self, request: TokenRequest) -> tuple[Token, int]:
        if request.name in self._tokens:
            raise FalconQError("already_exists", f"there is a token '{request.name}'")
        expires_ms = self.time_ms + request.ttl_ms if request.ttl_ms else 0
        token = Token(
            name=request.name,
            digest=request.digest,
            roles=request.roles,
            created_ms=self.time_ms,
            expires_ms=expires_ms,
            quotas=request.quotas,
            token_set=request.token_set,
        )
        self._tokens = self._tokens | {token.name: token}
        return token, 9

    async def change_roles(self, change, *, deadline_ms):
        token = self._tokens[change.name]
        self._tokens = self._tokens | {token.name: replace(token, roles=change.applied_to(token.roles))}
        return 11

    async def revoke_token(self, name: str, *, deadline_ms: int) -> int:
        del deadline_ms
        if name not in self._tokens:
            raise FalconQError("token_not_found", f"there is no token '{name}'")
        self._tokens = {known: token for known, token in self._tokens.items() if known != name}
        return 10

    withdraw_token = revoke_token
