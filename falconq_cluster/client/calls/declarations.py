"""The call that has a node plan, check and apply a declaration."""

from collections.abc import Sequence
from typing import Any

import msgspec

from falconq_cluster.client.calls.building import JSON, body, path, reads
from falconq_cluster.client.connections.exchange import Call

_BYTES_PER_S = 5000
"""A node gets a further second for this many bytes of a declaration, which it must compare with the cluster."""
_CHANGE_S = 0.1
"""A node gets this much further time for each change that it is to make."""
_WAIT_S_MAX = 600


class Document(msgspec.Struct, frozen=True):
    """Something that was read from a file or a mapping."""

    content: Any
    source: str = ""
    """What errors and warnings call it."""


class Declaration(msgspec.Struct, frozen=True):
    documents: Sequence[Document]
    topic_defaults: Document | None = None
    """New topics get these defaults in place of those of the nodes."""


class Change(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """A topic, consumer, schedule or SQS queue that differs from the declaration."""

    topic: str
    consumer: str | None
    queue: str | None = None
    schedule: str | None = None
    new: bool
    deleted: bool = False
    left_out: bool = False
    settings: msgspec.Raw
    """They stay JSON, so that the numbers in a schedule's message keep their digits."""
    name: str = ""
    lines: tuple[str, ...] = ()

    def as_json(self) -> bytes:
        """Returns the change as `falconq apply --json` prints it."""
        return msgspec.json.encode(msgspec.structs.replace(self, name="", lines=()))


class Applied(msgspec.Struct, frozen=True):
    changes: list[Change]
    warnings: list[str]


_read = reads(Applied)


def apply(declaration: Declaration, only: Sequence[str], *, dry_run: bool, allow_drop: bool) -> Call[Applied]:
    """Checks all changes, and makes those that `only` names."""
    data = body(documents=declaration.documents, topicDefaults=declaration.topic_defaults, only=only)
    wait_s = min(len(data) / _BYTES_PER_S + len(only) * _CHANGE_S, _WAIT_S_MAX)
    target = path("v1", "apply", dryRun=dry_run, allowDrop=allow_drop, waitMs=int(wait_s * 1000))
    return Call("POST", target, _read, data, JSON, wait_s=wait_s)
