"""Loads the implementation of `Client.apply`, which is large and needs further libraries, only when it is used."""

from collections.abc import Mapping, Sequence
from os import PathLike
from typing import Any

from falconq_cluster.client.calls.building import Ask

DeclarationSource = str | PathLike[str] | Mapping[str, Any] | Sequence[str | PathLike[str] | Mapping[str, Any]]
"""The path of a YAML file, a mapping of the same shape, or a list of those."""


def apply_declaration(ask: Ask, source: DeclarationSource, *, dry_run: bool, allow_drop: bool) -> list[dict[str, Any]]:
    try:
        from falconq_cluster.declarations.applying import apply  # noqa: PLC0415 (see above)
    except ModuleNotFoundError as error:
        error.add_note("Install the client with its extra `apply`.")
        raise
    return apply(ask, source, dry_run=dry_run, allow_drop=allow_drop)
