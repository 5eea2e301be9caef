"""An issuer of web tokens that lives as long as a test."""

import json
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

ISSUER = "https://issuer.example"


class Issuer:
    """One that signs with its newest key, and whose keys are in a file."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.keys: dict[str, ec.EllipticCurvePrivateKey] = {}
        self.add_key("k1")

    def add_key(self, key_id: str) -> None:
        self.keys[key_id] = ec.generate_private_key(ec.SECP256R1())
        self.write()

    def remove_key(self, key_id: str) -> None:
        del self.keys[key_id]
        self.write()

    def write(self) -> None:
        entries = [
            {**json.loads(ECAlgorithm.to_jwk(key.public_key())), "kid": key_id, "use": "sig", "alg": "ES256"}
            for key_id, key in self.keys.items()
        ]
        self.file.write_text(json.dumps({"keys": entries}))

    def token(self, now_ms: int, key_id: str = "", *, seconds: int = 3600, **claims: Any) -> str:
        """A token for `app`, valid from now on; claims that are None are left out."""
        key_id = key_id or [*self.keys][-1]
        now = now_ms // 1000
        own = {"iss": ISSUER, "aud": ["falconq"], "sub": "app", "nbf": now, "exp": now + seconds} | claims
        payload = {name: value for name, value in own.items() if value is not None}
        return self.sign(payload, key_id, {"kid": key_id})

    def sign(self, claims: dict[str, Any], key_id: str, header: dict[str, Any]) -> str:
        """Returns a token with exactly these claims. Its header names a key only if `header` does."""
        key = jwt.PyJWK.from_json(ECAlgorithm.to_jwk(self.keys[key_id]), "ES256")
        return jwt.encode(claims, key, algorithm="ES256", headers=header)
