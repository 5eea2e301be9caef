"""Tokens that are guessed, forged, changed or meant for others: none of them publishes anything."""

import base64
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any

import jwt
import pytest
import pytest_asyncio
from cryptography.hazmat.primitives import serialization

from falconq_cluster.server.auth.jwt import WebTokens
from falconq_cluster.server.config.jwt import WebTokenSettings, read_rules
from tests.issuer import ISSUER, Issuer
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.rig import Rig, running_gateway
from tests.unit.server.hostile.attacks import SECRET, request, result_of

PUBLISH = "/v1/topics/orders/messages"
MESSAGE = b'{"message":1}'
NOT_KNOWN, WANTED = "the token is not known here", "the cluster wants a token"
UNREADABLE, NOT_SIGNED = "can't be read", "has a signature that is not its issuer's"
RULES = "sub=app -> publish:orders; groups=operators -> admin"


GUESSED = {
    "the digest that is stored": (PUBLISH, [b"Bearer " + sha256(SECRET.encode()).hexdigest().encode()], NOT_KNOWN),
    "all but the last character": (PUBLISH, [b"Bearer " + SECRET[:-1].encode()], NOT_KNOWN),
    "one character more": (PUBLISH, [b"Bearer " + SECRET.encode() + b"x"], NOT_KNOWN),
    "other letters": (PUBLISH, [b"Bearer " + SECRET.upper().encode()], NOT_KNOWN),
    "an empty token": (PUBLISH, [b"Bearer "], NOT_KNOWN),
    "an asterisk": (PUBLISH, [b"Bearer *"], NOT_KNOWN),
    "null": (PUBLISH, [b"Bearer null"], NOT_KNOWN),
    "bytes that are no text": (PUBLISH, [b"Bearer \xff\xfe"], NOT_KNOWN),
    "two tokens in one header": (PUBLISH, [b"Bearer x, Bearer " + SECRET.encode()], NOT_KNOWN),
    "two headers": (PUBLISH, [b"Bearer x", b"Bearer " + SECRET.encode()], NOT_KNOWN),
    "another scheme": (PUBLISH, [b"Basic " + base64.b64encode(b"admin:" + SECRET.encode())], NOT_KNOWN),
    "no scheme": (PUBLISH, [SECRET.encode()], NOT_KNOWN),
    "8000 characters": (PUBLISH, [b"Bearer " + b"x" * 8000], NOT_KNOWN),
    "the token in the query": (f"{PUBLISH}?access_token={SECRET}", [], WANTED),
}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("what", GUESSED)
async def test_a_token_that_is_not_exactly_right_is_refused(guarded: Rig, what: str) -> None:
    path, headers, stopped_by = GUESSED[what]
    sent = request("POST", path, *(b"Authorization: " + value for value in headers), body=MESSAGE)
    statuses, text = await result_of(guarded.address, sent)
    assert statuses == (401, 200)
    assert stopped_by in text
    assert SECRET not in text
    assert guarded.service.requests == []


@dataclass
class Target:
    """A gateway that accepts the tokens of one issuer, and a valid token in parts."""

    rig: Rig
    issuer: Issuer
    stranger: Issuer

    @property
    def good(self) -> str:
        return self.issuer.token(self.rig.tokens.time_ms)

    @property
    def claims(self) -> dict[str, Any]:
        return dict(jwt.decode(self.good, options={"verify_signature": False}))

    @property
    def public(self) -> bytes:
        key = self.issuer.keys["k1"].public_key()
        return key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)

    def headed(self, **header: Any) -> str:
        """The good token under another header."""
        return ".".join([part({"alg": "ES256", "kid": "k1", "typ": "JWT"} | header), *self.good.split(".")[1:]])

    def claiming(self, **claims: Any) -> str:
        """A token that the issuer signed, of other claims."""
        return self.issuer.token(self.rig.tokens.time_ms, **claims)

    def signed(self, signature: bytes) -> str:
        return ".".join([*self.good.split(".")[:2], encoded(signature)])

    def by_stranger(self, **header: Any) -> str:
        """A token of the same claims, by a key of the attacker's."""
        return self.stranger.sign(self.claims, "k1", {"kid": "k1"} | header)


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def part(value: object) -> str:
    return encoded(json.dumps(value).encode())


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=[True, False], ids=["lane", "aiohttp"])
async def web(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Target]:
    keys = tmp_path_factory.mktemp("keys")
    issuer = Issuer(keys / "keys.json")
    settings = WebTokenSettings(ISSUER, "falconq", str(issuer.file), read_rules(RULES))
    verifier = WebTokens(settings, ManualClock())
    async with running_gateway(web_tokens=verifier, has_lane=request.param, header_bytes_max=65_536) as rig:
        yield Target(rig, issuer, Issuer(keys / "stranger.json"))


def unsigned(algorithm: str, target: Target) -> str:
    return f"{part({'alg': algorithm, 'kid': 'k1'})}.{part(target.claims)}."


FORGED: dict[str, tuple[Callable[[Target], str], str]] = {
    **{
        f"alg: {name!r}": (partial(unsigned, name), said)
        for name, said in {
            "none": "is signed by 'none'",
            "None": "is signed by 'None'",
            "nOnE": "is signed by 'nOnE'",
            "": "is signed by ''",
            "HS256": "is signed by 'HS256'",
            "ES256": NOT_SIGNED,
            "RS256": UNREADABLE,
            "es256": "is signed by 'es256'",
        }.items()
    },
    "no alg": (lambda target: f"{part({'kid': 'k1'})}.{part(target.claims)}.", "is signed by"),
    "alg: a list": (lambda target: target.headed(alg=["ES256", "none"]), "is signed by"),
    "kid: a path": (lambda target: target.by_stranger(kid="../../../dev/null"), "which is none of"),
    "kid: SQL": (lambda target: target.by_stranger(kid="x' UNION SELECT 'key"), "which is none of"),
    "kid: a command": (lambda target: target.by_stranger(kid="k1|id"), "which is none of"),
    "kid: an address": (lambda target: target.by_stranger(kid="https://evil.example/key"), "which is none of"),
    "kid: a line end": (lambda target: target.by_stranger(kid="k1\r\nSet-Cookie: a"), "which is none of"),
    "kid: a number": (lambda target: target.headed(kid=1), UNREADABLE),
    "an own key by address": (lambda target: target.by_stranger(jku="https://evil.example/keys"), NOT_SIGNED),
    "an own certificate by address": (lambda target: target.by_stranger(x5u="https://evil.example/c"), NOT_SIGNED),
    "an own key in the header": (
        lambda target: target.by_stranger(jwk=json.loads(target.stranger.file.read_text())["keys"][0]),
        NOT_SIGNED,
    ),
    "another key of the same name": (lambda target: target.by_stranger(), NOT_SIGNED),
    "a signature of zeros": (lambda target: target.signed(bytes(64)), NOT_SIGNED),
    "an empty signature": (lambda target: target.signed(b""), NOT_SIGNED),
    "a signature of 8 KB": (lambda target: target.signed(bytes(8192)), NOT_SIGNED),
    "a header that is changed": (lambda target: target.headed(typ="at+jwt"), NOT_SIGNED),
    "a header that is a list": (lambda target: f"eyJ{encoded(b'x')}.{part([])}.x", UNREADABLE),
    "five parts, as if encrypted": (lambda target: target.good + ".x.y", NOT_KNOWN),
    "two parts": (lambda target: target.good.rpartition(".")[0], NOT_KNOWN),
    "a nested header": (lambda target: encoded(b'{"a":' * 2000) + ".x.y", UNREADABLE),
    "5000 digits": (lambda target: encoded(b'{"alg":' + b"9" * 5000 + b"}") + ".x.y", UNREADABLE),
    "an unknown critical header": (lambda target: target.headed(crit=["exp"], exp=1), UNREADABLE),
    "another audience": (lambda target: target.claiming(aud="falconq2"), "is not meant for the audience"),
    "the audience's beginning": (lambda target: target.claiming(aud="falcon"), "is not meant for the audience"),
    "no audience": (lambda target: target.claiming(aud=[]), "lacks the claim 'aud'"),
    "another issuer": (lambda target: target.claiming(iss=f"{ISSUER}.evil.example"), "was not issued by"),
    "no issuer": (lambda target: target.claiming(iss=None), "lacks the claim 'iss'"),
    "no end": (lambda target: target.claiming(exp=None), "lacks the claim 'exp'"),
    "true as its end": (lambda target: target.claiming(exp=True), "has expired"),
    "text as its end": (lambda target: target.claiming(exp="9999999999"), "times that are not numbers"),
    "a future beginning": (lambda target: target.claiming(nbf=9_999_999_999), "is not valid yet"),
}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("what", FORGED)
async def test_a_web_token_that_its_issuer_did_not_make_for_this_cluster_is_refused(web: Target, what: str) -> None:
    forge, stopped_by = FORGED[what]
    token = forge(web)
    sent = request("POST", PUBLISH, b"Authorization: Bearer " + token.encode(), body=MESSAGE)
    statuses, text = await result_of(web.rig.address, sent)
    assert statuses == (401, 200)
    assert stopped_by in text
    assert token not in text
    assert "\r\nSet-Cookie" not in text
    assert web.rig.service.requests == []


RESEMBLING: dict[str, dict[str, Any]] = {
    "groups that are no list": {"sub": "x", "groups": {"operators": True}},
    "a group in another's name": {"sub": "x", "groups": ["operators2", "no operators"]},
    "a group as part of a text": {"sub": "x", "groups": "staff operators"},
    "a subject in a list of lists": {"sub": "x", "groups": [["operators"]]},
    "an asterisk as the group": {"sub": "x", "groups": ["*"]},
    "roles of its own": {"sub": "x", "roles": ["admin"], "role": "admin", "scope": "admin"},
}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("what", RESEMBLING)
async def test_claims_that_only_resemble_a_rule_give_no_role(web: Target, what: str) -> None:
    token = web.claiming(**RESEMBLING[what])
    sent = request("POST", PUBLISH, b"Authorization: Bearer " + token.encode(), body=MESSAGE)
    assert (await result_of(web.rig.address, sent))[0] == (403, 200)
    assert web.rig.service.requests == []
