"""JSON web tokens beside the cluster's own: whose are accepted, what they allow, and what attackers may try."""

import base64
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from structlog.testing import capture_logs

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.auth.jwks import KEEP_MS, RETRY_MS, keys_in
from falconq_cluster.server.auth.jwt import WebTokens, roles_of
from falconq_cluster.server.config.jwt import WebTokenSettings, read_rules
from tests.issuer import ISSUER, Issuer
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.rig import Rig, running_gateway

RULES = "sub=app -> publish:orders* metrics; groups=operators -> admin"


@dataclass
class Guarded:
    """A gateway that accepts the tokens of one issuer and no others."""

    rig: Rig
    issuer: Issuer
    clock: ManualClock
    verified: list[str] = field(default_factory=list)

    def token(self, **claims: Any) -> str:
        return self.issuer.token(self.rig.tokens.time_ms, **claims)

    async def publish(self, token: str, topic: str = "orders") -> tuple[int, str]:
        """The status, and what is said."""
        url = f"{self.rig.url}/v1/topics/{topic}/messages"
        headers = {"Authorization": f"Bearer {token}"}
        async with self.rig.session.post(url, json={"message": 1}, headers=headers) as response:
            return response.status, (await response.json(content_type=None)).get("detail", "")


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def guarded(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Guarded]:
    issuer, clock = Issuer(tmp_path / "keys.json"), ManualClock()
    settings = WebTokenSettings(ISSUER, "falconq", str(issuer.file), read_rules(RULES))
    web_tokens = WebTokens(settings, clock)
    verified: list[str] = []
    verify = web_tokens.caller

    async def counted(token: str, now_ms: int) -> Any:
        verified.append(token)
        return await verify(token, now_ms)

    web_tokens.caller = counted  # type: ignore[method-assign]
    async with running_gateway(web_tokens=web_tokens, has_lane=request.param, header_bytes_max=65_536) as rig:
        yield Guarded(rig, issuer, clock, verified)


async def test_claims_say_what_a_token_allows(guarded: Guarded) -> None:
    assert (await guarded.publish(guarded.token()))[0] == 201
    code, said = await guarded.publish(guarded.token(), "bills")
    assert (code, said) == (403, "the token 'app' lacks the role 'publish' for the topic 'bills'")
    assert (await guarded.publish(guarded.token(sub="other")))[0] == 403
    assert (await guarded.publish(guarded.token(sub="other", groups=["staff", "operators"]), "bills"))[0] == 201
    async with guarded.rig.session.get(f"{guarded.rig.url}/v1/topics") as response:
        assert response.status == 401, "an issuer turns access control on"


async def test_a_kept_token_is_verified_once_and_ends_when_it_expires(guarded: Guarded) -> None:
    token = guarded.token(seconds=400)
    for _ in range(5):
        assert (await guarded.publish(token))[0] == 201
    assert len(guarded.verified) == 1
    guarded.rig.tokens.time_ms += KEEP_MS
    assert (await guarded.publish(token))[0] == 201
    assert len(guarded.verified) == 2
    guarded.rig.tokens.time_ms += 399_999 - KEEP_MS
    assert (await guarded.publish(token))[0] == 201
    guarded.rig.tokens.time_ms += 1
    assert await guarded.publish(token) == (401, "the web token has expired")


def unsigned(header: dict[str, Any], claims: object) -> str:
    parts = (base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=").decode() for part in (header, claims))
    return ".".join([*parts, ""])


async def test_a_forged_token_is_refused_with_its_reason(guarded: Guarded) -> None:
    good = guarded.token()
    claims = jwt.decode(good, options={"verify_signature": False})
    pem = guarded.issuer.keys["k1"].public_key()
    public = pem.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    # The library does not sign with a public key; an attacker does.
    secret = jwt.PyJWK({"kty": "oct", "k": base64.urlsafe_b64encode(base64.urlsafe_b64encode(public)).decode()})
    with_public_key = jwt.encode(claims, secret, algorithm="HS256", headers={"kid": "k1"})
    head, _, signature = good.split(".")
    admin = unsigned({}, claims | {"groups": ["operators"]}).split(".")[1]
    nested = base64.urlsafe_b64encode(b'{"a":' * 2000).decode()
    other = Issuer(guarded.issuer.file.with_name("other.json"))
    for token, said in {
        unsigned({"alg": "none", "kid": "k1"}, claims): "is signed by 'none'",
        with_public_key: "is signed by 'HS256'",
        f"{head}.{admin}.{signature}": "has a signature that is not its issuer's",
        other.token(guarded.rig.tokens.time_ms): "has a signature that is not its issuer's",
        good.replace(head, unsigned({"alg": "RS256", "kid": "k1"}, 1).split(".")[0]): "can't be read",
        good[:-22]: "has a signature that is not its issuer's",
        "eyJ.x.y": "can't be read",
        "eyJä.x.y": "the token is not known here",
        "eyJ" + "W" * 20_000 + ".x.y": "has 20007 characters",
        f"{nested}.x.y": "can't be read",
    }.items():
        code, detail = await guarded.publish(token)
        assert (code, said in detail) == (401, True), detail
        assert token not in detail
    assert not guarded.rig.service.requests


@pytest.mark.parametrize(
    ("claims", "said"),
    [
        ({"aud": "another"}, "is not meant for the audience 'falconq'"),
        ({"aud": None}, "lacks the claim 'aud'"),
        ({"iss": "https://other.example"}, "was not issued by https://issuer.example"),
        ({"exp": None}, "lacks the claim 'exp'"),
        ({"exp": "tomorrow"}, "has times that are not numbers"),
        ({"exp": float("nan")}, "has expired"),
        ({"seconds": -1}, "has expired"),
        ({"nbf": 1_900_000_000}, "is not valid yet"),
    ],
)
async def test_a_token_for_others_or_another_time_is_refused(
    guarded: Guarded, claims: dict[str, Any], said: str
) -> None:
    assert await guarded.publish(guarded.token(**claims)) == (401, f"the web token {said}")


async def test_a_new_key_is_found_and_unknown_ones_do_not_make_the_node_ask_often(guarded: Guarded) -> None:
    assert (await guarded.publish(guarded.token()))[0] == 201
    guarded.issuer.add_key("k2")
    code, said = await guarded.publish(guarded.token())
    assert (code, said) == (401, f"the web token is signed by the key 'k2', which is none of {ISSUER}")
    guarded.clock.now_ms += RETRY_MS
    assert (await guarded.publish(guarded.token()))[0] == 201


async def test_a_withdrawn_key_counts_no_more_and_unreadable_keys_change_nothing(guarded: Guarded) -> None:
    old = guarded.token()
    assert (await guarded.publish(old))[0] == 201
    guarded.issuer.file.write_text("{}")
    guarded.clock.now_ms += KEEP_MS
    with capture_logs() as logs:
        assert (await guarded.publish(guarded.token(jti="2")))[0] == 201
    assert [line["event"] for line in logs if line["log_level"] == "warning"] == ["issuer_keys_not_read"]
    guarded.issuer.add_key("k2")
    guarded.issuer.remove_key("k1")
    guarded.clock.now_ms += KEEP_MS
    guarded.rig.tokens.time_ms += KEEP_MS
    assert (await guarded.publish(old))[0] == 401
    assert (await guarded.publish(guarded.token()))[0] == 201


async def test_the_last_key_can_be_withdrawn(guarded: Guarded) -> None:
    assert (await guarded.publish(guarded.token()))[0] == 201
    guarded.issuer.file.write_text('{"keys": []}')
    guarded.clock.now_ms += KEEP_MS
    assert (await guarded.publish(guarded.token(jti="2")))[0] == 401


async def test_a_node_that_has_never_read_the_keys_sends_clients_to_other_nodes(guarded: Guarded) -> None:
    keys = guarded.issuer.file.read_text()
    guarded.issuer.file.write_text(keys[:10])
    assert (await guarded.publish(guarded.token()))[0] == 503
    guarded.issuer.file.write_text(keys)
    guarded.clock.now_ms += RETRY_MS
    assert (await guarded.publish(guarded.token()))[0] == 201


def test_only_public_keys_for_signatures_are_taken() -> None:
    shared = {"kty": "oct", "k": "c2VjcmV0", "kid": "a", "alg": "HS256"}
    for text in ("[]", "{}", '{"keys": 1}', json.dumps({"keys": [shared, 1, {"kty": "RSA"}, {"kty": "new"}]})):
        with pytest.raises(ValueError, match="no public keys"):
            keys_in(text.encode())


@pytest.mark.parametrize(
    ("rule", "holds"),
    [
        ("kubernetes.io/namespace=shop", True),
        ("kubernetes.io/pod/name=web-*", True),
        ("https://app.example/roles=writer", True),
        ("scope=falconq.write", True),
        ("groups=a b", True),
        ("groups=a", False),
        ("kubernetes.io=shop", False),
        ("missing/name=x", False),
        ("sub=ap", False),
    ],
)
def test_a_rule_finds_values_in_lists_in_scopes_and_within_claims(rule: str, *, holds: bool) -> None:
    claims = {
        "sub": "app",
        "groups": ["a b", 7],
        "scope": "openid falconq.write",
        "https://app.example/roles": ["writer"],
        "kubernetes.io": {"namespace": "shop", "pod": {"name": "web-1"}},
    }
    assert roles_of(claims, read_rules(f"{rule} -> publish")) == (("publish",) if holds else ())


def test_roles_that_there_are_not_end_the_start(tmp_path: Path) -> None:
    settings = WebTokenSettings(ISSUER, "falconq", str(Issuer(tmp_path / "keys").file), read_rules("sub=a -> write"))
    with pytest.raises(ConfigurationError, match="jwt_roles: 'write' is no role"):
        WebTokens(settings, ManualClock())


async def test_only_access_tokens_are_accepted(guarded: Guarded) -> None:
    claims = jwt.decode(guarded.token(), options={"verify_signature": False})
    for kind, status in {"at+jwt": 201, "application/JWT": 201, None: 201, "logout+jwt": 401, "dpop+jwt": 401}.items():
        token = guarded.issuer.sign(claims, "k1", {"kid": "k1", "typ": kind})
        assert (await guarded.publish(token))[0] == status, kind
    assert (await guarded.publish(guarded.token(typ="ID")))[0] == 401
    assert (await guarded.publish(guarded.token(typ="Bearer")))[0] == 201


async def test_a_token_needs_a_key_id_only_if_its_issuer_has_several_keys(guarded: Guarded) -> None:
    claims = jwt.decode(guarded.token(), options={"verify_signature": False})
    assert (await guarded.publish(guarded.issuer.sign(claims, "k1", {})))[0] == 201
    guarded.issuer.add_key("k2")
    guarded.clock.now_ms += KEEP_MS
    status, said = await guarded.publish(guarded.issuer.sign(claims, "k1", {}))
    assert (status, "names no key" in said) == (401, True)


@pytest.mark.parametrize(
    ("wanted", "matching", "others"),
    [
        ("true", [True, "true"], [False, 1]),
        ("17", [17, [3, 17]], [170, True]),
        ("*@a.example", ["me@a.example"], ["me@a.example.org", "me@aXexample"]),
        ("repo:*:main", ["repo:shop:main"], ["repo:shop:main2"]),
        ("a?[b]", ["a?[b]"], ["axb"]),
        ("*", ["any"], [False, 0, None]),
    ],
)
def test_rules_match_booleans_numbers_and_stars(wanted: str, matching: list[object], others: list[object]) -> None:
    rules = read_rules(f"claim={wanted} -> publish")
    assert [value for value in matching + others if roles_of({"claim": value}, rules)] == matching
