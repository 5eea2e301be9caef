"""The public keys of a JWT issuer, read from a file or over https.

Rules:
- The keys are reloaded after five minutes, or after ten seconds if a token names an unknown key. No client can make the
  node fetch them more often.
- If they cannot be read, the last ones stay in use.
- Only asymmetric keys are used, each for one algorithm.
"""

import asyncio
import http.client
import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import jwt
import structlog

from falconq_cluster.common.text import decode, read_text
from falconq_cluster.common.trust import client_context
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.config.jwt import WebTokenSettings

log = structlog.get_logger(__name__)

ALGORITHMS = (
    *("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    *("ES256", "ES384", "ES512", "EdDSA"),
)
"""All of these are asymmetric, so a key that verifies tokens cannot create them."""
KEEP_MS = 300_000
RETRY_MS = 10_000
FETCH_SECONDS = 5.0
"""Requests wait this long for the keys. A slow name server or issuer may make the fetch itself take longer."""
BYTES_MAX = 1_048_576


class IssuerKeys:
    """The issuer's keys, by their id."""

    def __init__(self, settings: WebTokenSettings, clock: Clock) -> None:
        self._settings = settings
        self._clock = clock
        self._keys: Mapping[str, jwt.PyJWK] = {}
        self.are_known = False
        """Whether the keys have been read at least once."""
        self._looked_ms: int | None = None
        self._reading: asyncio.Future[None] | None = None

    async def find(self, key_id: str) -> jwt.PyJWK | None:
        """Returns the key, or None if the issuer has none with this id."""
        is_due = self._is_due(key_id)
        if is_due and self._reading is None:
            self._looked_ms = self._clock.monotonic_ms()
            # A thread reads the keys, so that a slow issuer does not block the loop. The keys are swapped in all at
            # once.
            self._reading = asyncio.get_running_loop().run_in_executor(None, self._read)
            self._reading.add_done_callback(self._has_read)
        if self._reading is not None and (is_due or self._lookup(key_id) is None):
            # Other requests wait for the running reload too, but only if their key is not known yet.
            with suppress(TimeoutError):
                async with asyncio.timeout(FETCH_SECONDS):
                    await asyncio.shield(self._reading)
        return self._lookup(key_id)

    def _lookup(self, key_id: str) -> jwt.PyJWK | None:
        """A token needs no key id if the issuer has only one key (OpenID Connect Core, section 10.1)."""
        keys = self._keys
        return next(iter(keys.values())) if not key_id and len(keys) == 1 else keys.get(key_id)

    def _is_due(self, key_id: str) -> bool:
        if self._looked_ms is None:
            return True
        return self._clock.monotonic_ms() - self._looked_ms >= (RETRY_MS if self._lookup(key_id) is None else KEEP_MS)

    def _has_read(self, _reading: asyncio.Future[None]) -> None:
        self._reading = None

    def _read(self) -> None:
        source = self._settings.keys
        try:
            self._keys = keys_in(_fetch(self._settings) if self._settings.is_url else Path(source).read_bytes())
            self.are_known = True
        except (OSError, ValueError, http.client.HTTPException) as error:
            log.warning("issuer_keys_not_read", source=source, reason=str(error) or type(error).__name__)


def keys_in(data: bytes) -> dict[str, jwt.PyJWK]:
    """Returns the usable keys of a JSON Web Key Set (RFC 7517) by their id. Raises: ValueError."""
    found = json.loads(decode(data, "the key set"))
    entries = found.get("keys") if isinstance(found, dict) else None
    keys = {}
    for entry in entries if isinstance(entries, list) else ():
        if not isinstance(entry, dict) or entry.get("kty") == "oct" or entry.get("use", "sig") != "sig":
            continue
        if "d" in entry:
            continue  # This is a private key, which must not be published and is not used.
        try:
            key = jwt.PyJWK(entry)
        except jwt.PyJWTError, NotImplementedError, TypeError, ValueError:
            continue  # This kind of key is not supported, but the others in the set may be.
        if key.algorithm_name in ALGORITHMS:
            keys[str(entry.get("kid", ""))] = key
    if not keys and entries != []:  # An empty list withdraws all keys.
        raise ValueError("there are no public keys for signatures in it")
    return keys


def _fetch(settings: WebTokenSettings) -> bytes:
    """Fetches the keys. A redirect could leak the node's token, so none is followed. Raises: OSError, HTTPException."""
    parts = urlsplit(settings.keys)
    headers = {"Accept": "application/jwk-set+json, application/json"}
    if settings.token_file is not None:
        headers["Authorization"] = f"Bearer {read_text(settings.token_file).strip()}"
    context = client_context(settings.ca_file)
    assert parts.hostname is not None
    connection = http.client.HTTPSConnection(parts.hostname, parts.port, timeout=FETCH_SECONDS, context=context)
    try:
        connection.request("GET", f"{parts.path or '/'}{f'?{parts.query}' if parts.query else ''}", headers=headers)
        response = connection.getresponse()
        data = response.read(BYTES_MAX)
    finally:
        connection.close()
    if response.status != http.client.OK:
        raise OSError(f"the response has status {response.status}")
    return data
