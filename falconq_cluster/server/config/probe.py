"""Reads the settings of the local node, for commands that run beside it."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import SecretStr
from pydantic_settings import SettingsConfigDict

from falconq_cluster.common.addresses import Address
from falconq_cluster.server.config.secret import read_secrets
from falconq_cluster.server.config.sources import AddressField, FromAllSources, load_from_all_sources


class ProbeSettings(FromAllSources):
    """The settings that locate a node; the others are ignored, even if invalid."""

    model_config = SettingsConfigDict(extra="ignore")

    config: Path | None = None
    http_address: AddressField = Address("127.0.0.1", 8080)
    http_cert_file: Path | None = None


class AccessSettings(ProbeSettings):
    """The settings that a command needs to operate the node."""

    http_advertise: AddressField | None = None
    admin_address: AddressField | None = None
    raft_ca_file: Path | None = None
    admin_token: SecretStr = SecretStr("")
    admin_token_file: Path | None = None

    @property
    def urls(self) -> list[str]:
        """The candidates for the port that serves every route, the best first.

        Loopback needs no DNS, which may give a restarted pod's old address. But a certificate may lack `localhost`.
        """
        address = self.admin_address or self.http_address
        has_tls = self.http_cert_file is not None
        if not address.is_wildcard:
            hosts = [address.host]
        elif has_tls:
            hosts = ["localhost", *([self.http_advertise.host] if self.http_advertise else [])]
        else:
            hosts = ["::1" if ":" in address.host else "127.0.0.1"]
        return [f"{'https' if has_tls else 'http'}://{Address(host, address.port)}" for host in hosts]

    def read_admin_token(self) -> str | None:
        """Returns the admin token, or the first of two during a rotation. Raises ValueError."""
        return next(iter(read_secrets("admin_token", self.admin_token.get_secret_value(), self.admin_token_file)), None)


def load_probe_settings(flags: Mapping[str, object] | None = None) -> ProbeSettings:
    """Reads only the settings that locate the node. Raises ConfigurationError."""
    return load_from_all_sources(ProbeSettings, flags)


def load_access_settings() -> AccessSettings:
    """Reads only the settings that a command needs to operate the node. Raises ConfigurationError."""
    return load_from_all_sources(AccessSettings, None)
