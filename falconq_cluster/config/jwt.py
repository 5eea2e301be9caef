"""Settings for JSON web tokens (JWT): who issues them, and what their claims allow.

Rules:
- A setting that would accept nobody, or fail only at the first token, is refused at the start with a sentence.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

ARROW = "->"
EXAMPLE = "sub=system:serviceaccount:shop:billing -> consume:orders publish:invoices.*"


@dataclass(frozen=True, slots=True)
class ClaimRule:
    """Whoever has this value in this claim has these roles."""

    claim: str
    """A name, or names with slashes for a claim within claims."""
    value: str
    """A `*` stands for any text."""
    roles: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WebTokenSettings:
    """One issuer whose tokens are accepted."""

    issuer: str
    audience: str
    keys: str
    """File or https URL of its public keys."""
    rules: tuple[ClaimRule, ...]
    ca_file: Path | None = None
    """Who vouches for the server of that URL; None: the authorities of the system."""
    token_file: Path | None = None
    """What the node shows to that server."""

    def __post_init__(self) -> None:
        """Raises: ValueError with a sentence."""
        if not self.issuer:
            raise ValueError("jwt_issuer is not set, and jwt_keys or jwt_roles is: write who issues the tokens (iss)")
        if not self.audience:
            raise ValueError("jwt_audience is empty: write the name by which the issuer's tokens mean this cluster")
        if not self.keys:
            raise ValueError("jwt_issuer is set and jwt_keys is not: write a file or an https URL with its keys (JWKS)")
        if not self.rules:
            raise ValueError(f"jwt_issuer is set and jwt_roles is not: write who may do what, such as '{EXAMPLE}'")
        if not self.is_url and not Path(self.keys).is_file():
            raise ValueError(f"jwt_keys is {self.keys}, which is neither a file nor an https URL")

    @property
    def is_url(self) -> bool:
        """Whether the keys are asked for over the network."""
        parts = urlsplit(self.keys)
        return parts.scheme == "https" and bool(parts.hostname)


def read_rules(value: object) -> tuple[ClaimRule, ...]:
    """Reads `CLAIM=VALUE -> ROLE ROLE`, with a semicolon between rules, or a list of them in a TOML file.

    Raises: ValueError with a sentence.
    """
    if isinstance(value, Mapping):
        raise ValueError(f"a table says nothing here; write a list of texts, such as '{EXAMPLE}'")  # noqa: TRY004 (pydantic)
    lines = value if isinstance(value, list | tuple) else str(value).split(";")
    return tuple(_read_rule(str(line)) for line in lines if str(line).strip())


def _read_rule(line: str) -> ClaimRule:
    who, arrow, roles = line.rpartition(ARROW)
    claim, equals, wanted = who.strip().partition("=")
    if not (arrow and equals and claim.strip() and wanted.strip() and roles.split()):
        raise ValueError(f"'{line.strip()}' is not CLAIM=VALUE -> ROLES, such as '{EXAMPLE}'")
    return ClaimRule(claim.strip(), wanted.strip(), tuple(roles.split()))
