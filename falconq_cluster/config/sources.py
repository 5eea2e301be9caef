"""Sources of settings, and how their values are read.

Rules:
- Flags override `FALCONQ_…` variables, which override the `--config` file.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, TypeVar

from pydantic import AfterValidator, PlainValidator, ValidationError
from pydantic_settings import BaseSettings, NoDecode, PydanticBaseSettingsSource, SettingsConfigDict
from pydantic_settings.sources import InitSettingsSource, TomlConfigSettingsSource

from falconq_cluster.config.addresses import Address, check_name, parse_peers
from falconq_cluster.config.hosts import read_hosts, read_origins
from falconq_cluster.config.jwt import ClaimRule, read_rules
from falconq_cluster.config.problems import describe_problems
from falconq_cluster.errors import ConfigurationError

ENVIRONMENT_PREFIX = "FALCONQ_"


def _read_address(value: object) -> Address:
    return value if isinstance(value, Address) else Address.parse(str(value))


def _read_peers(value: object) -> dict[str, Address]:
    if isinstance(value, Mapping):
        return parse_peers(",".join(f"{name}={address}" for name, address in value.items()))
    return parse_peers(str(value))


def _check_url(value: str) -> str:
    if value and not value.startswith(("http://", "https://")):
        raise ValueError("write a URL that begins with http:// or https://")
    return value


AddressField = Annotated[Address, NoDecode, PlainValidator(_read_address)]
PeersField = Annotated[dict[str, Address], NoDecode, PlainValidator(_read_peers)]
HostsField = Annotated[tuple[str, ...], NoDecode, PlainValidator(read_hosts)]
OriginsField = Annotated[tuple[str, ...], NoDecode, PlainValidator(read_origins)]
RulesField = Annotated[tuple[ClaimRule, ...], NoDecode, PlainValidator(read_rules)]
NameField = Annotated[str, AfterValidator(check_name)]
UrlField = Annotated[str, AfterValidator(_check_url)]


class FromAllSources(BaseSettings):
    """Reads flags, then the environment, then the file that either of them names."""

    model_config = SettingsConfigDict(env_prefix=ENVIRONMENT_PREFIX, extra="forbid", frozen=True)

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003 (its place in the library's call)
        file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        assert isinstance(init_settings, InitSettingsSource)
        path = init_settings.init_kwargs.get("config") or os.environ.get(f"{ENVIRONMENT_PREFIX}CONFIG")
        if path is None:
            return init_settings, env_settings
        return init_settings, env_settings, TomlConfigSettingsSource(settings_cls, Path(str(path)))


_Read = TypeVar("_Read", bound=FromAllSources)


def load_from_all_sources(kind: type[_Read], flags: Mapping[str, object] | None) -> _Read:
    """Raises: ConfigurationError, with a sentence for each problem."""
    given: dict[str, Any] = {name: value for name, value in (flags or {}).items() if value is not None}
    config = given.get("config") or os.environ.get(f"{ENVIRONMENT_PREFIX}CONFIG")
    names = {name: f"{ENVIRONMENT_PREFIX}{name.upper()}" for name in kind.model_fields}
    if config is not None and not Path(str(config)).is_file():
        raise ConfigurationError(f"config names {config}, which is not a file")
    try:
        return kind(**given)
    except ValidationError as error:
        text = describe_problems(error, kind.model_fields, given, {n: v for n, v in names.items() if v in os.environ})
        raise ConfigurationError(text) from error
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"config names {config}, which is not UTF-8 text: write TOML into it") from error
    except OSError as error:
        raise ConfigurationError(f"config names {config}, which can't be read: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"{config} is not TOML: {error}") from error
