"""Has a node apply a declaration, for `Client.apply` and `falconq apply`.

The first request only plans and checks, and the second makes the planned changes. So a person can confirm them in
between, and the list of changes is complete even if the second request has to be retried.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import Any

import msgspec

from falconq_cluster.client.calls import declarations
from falconq_cluster.client.calls.building import Ask
from falconq_cluster.client.calls.declarations import Change, Declaration, Document
from falconq_cluster.client.declarations.topic_files import read_mapping, read_topic_file
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.log import log
from falconq_cluster.common.text import decode

DeclarationSource = str | PathLike[str] | Mapping[str, Any] | Sequence[str | PathLike[str] | Mapping[str, Any]]
"""The path of a YAML file, a mapping of the same shape, or a list of those."""


class Applier:
    """Sends one declaration. Its methods raise ValueError for a mistake, before any change, or else ProblemError."""

    def __init__(self, ask: Ask, declaration: Declaration, warn: Callable[[str], object], *, allow_drop: bool) -> None:
        self._ask = ask
        self._declaration = declaration
        self._warn = warn
        self._allow_drop = allow_drop
        self._earlier_warnings: set[str] = set()

    def plan(self, *, dry_run: bool) -> list[Change]:
        """Returns the changes, and makes none. A dry run only warns of a missing role."""
        return self._send([], dry_run=dry_run)

    def make(self, names: Sequence[str]) -> int:
        """Makes these planned changes, and returns how many of them are now in force."""
        changes = self._send(names, dry_run=False)
        left_out = {each.name for each in changes if each.left_out}.difference(names_to_make(changes))
        return len(set(names) - left_out)

    def _send(self, names: Sequence[str], *, dry_run: bool) -> list[Change]:
        call = declarations.apply(self._declaration, names, dry_run=dry_run, allow_drop=self._allow_drop)
        try:
            applied = self._ask(call)
        except ProblemError as error:
            warnings: Any = error.details.pop("warnings", [])
            self._pass_on(warnings)
            if error.details.get("field") == "documents":
                raise ValueError(error.message) from None
            raise
        self._pass_on(applied.warnings)
        return applied.changes

    def _pass_on(self, warnings: list[str]) -> None:
        for warning in warnings:
            if warning not in self._earlier_warnings:
                self._warn(warning)
        self._earlier_warnings.update(warnings)


def names_to_make(changes: Iterable[Change]) -> list[str]:
    """Returns the names of the changes that are not left out."""
    return [each.name for each in changes if not each.left_out]


def apply_declaration(ask: Ask, source: DeclarationSource, *, dry_run: bool, allow_drop: bool) -> list[dict[str, Any]]:
    """Takes both steps without asking, as `Client.apply` describes it."""
    applier = Applier(ask, Declaration(_documents_of(source)), log.warning, allow_drop=allow_drop)
    changes = applier.plan(dry_run=dry_run)
    names = names_to_make(changes)
    if names and not dry_run:
        applier.make(names)
    return [msgspec.json.decode(each.as_json()) for each in changes]


def _documents_of(source: DeclarationSource) -> list[Document]:
    if isinstance(source, Mapping):
        return [read_mapping(source)]
    if isinstance(source, str | PathLike):
        text = decode(Path(source).read_bytes(), str(source))
        return read_topic_file(text, str(source), log.warning)
    return [document for each in source for document in _documents_of(each)]
