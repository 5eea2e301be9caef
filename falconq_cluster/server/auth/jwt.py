"""Verifies JSON web tokens (RFC 7519) with their issuer's keys, and maps their claims to roles.

Rules:
- A refusal says what is wrong with the token, and never quotes the token.
- A result is cached until the token expires, and for at most five minutes, so that a withdrawn key stops working.
"""

import json
import sys
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

import jwt

from falconq_cluster.common.errors import ConfigurationError, FalconQError, quoted
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.jwks import ALGORITHMS, KEEP_MS, IssuerKeys
from falconq_cluster.server.auth.roles import read_roles
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.config.jwt import ClaimRule, WebTokenSettings

CHARS_MAX = 16_384
"""Most tokens have a few thousand characters. The default of `header_bytes_max` is lower than this limit."""
EARLY_MS = 30_000
"""A token is accepted this long before its `nbf` time, because the issuer's clock may be ahead."""
NAME_CHARS_MAX = 200
WORDS = ("scope", "scp")
"""Claims that hold several values with spaces between (RFC 8693 section 4.2)."""
ACCESS_TYPES = ("jwt", "jose", "at+jwt")
"""The values of the header `typ` that access tokens have (RFC 7519, RFC 9068)."""
OTHER_KINDS = ("ID", "Logout", "Refresh", "Offline")
"""Keycloak gives all tokens the header `typ: JWT`, and names their kind in the claim `typ`."""
OPTIONS: Any = {"require": ["exp", "iss", "aud"], "verify_exp": False, "verify_nbf": False, "verify_iat": False}
"""PyJWT does not check times, because they are checked here by the cluster's clock."""


class WebTokens:
    """Accepts the tokens of one issuer."""

    def __init__(self, settings: WebTokenSettings, clock: Clock) -> None:
        """Raises: ConfigurationError for an unknown role."""
        self._settings = settings
        self._keys = IssuerKeys(settings, clock)
        try:
            for rule in settings.rules:
                read_roles(rule.roles, field="jwt_roles")
        except FalconQError as error:
            raise ConfigurationError(f"jwt_roles: {error.message}") from error

    def reads(self, secret: str) -> bool:
        """Whether the secret has the form of a web token: three parts, the first of which is JSON in base64."""
        return secret.startswith("eyJ") and secret.isascii() and secret.count(".") == 2  # noqa: PLR2004

    async def caller(self, token: str, now_ms: int) -> Caller:
        """Returns the token's caller, which may be cached until its `recheck_ms`.

        Raises: unauthenticated, not_ready.
        """
        if len(token) > CHARS_MAX:
            raise _refuse(f"has {len(token)} characters; at most {CHARS_MAX} are read")
        try:
            header = jwt.get_unverified_header(token)
            if header.get("alg") not in ALGORITHMS:
                raise _refuse(f"is signed by {quoted(str(header.get('alg')))}; accepted are {', '.join(ALGORITHMS)}")
            key_id = str(header.get("kid", ""))
            key = await self._keys.find(key_id)
            if not self._keys.are_known:
                raise FalconQError("not_ready", "this node could not read the keys of the issuer yet; try another node")
            if key is None and not key_id:
                raise _refuse("names no key (kid), and its issuer does not have exactly one")
            if key is None:
                raise _refuse(f"is signed by the key {quoted(key_id)}, which is none of {self._settings.issuer}")
            claims = self._verified(token, key)
        except (jwt.PyJWTError, RecursionError) as error:
            raise _refuse(f"can't be read: {type(error).__name__}") from error
        _check_kind(header, claims)
        expires_ms = _check_times(claims, now_ms)
        name = str(claims.get("sub", "web token"))[:NAME_CHARS_MAX]
        caller = Caller(name, roles_of(claims, self._settings.rules), expires_ms)
        caller.recheck_ms = min(expires_ms, now_ms + KEEP_MS)
        return caller

    def _verified(self, token: str, key: jwt.PyJWK) -> Mapping[str, Any]:
        audience, issuer = self._settings.audience, self._settings.issuer
        try:
            return jwt.decode(token, key, algorithms=ALGORITHMS, audience=audience, issuer=issuer, options=OPTIONS)
        except jwt.InvalidSignatureError as error:
            raise _refuse("has a signature that is not its issuer's") from error
        except jwt.InvalidAudienceError as error:
            raise _refuse(f"is not meant for the audience {quoted(audience)}") from error
        except jwt.InvalidIssuerError as error:
            raise _refuse(f"was not issued by {issuer}") from error
        except jwt.MissingRequiredClaimError as error:
            raise _refuse(f"lacks the claim {quoted(error.claim)}") from error


def roles_of(claims: Mapping[str, Any], rules: tuple[ClaimRule, ...]) -> tuple[str, ...]:
    """Returns the roles that the rules give to these claims."""
    return tuple(
        role
        for rule in rules
        if any(_matches(rule.value, value) for value in _values(claims, rule.claim))
        for role in rule.roles
    )


def _matches(wanted: str, value: object) -> bool:
    """Whether a claim's value matches a rule's pattern, in which a star stands for any text.

    Booleans and numbers match only exactly, so the rule `admin=*` does not match the value `false`.
    """
    if isinstance(value, str):
        return fnmatchcase(value, wanted.replace("[", "[[]").replace("?", "[?]"))
    return isinstance(value, int | float) and json.dumps(value) == wanted


def _values(claims: Mapping[str, Any], name: str) -> list[object]:
    """Returns the values of the claim with this name. If there is none, slashes in the name lead into nested claims."""
    found: Any = claims.get(name)
    if found is None and "/" in name:
        found = claims
        for part in name.split("/"):
            found = found.get(part) if isinstance(found, Mapping) else None
    if isinstance(found, str) and name in WORDS:
        found = found.split()
    return found if isinstance(found, list) else [found]


def _check_kind(header: Mapping[str, Any], claims: Mapping[str, Any]) -> None:
    """Refuses a token that its issuer made for another purpose (RFC 8725, section 3.11). Raises: unauthenticated."""
    kind = str(header.get("typ", "JWT"))
    # Some issuers put their name in front, as in application/okta-internal-at+jwt.
    if kind.lower().removeprefix("application/") not in ACCESS_TYPES and not kind.endswith("-at+jwt"):
        raise _refuse(f"has the type {quoted(kind)}; send an access token")
    if claims.get("typ") in OTHER_KINDS:
        raise _refuse(f"has the type {quoted(claims['typ'])}; send an access token")


def _check_times(claims: Mapping[str, Any], now_ms: int) -> int:
    """Returns the time at which the token expires. Raises: unauthenticated."""
    ends, begins = claims["exp"], claims.get("nbf", 0)
    if not isinstance(ends, int | float) or not isinstance(begins, int | float):
        raise _refuse("has times that are not numbers")
    if not ends * 1000 > now_ms:  # The negation also refuses NaN, which Python's JSON parser accepts.
        raise _refuse("has expired")
    if not begins * 1000 <= now_ms + EARLY_MS:
        raise _refuse("is not valid yet")
    return int(min(ends * 1000, sys.maxsize))  # The parser also accepts Infinity.


def _refuse(text: str) -> FalconQError:
    return FalconQError("unauthenticated", f"the web token {text}")
