"""Parses names and network addresses. Every error quotes the refused value."""

import ipaddress
import re
from dataclasses import dataclass

NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,199}", re.ASCII)
"""Names of topics, consumers and nodes match this pattern."""
NAME_RULE = "use 1 to 200 of A-Z a-z 0-9 . _ - and do not start with . or -"


@dataclass(frozen=True, slots=True)
class Address:
    """A host (name, IPv4 or IPv6 without brackets) and a port; port 0 lets the system choose when listening."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Reads `HOST:PORT` or `[IPV6]:PORT`. Raises ValueError."""
        host, colon, port = text.strip().rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise ValueError(f"'{text}' has several colons; write an IPv6 address as [::1]:8080")
        if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:  # noqa: PLR2004
            raise ValueError(f"'{text}' is not HOST:PORT, for example 127.0.0.1:8080")
        return cls(host, int(port))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. Any host name but localhost counts as public."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    @property
    def is_wildcard(self) -> bool:
        """Whether the address means all interfaces, in which case it can't be given to others."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def check_name(name: str) -> str:
    """Returns the name if it is valid. Raises ValueError."""
    if NAME_PATTERN.fullmatch(name) is None:
        raise ValueError(f"'{name}' is not a name: {NAME_RULE}")
    return name
