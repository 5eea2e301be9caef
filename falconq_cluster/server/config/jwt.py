"""Settings for JSON web tokens (JWT): who issues them, and what their claims allow.

Settings that would accept no token, or would fail only when the first token arrives, are refused at startup.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

ARROW = "->"
EXAMPLE = "sub=system:serviceaccount:shop:billing -> consume:orders publish:invoices.*"


@dataclass(frozen=True, slots=True)
class ClaimRule:
    """Grants roles to every token that has this value in this claim."""

    claim: str
    """The name of the claim. Slashes separate the names of nested claims."""
    value: str
    """A `*` stands for any text."""
    roles: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WebTokenSettings:
    """One issuer whose tokens are accepted."""

    issuer: str
    audience: str
    keys: str
    """The file or https URL with the public keys of the issuer."""
    rules: tuple[ClaimRule, ...]
    ca_file: Path | None = None
    """The CA certificates for that URL. None uses the system's."""
    token_file: Path | None = None
    """The file with the bearer token that the node sends to that URL."""

    def __post_init__(self) -> None:
        """Raises ValueError."""
        if not self.issuer:
            raise ValueError(
                "jwt_issuer is not set, but jwt_keys or jwt_roles is: set it to the iss claim of the tokens"
            )
        if not self.audience:
            raise ValueError("jwt_audience is empty: set it to the aud claim of the tokens for this cluster")
        if not self.keys:
            raise ValueError("jwt_issuer is set and jwt_keys is not: name a JWKS file or an https URL")
        if not self.rules:
            raise ValueError(f"jwt_issuer is set and jwt_roles is not: add a rule, such as '{EXAMPLE}'")
        if not self.is_url and not Path(self.keys).is_file():
            raise ValueError(f"jwt_keys is {self.keys}, which is neither a file nor an https URL")

    @property
    def is_url(self) -> bool:
        """Whether the keys are fetched over the network."""
        parts = urlsplit(self.keys)
        return parts.scheme == "https" and bool(parts.hostname)


def read_rules(value: object) -> tuple[ClaimRule, ...]:
    """Reads `CLAIM=VALUE -> ROLE ROLE`, with a semicolon between rules, or a list of them in a TOML file.

    Raises ValueError.
    """
    if isinstance(value, Mapping):
        raise ValueError(f"a table is not allowed here; write a list of strings, such as '{EXAMPLE}'")  # noqa: TRY004 (pydantic)
    lines = value if isinstance(value, list | tuple) else str(value).split(";")
    return tuple(_read_rule(str(line)) for line in lines if str(line).strip())


def _read_rule(line: str) -> ClaimRule:
    who, arrow, roles = line.rpartition(ARROW)
    claim, equals, wanted = who.strip().partition("=")
    if not (arrow and equals and claim.strip() and wanted.strip() and roles.split()):
        raise ValueError(f"'{line.strip()}' is not CLAIM=VALUE -> ROLES, such as '{EXAMPLE}'")
    return ClaimRule(claim.strip(), wanted.strip(), tuple(roles.split()))
