"""Reads settings from flags, `FALCONQ_…` variables and the `--config` file, in that order of precedence.

All sources accept the same spellings: units for durations and sizes, `~` in paths, and choices in any case. White space
around a value is ignored, such as the carriage return that a shell keeps from a file with Windows line endings.
"""

import json
import os
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import AfterValidator, BeforeValidator, PlainValidator, ValidationError, ValidationInfo, field_validator
from pydantic_settings import BaseSettings, NoDecode, PydanticBaseSettingsSource, SettingsConfigDict
from pydantic_settings.sources import InitSettingsSource

from falconq_cluster.common import environment
from falconq_cluster.common.addresses import Address, check_name
from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.common.text import EncodingError, read_text
from falconq_cluster.common.units import parse_duration_ms, parse_size
from falconq_cluster.server.config.hosts import read_hosts, read_origins
from falconq_cluster.server.config.jwt import ClaimRule, read_rules
from falconq_cluster.server.config.peers import parse_peers
from falconq_cluster.server.config.problems import describe_problems


def _read_address(value: object) -> Address:
    return value if isinstance(value, Address) else Address.parse(str(value))


def _read_addresses(value: object) -> tuple[Address, ...]:
    parts = value if isinstance(value, list | tuple) else str(value).split(",")
    return tuple(_read_address(part) for part in parts if str(part).strip())


def _read_peers(value: object) -> dict[str, Address]:
    if isinstance(value, Mapping):
        return parse_peers(",".join(f"{name}={address}" for name, address in value.items()))
    return parse_peers(",".join(map(str, value)) if isinstance(value, list | tuple) else str(value))


def _table_as_json(value: object) -> object:
    return json.dumps(value, default=str) if isinstance(value, Mapping) else value


def read_path(text: str) -> Path:
    """Returns the path without surrounding white space and with `~` expanded.

    A path that exists exactly as written stays as it is: a node must not leave its data behind in a folder named `~`.
    """
    if os.path.lexists(text):
        return Path(text)
    return Path(os.path.expanduser(text.strip()))  # noqa: PTH111 (Path.expanduser raises for an unknown user)


def unit_of(setting: str) -> Literal["duration", "size"] | None:
    """Returns what a numeric setting measures, judging by its name."""
    words = setting.split("_")
    return "duration" if "ms" in words else "size" if "bytes" in words else None


def _check_url(value: str) -> str:
    if value and not value.startswith(("http://", "https://")):
        raise ValueError("write a URL that begins with http:// or https://")
    return value


AddressField = Annotated[Address, NoDecode, PlainValidator(_read_address)]
AddressesField = Annotated[tuple[Address, ...], NoDecode, PlainValidator(_read_addresses)]
PeersField = Annotated[dict[str, Address], NoDecode, PlainValidator(_read_peers)]
HostsField = Annotated[tuple[str, ...], NoDecode, PlainValidator(read_hosts)]
OriginsField = Annotated[tuple[str, ...], NoDecode, PlainValidator(read_origins)]
RulesField = Annotated[tuple[ClaimRule, ...], NoDecode, PlainValidator(read_rules)]
NameField = Annotated[str, AfterValidator(check_name)]
TableField = Annotated[str, BeforeValidator(_table_as_json)]
"""Text that a higher layer reads. A table of the config file becomes JSON."""
UrlField = Annotated[str, AfterValidator(_check_url)]


class FromAllSources(BaseSettings):
    """Reads flags, then the environment, then the config file that one of them names."""

    model_config = SettingsConfigDict(env_prefix=environment.PREFIX, extra="forbid", frozen=True)

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003 (the library passes it)
        file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        assert isinstance(init_settings, InitSettingsSource)
        path = init_settings.init_kwargs.get("config") or os.environ.get(f"{environment.PREFIX}CONFIG")
        in_file = {} if path is None else _read_file(read_path(str(path)))
        return init_settings, env_settings, InitSettingsSource(settings_cls, in_file)

    @field_validator("*", mode="before")
    @classmethod
    def _normalize(cls, value: object, info: ValidationInfo) -> object:
        name = info.field_name or ""
        kind = cls.model_fields[name].annotation
        if kind is int and isinstance(value, bool):
            raise ValueError("write a number")
        if not isinstance(value, str):
            return value
        if Path in (kind, *get_args(kind)):
            return read_path(value)
        if get_origin(kind) is Literal:
            return value.strip().lower()
        if kind is int and (unit := unit_of(name)):
            return parse_duration_ms(value) if unit == "duration" else parse_size(value)
        return value.strip()


def _read_file(path: Path) -> dict[str, Any]:
    if not path.is_file():
        raise ConfigurationError(f"the config file {path} does not exist or is not a file")
    try:
        return tomllib.loads(read_text(path))
    except EncodingError as error:
        raise ConfigurationError(f"the config file {error}") from error
    except OSError as error:
        raise ConfigurationError(f"the config file {path} can't be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise ConfigurationError(f"the config file {path} is not valid TOML: {error}") from error


def load_from_all_sources[Read: FromAllSources](kind: type[Read], flags: Mapping[str, object] | None) -> Read:
    """Returns the validated settings. Raises ConfigurationError with a sentence for each problem."""
    given: dict[str, Any] = {name: value for name, value in (flags or {}).items() if value is not None}
    names = {name: f"{environment.PREFIX}{name.upper()}" for name in kind.model_fields}
    try:
        return kind(**given)
    except ValidationError as error:
        text = describe_problems(error, kind.model_fields, given, {n: v for n, v in names.items() if v in os.environ})
        raise ConfigurationError(text) from error
