"""Finds the address of the local node for `falconq ready` and `falconq may-stop`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from pydantic_settings import SettingsConfigDict

from falconq_cluster.config.addresses import Address
from falconq_cluster.config.sources import AddressField, FromAllSources, load_from_all_sources


class ProbeSettings(FromAllSources):
    """The settings that locate a node; the others are ignored, even if invalid."""

    model_config = SettingsConfigDict(extra="ignore")

    config: Path | None = None
    http_address: AddressField = Address("127.0.0.1", 8080)
    http_cert_file: Path | None = None


def load_probe_settings(flags: Mapping[str, object] | None = None) -> ProbeSettings:
    """Reads only the settings that locate the node. Raises ConfigurationError."""
    return load_from_all_sources(ProbeSettings, flags)
