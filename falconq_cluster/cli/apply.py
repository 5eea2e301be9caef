"""`falconq apply`: topics and consumers as a file.

Rules:
- The changes are shown before they are made, and nothing is ever deleted.
- Only settings that the file names are compared and changed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
import yaml

from falconq_cluster.cli.common import (
    EXIT_NOTHING,
    EXIT_USAGE,
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Url,
    asking,
    line,
    stop,
    sure,
)

if TYPE_CHECKING:
    from falconq_cluster.client import Client

FIELDS = frozenset({"topics"})


@dataclass(frozen=True, slots=True)
class Change:
    """A topic, or one of its consumers, that is not as the file says."""

    topic: str
    consumer: str | None
    is_new: bool
    settings: dict[str, Any]
    before: dict[str, Any]

    @property
    def name(self) -> str:
        return f"topic {self.topic}" if self.consumer is None else f"consumer {self.topic}/{self.consumer}"

    def __str__(self) -> str:
        rows = [f"{'+' if self.is_new else '~'} {self.name}"]
        for key, value in self.settings.items():
            old = "" if self.is_new else f"{msgspec.json.encode(self.before.get(key)).decode()} -> "
            rows.append(f"    {key}: {old}{msgspec.json.encode(value).decode()}")
        return "\n".join(rows)


def apply(
    file: Annotated[Path, typer.Option("--file", "-f", exists=True, dir_okay=False, help="YAML file with topics.")],
    *,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show changes only; exit code 1 if there are any.")
    ] = False,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Create and change topics and consumers as a file says, after showing what would change."""
    wanted = read(file)
    with asking(url, timeout) as client:
        changes = list(_changes(client, wanted))
        if as_json:
            line([{"topic": each.topic, "consumer": each.consumer, "new": each.is_new, "settings": each.settings}
                  for each in changes])  # fmt: skip
        else:
            typer.echo("\n".join(str(each) for each in changes) or "nothing is to be changed")
        if dry_run:
            raise typer.Exit(EXIT_NOTHING if changes else 0)
        if changes:
            sure("Make these changes?", yes=yes)
        _make(client, changes)


def _make(client: Client, changes: list[Change]) -> None:
    """One after the other; if one fails, says how far it came. Raises: ProblemError."""
    from falconq_cluster.client.errors import ProblemError  # noqa: PLC0415 (as in `asking`)

    for made_count, each in enumerate(changes):
        try:
            if each.consumer is None:
                client.put_topic(each.topic, each.settings)
            else:
                client.put_consumer(each.topic, each.consumer, each.settings)
        except ProblemError:
            typer.echo(f"made {made_count} of {len(changes)} changes, and stopped at {each.name}", err=True)
            raise


def read(file: Path) -> dict[str, dict[str, Any]]:
    """Topic -> its settings, among them `consumers`. Raises: typer.Exit."""
    try:
        found = yaml.safe_load(file.read_text())
    except yaml.YAMLError as error:
        raise stop(f"{file} is no YAML: {error}", EXIT_USAGE) from error
    if not isinstance(found, dict) or found.keys() != FIELDS or not isinstance(found["topics"], dict):
        raise stop(f"{file} has to have 'topics', with a name and settings for each, and nothing else", EXIT_USAGE)
    topics = {str(name): settings or {} for name, settings in found["topics"].items()}
    for name, settings in topics.items():
        if not isinstance(settings, dict) or not isinstance(settings.get("consumers") or {}, dict):
            raise stop(f"{file}: the settings of {name} and its consumers are names with values", EXIT_USAGE)
    return topics


def _changes(client: Client, wanted: dict[str, dict[str, Any]]) -> Iterator[Change]:
    from falconq_cluster.client.errors import ConsumerNotFound, TopicNotFound  # noqa: PLC0415 (as in `asking`)

    for name, given in wanted.items():
        settings = {key: value for key, value in given.items() if key != "consumers"}
        before: dict[str, Any] | None = None
        with contextlib.suppress(TopicNotFound):
            before = client.topic(name).settings
        yield from _change(name, None, settings, before)
        for consumer, values in (given.get("consumers") or {}).items():
            has: dict[str, Any] | None = None
            with contextlib.suppress(ConsumerNotFound):
                has = None if before is None else msgspec.to_builtins(client.consumer(name, str(consumer)))
            yield from _change(name, str(consumer), values or {}, has)


def _change(
    topic: str, consumer: str | None, settings: dict[str, Any], before: dict[str, Any] | None
) -> Iterator[Change]:
    """Nothing, if all is as it should be."""
    old = before or {}
    other = {key: value for key, value in settings.items() if before is None or not _is_same(key, old.get(key), value)}
    if other or before is None:
        yield Change(topic, consumer, before is None, other, old)


def _is_same(name: str, old: object, new: object) -> bool:
    """An object may leave out its defaults, so objects are compared as a node reads them."""
    from falconq_cluster.gateway.parsing.topic_settings import mean_the_same  # noqa: PLC0415 (as in `asking`)

    return old == new or (isinstance(new, dict) and mean_the_same(name, old or {}, new))
