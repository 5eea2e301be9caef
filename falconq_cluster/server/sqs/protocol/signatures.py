"""Verifies Signature Version 4, in the `Authorization` header or in a presigned URL.

The body is always part of the signature. A header that selects the action must be signed too, or a captured request
could be replayed as another action. Verification has two steps, so that a request whose head is wrong can be refused
before its body is read.
"""

import hmac
import posixpath
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import lru_cache
from hashlib import sha256
from urllib.parse import quote

from multidict import MultiMapping

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.sqs.protocol.errors import INCOMPLETE_SIGNATURE, MISSING_TOKEN, WRONG_SIGNATURE, AwsError
from falconq_cluster.server.sqs.protocol.json_protocol import TARGET
from falconq_cluster.server.sqs.protocol.query_protocol import split_form

ALGORITHM = "AWS4-HMAC-SHA256"
SKEW_MS_MAX = 15 * 60_000
EXPIRES_S_MAX = 7 * 86_400
KEYS_CACHED_MAX = 4096

_SCOPE = r"([0-9]{8})/([\w.-]{0,64})/([\w.-]{1,64})/aws4_request"
_CREDENTIAL = re.compile(rf"([!-~]{{1,256}}?)/{_SCOPE}", re.ASCII)
_REGION = re.compile(r"(?:/|%2F)[0-9]{8}(?:/|%2F)([a-z0-9-]{1,32})(?:/|%2F)")
_TIME = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_EXPIRES = re.compile(r"[0-9]{1,7}")
_SIGNATURE = b"X-Amz-Signature"


@dataclass(frozen=True, slots=True, kw_only=True)
class Signature:
    """A signature, with the text that it must have been made for."""

    access_key_id: str
    scope: tuple[str, str, str]
    """The date, region and service."""
    string_to_sign: bytes
    value: bytes

    def is_made_with(self, secret_access_key: str) -> bool:
        key = _signing_key(secret_access_key, self.scope)
        return hmac.compare_digest(hmac.digest(key, self.string_to_sign, "sha256").hex().encode(), self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """The parts of a signature that a request's headers or query provide. They have not been verified yet."""

    access_key_id: str
    scope: tuple[str, str, str]
    time: str
    method: str
    canonical_middle: str
    """The lines of the canonical request between the path and the digest of the body."""
    value: bytes

    def signature(self, path: str, body_digest: str) -> Signature:
        """`path` is the one that the client sent, and `body_digest` is the SHA-256 of the body in hex."""
        canonical = f"{self.method}\n{_canonical_path(path)}\n{self.canonical_middle}\n{body_digest}"
        text = f"{ALGORITHM}\n{self.time}\n{'/'.join(self.scope)}/aws4_request\n{sha256(_raw(canonical)).hexdigest()}"
        return Signature(
            access_key_id=self.access_key_id, scope=self.scope, string_to_sign=text.encode(), value=self.value
        )


@lru_cache(KEYS_CACHED_MAX)
def _signing_key(secret_access_key: str, scope: tuple[str, str, str]) -> bytes:
    key = f"AWS4{secret_access_key}".encode()
    for part in (*scope, "aws4_request"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def region_of(headers: MultiMapping[str], query: str) -> str | None:
    """Returns the region that the client is configured for, without verifying anything."""
    found = _REGION.search(headers.get("Authorization") or query)
    return None if found is None else found[1]


def read_claim(method: str, query: str, headers: MultiMapping[str], *, service: str, now_ms: int) -> Claim:
    """Checks everything that needs neither a secret nor the body. `query` is as it was sent. Raises: AwsError."""
    pairs = split_form(_raw(query))
    fields = _fields(headers, pairs)
    credential = _CREDENTIAL.fullmatch(fields.get("Credential", ""))
    if credential is None or "Signature" not in fields:
        raise AwsError(INCOMPLETE_SIGNATURE, "a signature needs Credential with its scope, SignedHeaders and Signature")
    access_key_id, date, region, signed_service = credential.groups()
    names = fields.get("SignedHeaders", "").split(";")
    for name in ("host", TARGET.lower()) if TARGET in headers else ("host",):
        if name not in names:
            raise AwsError(INCOMPLETE_SIGNATURE, f"the header {name} must be among the SignedHeaders")
    if len(set(names)) < len(names):
        raise AwsError(INCOMPLETE_SIGNATURE, "SignedHeaders names a header twice")
    time = fields.get("Date", "")
    _check_time(time, fields.get("Expires"), now_ms)
    if signed_service != service or date != time[:8]:
        raise AwsError(WRONG_SIGNATURE, f"the credential's scope must have the date {time[:8]} and service {service}")
    encoded = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in pairs if name != _SIGNATURE)
    lines = (
        "&".join(map("=".join, encoded)),
        *(f"{name}:{','.join(' '.join(value.split()) for value in headers.getall(name, ()))}" for name in names),
        "",
        ";".join(names),
    )
    return Claim(
        access_key_id=access_key_id,
        scope=(date, region, service),
        time=time,
        method=method,
        canonical_middle="\n".join(lines),
        value=_raw(fields["Signature"]),
    )


def _fields(headers: MultiMapping[str], pairs: list[tuple[bytes, bytes]]) -> dict[str, str]:
    """Returns the parts of the signature by the names that they have in a URL after `X-Amz-`."""
    if "Authorization" in headers:
        algorithm, _, rest = headers["Authorization"].partition(" ")
        fields = dict(part.strip().partition("=")[::2] for part in rest.split(","))
        fields["Date"] = headers.get("X-Amz-Date") or _basic_time(headers.get("Date", ""))
        # The `Authorization` header itself is not signed, so an expiry in it can't be trusted.
        fields.pop("Expires", None)
    else:
        own = ((name[6:], value) for name, value in pairs if name.startswith(b"X-Amz-"))
        fields = {name.decode("latin-1"): value.decode("latin-1") for name, value in own}
        if "Algorithm" not in fields:
            raise AwsError(MISSING_TOKEN, "the request is not signed; `falconq token keys` prints a token's key pair")
        algorithm = fields["Algorithm"]
    if algorithm != ALGORITHM:
        raise AwsError(INCOMPLETE_SIGNATURE, f"the request must be signed with {ALGORITHM}")
    return fields


def _basic_time(date: str) -> str:
    """Converts an HTTP date to the form of `X-Amz-Date`. Any other text is returned unchanged."""
    try:
        time = parsedate_to_datetime(date)
        return time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC).strftime("%Y%m%dT%H%M%SZ")
    except ValueError, OverflowError:
        return date


def _check_time(time: str, expires: str | None, now_ms: int) -> None:
    try:
        signed_ms = int(datetime.fromisoformat(time).timestamp()) * 1000 if _TIME.fullmatch(time) else None
    except ValueError:
        signed_ms = None
    if signed_ms is None:
        raise AwsError(INCOMPLETE_SIGNATURE, f"X-Amz-Date is {quoted(time)}, not a time like 20300131T235959Z")
    if expires is not None and not (_EXPIRES.fullmatch(expires) and int(expires) <= EXPIRES_S_MAX):
        raise AwsError(INCOMPLETE_SIGNATURE, f"X-Amz-Expires must be from 0 to {EXPIRES_S_MAX} seconds")
    if not -SKEW_MS_MAX <= now_ms - signed_ms <= (SKEW_MS_MAX if expires is None else int(expires) * 1000):
        now = datetime.fromtimestamp(now_ms // 1000, UTC).strftime("%Y%m%dT%H%M%SZ")
        state = "has expired" if now_ms > signed_ms else "is not valid yet"
        raise AwsError(WRONG_SIGNATURE, f"the signature of {time} {state} at {now}; check the client's clock")


def _canonical_path(path: str) -> str:
    if path == "/":
        return path
    normal = posixpath.normpath("/" + path.lstrip("/"))
    return quote(_raw(normal + "/" if path.endswith("/") and normal != "/" else normal))


def _raw(text: str) -> bytes:
    """Returns the original bytes from which the HTTP parser decoded this text."""
    return text.encode(errors="surrogateescape")
