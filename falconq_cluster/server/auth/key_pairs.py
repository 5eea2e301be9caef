"""Derives the AWS key pair of an access token.

Signature Version 4 needs the secret itself, but the cluster stores only a token's digest. The secret access key is
therefore an HMAC of that digest under a secret of the nodes. It is stored nowhere, and a backup does not reveal it.
"""

import hmac
from base64 import b64encode

_PURPOSE = b"falconq secret access key\0"
_KEY_BYTES = 30
"""This many bytes are 40 characters in base64, which is the length of a secret access key of AWS."""


def secret_access_key(node_secret: str, token_digest: bytes) -> str:
    """Returns the secret access key of a token. Its access key id is the token's name."""
    key = hmac.digest(node_secret.encode(), _PURPOSE + token_digest, "sha256")
    # Celery takes the key inside a URL, where a slash or a plus sign would need escaping.
    return b64encode(key[:_KEY_BYTES], altchars=b"xy").decode()
