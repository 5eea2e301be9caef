"""The routes that manage access tokens: /v1/tokens and those below it.

A token's secret is generated here, unless the request brings one, and is shown only in the response to its creation.
Creating the first token requires the node's `admin_token`. Otherwise that token would turn access control on, and could
lock everybody out.
"""

import re
import secrets
from collections.abc import Callable
from itertools import product
from typing import Annotated

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import ANYONE
from falconq_cluster.server.auth.key_pairs import secret_access_key
from falconq_cluster.server.auth.roles import Role, includes, read_roles
from falconq_cluster.server.broker.api.access import Token, TokenRequest
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.config.secret import SECRET_CHARS_MIN
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Scope,
    Text,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.access import digest_of
from falconq_cluster.server.gateway.http.audit import acts_on
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.fields import read_name
from falconq_cluster.server.gateway.parsing.quotas import TokenQuotas, quotas_in, shown_quotas
from falconq_cluster.server.gateway.ports import TokenService
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes, next_page, refuse_body
from falconq_cluster.server.machine.commands.access import ROLES_MAX, ChangeRoles
from falconq_cluster.server.machine.commands.base import NO_DEADLINE

SECRET_BYTES = 32
PREFIX = "fq_"
"""Every generated secret begins with this prefix, so that secret scanners can find it."""
SECRET_CHARS_MAX = 512
SECRET_PATTERN = re.compile(rf"[A-Za-z0-9._~+/=-]{{{SECRET_CHARS_MIN},{SECRET_CHARS_MAX}}}")
SECRET_RULE = f"{SECRET_CHARS_MIN} to {SECRET_CHARS_MAX} letters, digits and characters of ._~+/=-"
TTL_MS_MAX = 316_224_000_000
REVOKED, WITHDRAWN = "token revoked", "token withdrawn"
_EXAMPLE = {"name": "billing", "roles": ["consume:orders.*", "publish:invoices"]}
_EXAMPLE_TEXT = msgspec.json.encode(_EXAMPLE).decode()

Roles = Annotated[
    list[str],
    describe(
        "`publish`, `consume`, `track`, `limit` and `manage`, for all topics, one (`publish:orders`) or all with a "
        "prefix (`publish:orders.*`); `metrics`; `admin`, which allows everything.",
    ),
]


class TokenBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A new token."""

    name: Annotated[str, describe("Name of the token, by which it is listed, logged and revoked.")]
    roles: Roles
    ttl_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=TTL_MS_MAX)] | None,
        describe("Time until it expires, in ms; default: it never expires."),
    ] = None
    quotas: Annotated[TokenQuotas, describe("The token's quotas.")] = TokenQuotas()
    secret: Annotated[
        str | None,
        describe(
            f"A random secret of your own, of {SECRET_RULE}; default: the node generates one. "
            "Without `ttlMs`, repeating the request then changes nothing."
        ),
    ] = None
    replace: Annotated[
        bool,
        describe("Whether to replace a token with this name in one step. If the secret changes, the old is revoked."),
    ] = False
    reinstate: Annotated[bool, describe("Whether `secret` may be one that was revoked.")] = False
    token_set: Annotated[
        str | None,
        describe(
            "Name of a set that the token joins, by which a deployment finds the tokens that it has declared; "
            "default: a new token has none, and a replaced one keeps its own."
        ),
    ] = None


class RoleChangeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A change of a token's roles."""

    grant: Annotated[list[str], describe("Roles that the token gains.")] = []
    ungrant: Annotated[list[str], describe("Roles that it loses, as they were granted.")] = []


class TokenAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A token without its secret."""

    name: Annotated[str, describe("Name of the token.")]
    roles: Roles
    created_at: Annotated[str, describe("Time of creation.", format="date-time")]
    expires_at: Annotated[str | None, describe("When it expires; null means never.", format="date-time")]
    quotas: Annotated[TokenQuotas, describe("The token's quotas.")]
    token_set: Annotated[str | None, describe("The set of declared tokens to which it belongs; null means none.")]


class KeyPair(msgspec.Struct, frozen=True, rename="camel"):
    """The credentials with which AWS clients use a token at the SQS endpoint."""

    access_key_id: Annotated[str, describe("For `AWS_ACCESS_KEY_ID`.")]
    secret_access_key: Annotated[str, describe("For `AWS_SECRET_ACCESS_KEY`.")]


class NewTokenAnswer(TokenAnswer, frozen=True, omit_defaults=True):
    """The new token with its secret."""

    token: Annotated[str, describe("For `Authorization: Bearer …`. It is shown only here.")]
    keys: Annotated[KeyPair | None, describe("The token's key pair, if the node has an SQS endpoint.")] = None


class TokensAnswer(msgspec.Struct, frozen=True):
    """All tokens, sorted by name."""

    tokens: Annotated[list[TokenAnswer], describe("Tokens, without their secrets.")]


class TokenRevokedAnswer(msgspec.Struct, frozen=True):
    """The token is refused from now on."""

    status: Annotated[str, describe("Outcome of the request.", enum=[REVOKED, WITHDRAWN])]
    name: Annotated[str, describe("Name of the token.")]


class TokenScheduleAnswer(msgspec.Struct, frozen=True):
    """A schedule that a token has set."""

    topic: Annotated[str, describe("Topic name.")]
    schedule: Annotated[str, describe("Schedule name.")]


class TokenSchedulePageAnswer(msgspec.Struct, frozen=True):
    """One page of a token's schedules, sorted by topic and name."""

    schedules: Annotated[list[TokenScheduleAnswer], describe("Schedules on this page.")]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]


TOKENS: dict[str, HttpOperation] = {
    "GET": HttpOperation(
        id="listTokens",
        scope=Scope.DIRECTORY,
        summary="List access tokens",
        tag="Access",
        role=Role.ADMIN,
        parameters=(CONSISTENCY,),
        headers=(MIN_INDEX,),
        replies=(HttpReply(text="All tokens.", body=TokensAnswer),),
        problems=PROBLEMS_OF_READS,
    ),
    "POST": HttpOperation(
        id="createToken",
        scope=Scope.DIRECTORY,
        summary="Create an access token",
        on_retry="`already_exists` or `secret_revoked`, unless it brings its own `secret`",
        tag="Access",
        role=Role.ADMIN,
        text="The token is valid on every node at once. This route works only if the node has an `admin_token`.",
        headers=(MIN_INDEX,),
        body=Body(content={JSON: TokenBody}, examples={JSON: _EXAMPLE}),
        replies=(
            HttpReply(
                text="The token.",
                status=201,
                body=NewTokenAnswer,
                headers=("Location", "Cache-Control", "FalconQ-Late-Shards"),
            ),
        ),
        problems=("already_exists", "secret_revoked", "precondition_failed", *PROBLEMS_OF_WRITES),
    ),
}
MODE = Choice(
    name="mode",
    text="A revoked token's secret is refused for new tokens. That of a withdrawn token may be used again.",
    choices=("revoke", "withdraw"),
)
TOKEN: dict[str, HttpOperation] = {
    "PATCH": HttpOperation(
        id="changeTokenRoles",
        scope=Scope.DIRECTORY,
        summary="Change the roles of an access token",
        text="The token keeps its secret, its expiry, its quotas and its set.",
        tag="Access",
        role=Role.ADMIN,
        headers=(MIN_INDEX,),
        body=Body(content={JSON: RoleChangeBody}, examples={JSON: {"grant": ["track:invoices"]}}),
        replies=(HttpReply(text="The token.", body=TokenAnswer, headers=("FalconQ-Late-Shards",)),),
        problems=("token_not_found", "precondition_failed", *PROBLEMS_OF_WRITES),
    ),
    "DELETE": HttpOperation(
        id="revokeToken",
        scope=Scope.DIRECTORY,
        summary="Revoke or withdraw an access token",
        on_retry="`token_not_found`",
        text="A withdrawn token can still be revoked. The schedules that a token has set go on, within the quotas that "
        "it had.",
        tag="Access",
        role=Role.ADMIN,
        parameters=(MODE,),
        headers=(MIN_INDEX,),
        replies=(
            HttpReply(
                text="The token is refused from now on.", body=TokenRevokedAnswer, headers=("FalconQ-Late-Shards",)
            ),
        ),
        problems=("token_not_found", "precondition_failed", "request_timeout", "body_too_large", *PROBLEMS_OF_WRITES),
    ),
}
TOKEN_KEYS = HttpOperation(
    id="getTokenKeys",
    summary="Get a token's key pair for the SQS endpoint",
    tag="Access",
    role=Role.ADMIN,
    replies=(HttpReply(text="The key pair.", body=KeyPair, headers=("Cache-Control",)),),
    problems=("token_not_found", "precondition_failed", *PROBLEMS_OF_READS),
)
MAX = page_size("schedules", most=1000, default=100)
AFTER = Text(name="after", text="Topic and name of the last schedule on the previous page, as in `reports/nightly`.")
TOKEN_SCHEDULES = HttpOperation(
    id="listTokenSchedules",
    scope=Scope.SHARD,
    summary="List the schedules that a token has set",
    tag="Access",
    role=Role.ADMIN,
    text="Schedules go on after their token is revoked, so the token need not exist.",
    parameters=(MAX, AFTER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=TokenSchedulePageAnswer, headers=("Link",)),),
    problems=PROBLEMS_OF_READS,
)


class TokenRoutes(Routes):
    """Handlers that create, list, change and revoke tokens."""

    def __init__(
        self, backend: Backend, tokens: TokenService, key_secret: str, is_known: Callable[[bytes], bool]
    ) -> None:
        """The tokens' AWS key pairs are derived from `key_secret`, which is empty if the node has no SQS endpoint.

        `is_known` tells whether a digest is that of a token, including the admin token.
        """
        super().__init__(backend)
        self._tokens, self._key_secret, self._is_known = tokens, key_secret, is_known

    def routes(self) -> list[Route]:
        return [
            Route((*READ, "POST"), "/v1/tokens", self.tokens, TOKENS),
            Route(READ, "/v1/tokens/{token}/keys", self.keys, TOKEN_KEYS),
            Route(READ, "/v1/tokens/{token}/schedules", self.schedules, TOKEN_SCHEDULES),
            Route(("PATCH", "DELETE"), "/v1/tokens/{token}", self.token, TOKEN),
        ]

    async def tokens(self, request: Request) -> Response:
        """Lists the tokens, or creates one, by method."""
        if request.method == "POST":
            return await self._create(request)
        await self._wait_to_read(request)
        tokens = self._tokens.tokens()
        return Response(encode(TokensAnswer([TokenAnswer(*_fields(tokens[name])) for name in sorted(tokens)])))

    async def _create(self, request: Request) -> Response:
        if request.caller is ANYONE:
            text = "access control is off: set admin_token on every node first, and send it with this request"
            raise FalconQError("precondition_failed", text)
        body = await self._read_body(request, TokenBody)
        name = read_name(body.name, "name")
        if not 1 <= len(body.roles) <= ROLES_MAX:
            text = f"'roles' has {len(body.roles)} entries; it must have 1 to {ROLES_MAX}, such as {_EXAMPLE_TEXT}"
            raise bad_field("roles", text)
        roles = read_roles(body.roles, field="roles")
        token_set = "" if body.token_set is None else read_name(body.token_set, "tokenSet")
        if body.secret is not None and not SECRET_PATTERN.fullmatch(body.secret):
            raise bad_field("secret", f"a token's secret must have {SECRET_RULE}")
        if body.reinstate and body.secret is None:
            raise bad_field("reinstate", "'reinstate' needs the revoked secret in 'secret'")
        acts_on(token_name=name, roles=list(roles))
        await self._wait_min_index(request)
        await self._confirm_token(request)
        secret = body.secret or PREFIX + secrets.token_urlsafe(SECRET_BYTES)
        asked = TokenRequest(
            name=name,
            digest=digest_of(secret),
            roles=roles,
            ttl_ms=body.ttl_ms or 0,
            quotas=quotas_in(body.quotas),
            may_replace=body.replace,
            may_reinstate=body.reinstate,
            token_set=token_set,
            deadline_ms=request.deadline_ms,
        )
        if body.secret is not None:
            await self._service.confirm_read(request.deadline_ms)
            self._check_own_secret(asked)
        token, index = await self._tokens.create_token(asked)
        response = NewTokenAnswer(*_fields(token), secret, self._key_pair(token) if self._key_secret else None)
        headers = {"Location": f"/v1/tokens/{name}", "Cache-Control": "no-store"}
        return Response(encode(response), status=201, index=index, headers=headers)

    def _check_own_secret(self, asked: TokenRequest) -> None:
        """Refuses a secret that another token has, and a repeated creation with other roles, quotas, expiry or set.

        The state machine would report success for such a repeat, and change nothing.
        """
        known = self._tokens.tokens().get(asked.name)
        if known is None or known.digest != asked.digest:
            if self._is_known(asked.digest):
                raise bad_field("secret", "another token has this secret; give each token its own")
        elif not asked.may_replace and (
            asked.ttl_ms
            or known.expires_ms
            or (set(known.roles), known.quotas) != (set(asked.roles), asked.quotas)
            or asked.token_set not in ("", known.token_set)
        ):
            text = (
                f"token {asked.name!r} already exists with other roles, quotas, expiry or set; pass 'replace' instead"
            )
            raise FalconQError("already_exists", text)

    async def keys(self, request: Request) -> Response:
        """Shows the key pair of an existing token."""
        name = request.variable("token")
        await self._service.confirm_read(request.deadline_ms)
        token = self._existing(name)
        acts_on(token_name=name)
        if not self._key_secret:
            raise FalconQError("precondition_failed", "this node has no SQS endpoint; set sqs_address")
        return Response(encode(self._key_pair(token)), headers={"Cache-Control": "no-store"})

    def _key_pair(self, token: Token) -> KeyPair:
        return KeyPair(token.name, secret_access_key(self._key_secret, token.digest))

    async def schedules(self, request: Request) -> Response:
        """Returns one page of the schedules that a token has set in this shard."""
        limit = request.parameters.number_or_default(MAX)
        topic, _, name = (request.parameters.text(AFTER) or "").partition("/")
        async with self._large_read(request, self._service.schedules.count):
            found = self._service.schedules.of_token(request.variable("token"), (topic, name), limit + 1)
            following = "/".join(found[limit - 1]) if len(found) > limit else None
            body = encode(TokenSchedulePageAnswer([TokenScheduleAnswer(*each) for each in found[:limit]], following))
        return Response(body, headers=next_page(request, limit, following))

    async def token(self, request: Request) -> Response:
        """Changes or ends one token, by method."""
        return await (self._change_roles(request) if request.method == "PATCH" else self._revoke(request))

    async def _change_roles(self, request: Request) -> Response:
        body = await self._read_body(request, RoleChangeBody)
        if not 1 <= len(body.grant) + len(body.ungrant) <= ROLES_MAX:
            raise bad_field("grant", f"'grant' and 'ungrant' must name 1 to {ROLES_MAX} roles together")
        added = read_roles(body.grant, field="grant")
        removed = read_roles(body.ungrant, field="ungrant")
        await self._wait_min_index(request)
        await self._service.confirm_read(request.deadline_ms)
        await self._confirm_token(request)
        token = self._existing(request.variable("token"))
        acts_on(token_name=token.name, granted=list(added), ungranted=list(removed))
        change = ChangeRoles(NO_DEADLINE, token.name, added, removed)
        roles = change.applied_to(token.roles)
        for role, wider in product(removed, roles):
            if includes(wider, role):
                text = f"token {token.name!r} would still have {role!r} through its role {wider!r}"
                raise FalconQError("precondition_failed", f"{text}; ungrant that one, and grant narrower ones")
        index = await self._tokens.change_roles(change, deadline_ms=request.deadline_ms)
        changed = self._tokens.tokens().get(token.name, replace(token, roles=roles))
        return Response(encode(TokenAnswer(*_fields(changed))), index=index)

    def _existing(self, name: str) -> Token:
        """Raises: token_not_found, without the name, which may be a secret that was sent by mistake."""
        token = self._tokens.tokens().get(name)
        if token is None:
            raise FalconQError("token_not_found", "no token has this name; GET /v1/tokens lists them")
        return token

    async def _revoke(self, request: Request) -> Response:
        """Revokes or withdraws one token."""
        is_withdrawal = request.parameters.choice(MODE) == "withdraw"
        acts_on(mode="withdraw" if is_withdrawal else None)
        name = request.variable("token")
        await refuse_body(request)
        await self._wait_min_index(request)
        await self._confirm_token(request)
        if name.startswith(PREFIX) and name not in self._tokens.tokens():
            raise FalconQError("token_not_found", "this looks like a token's secret: revoke a token by its name")
        if name in self._tokens.tokens():  # Log only known names, as any other may be a secret sent by mistake.
            acts_on(token_name=name)
        end = self._tokens.withdraw_token if is_withdrawal else self._tokens.revoke_token
        index = await end(name, deadline_ms=request.deadline_ms)
        acts_on(token_name=name)  # The revocation succeeded, so this is a token's name and safe to log.
        return Response(encode(TokenRevokedAnswer(WITHDRAWN if is_withdrawal else REVOKED, name)), index=index)


def _fields(token: Token) -> tuple[str, list[str], str, str | None, TokenQuotas, str | None]:
    expires = rfc3339(token.expires_ms) if token.expires_ms else None
    quotas = shown_quotas(token.quotas, TokenQuotas)
    return token.name, list(token.roles), rfc3339(token.created_ms), expires, quotas, token.token_set or None
