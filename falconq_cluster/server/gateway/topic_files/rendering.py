"""Shows a declaration's changes, for programs and for people."""

from typing import Annotated, Any

import msgspec

from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.gateway.topic_files.queues import shown
from falconq_cluster.server.gateway.topic_files.wanted import Change


class ChangeAnswer(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A topic, consumer, schedule or SQS queue that differs from the declaration."""

    topic: Annotated[str, describe("Topic name.")]
    consumer: Annotated[str | None, describe("Consumer name; null unless it is a consumer.")]
    queue: Annotated[str | msgspec.UnsetType, describe("Present if it is an SQS queue.")] = msgspec.UNSET
    schedule: Annotated[str | msgspec.UnsetType, describe("Present if it is a schedule.")] = msgspec.UNSET
    new: Annotated[bool, describe("Whether it did not exist.")]
    deleted: Annotated[bool | msgspec.UnsetType, describe("Present if it is a schedule that its set has dropped.")] = (
        msgspec.UNSET
    )
    left_out: Annotated[
        bool | msgspec.UnsetType, describe("Present if the change could drop unfinished messages, and so is not made.")
    ] = msgspec.UNSET
    settings: Annotated[dict[str, Any], describe("The settings that differ, with their new values.")]
    name: Annotated[str, describe("What errors, warnings and `only` call it.")]
    lines: Annotated[list[str], describe("The change with its old and new values, as `falconq apply` prints it.")]


def shown_change(change: Change) -> ChangeAnswer:
    wanted = change.wanted
    return ChangeAnswer(
        topic=wanted.topic,
        consumer=wanted.consumer,
        queue=wanted.queue or msgspec.UNSET,
        schedule=wanted.schedule or msgspec.UNSET,
        new=change.before is None,
        deleted=change.is_deletion or msgspec.UNSET,
        left_out=change.at_risk_count > 0 or msgspec.UNSET,
        settings=change.settings,
        name=wanted.name,
        lines=[_heading(change), *(_line(change, name) for name in change.settings)],
    )


def _heading(change: Change) -> str:
    name = change.wanted.name
    if change.at_risk_count:
        return f"! {name} (left out)"
    if change.is_deletion:
        return f"- {name}"
    return f"+ {name}" if change.before is None else f"~ {name}"


def _line(change: Change, name: str) -> str:
    new = _text(change, name, change.settings[name])
    if change.before is None:
        return f"    {name}: {new}"
    return f"    {name}: {_text(change, name, change.before.get(name))} -> {new}"


def _text(change: Change, name: str, value: object) -> str:
    if change.wanted.queue is not None:
        value = shown(name, value)
    return msgspec.json.encode(value).decode()
