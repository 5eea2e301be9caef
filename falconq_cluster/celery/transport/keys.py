"""Passes a task's key on to the tasks that Celery sends on its behalf.

Celery applies the options of `apply_async` to one message. The later steps of a chain, callbacks and the body of a
chord travel inside that message as signatures, so each gets the key as its own option before the message is encoded.
"""

from collections.abc import Mapping
from typing import Any

from celery import current_task

from falconq_cluster.tasks.queues import KEY_OPTION, key_of

FOLLOW_UPS = ("chain", "callbacks", "errbacks", "chord")
MEMBERS = {"chain": ("tasks",), "group": ("tasks",), "chord": ("header", "body")}
"""For each kind of composite signature, the keyword arguments that hold its members."""


def pass_key_on(body: Any, headers: dict[str, Any], properties: dict[str, Any], **_: Any) -> None:
    """Receives the signal `before_task_publish`."""
    if KEY_OPTION not in properties and KEY_OPTION not in headers and (key := _replaced_key(headers)) is not None:
        properties[KEY_OPTION] = key
    if (key := key_of(properties) or key_of(headers)) is None:
        return
    embedded = body if isinstance(body, dict) else body[2]  # Protocol 1 has a flat body.
    for name in FOLLOW_UPS:
        if embedded.get(name):
            embedded[name] = _with_key(embedded[name], key)


def _replaced_key(headers: Mapping[str, Any]) -> str | None:
    """Returns the key of the running task, if it is sending its replacement with `Task.replace`."""
    if current_task and headers.get("replaced_task_nesting", 0) > (current_task.request.replaced_task_nesting or 0):
        return key_of(current_task.request.headers or {})
    return None


def _with_key(signature: Any, key: object) -> Any:
    """Returns a copy of one or several signatures with the key added.

    The originals stay unchanged, because the caller may reuse them for another tenant.
    """
    if not isinstance(signature, Mapping):
        return [_with_key(each, key) for each in signature]
    options = {KEY_OPTION: key, **(signature.get("options") or {})}
    names = MEMBERS.get(signature.get("subtask_type") or "")
    if names is None:
        return {**signature, "options": options}
    # The key is set on each member. As an option of the composite signature, it would override the members' own keys.
    kwargs = signature["kwargs"]
    members = {name: _with_key(kwargs[name], options[KEY_OPTION]) for name in names if kwargs.get(name)}
    return {**signature, "kwargs": {**kwargs, **members}}
