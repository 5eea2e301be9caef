"""Describes invalid settings: which one is wrong, where it was set, and what to write instead."""

import difflib
import errno
import re
import socket
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

if TYPE_CHECKING:  # Commands use this module, and importing Pydantic would delay their start.
    from pydantic import ValidationError
    from pydantic.fields import FieldInfo

SECRETS = frozenset({"cluster_secret", "admin_token", "sqs_secret"})
"""These settings are never printed. They have no flags, because other users can read command lines."""

_SERVICE = re.compile(r"_SERVICE_HOST$|_SERVICE_PORT(_|$)|_PORT_[0-9]+_(TCP|UDP|SCTP)(_|$)")
_SERVICE_PORT = re.compile(r"(tcp|udp|sctp)://")
"""Kubernetes sets such variables for every service, including one that is named falconq."""


def describe_problems(
    error: ValidationError, fields: Mapping[str, FieldInfo], flags: Collection[str], variables: Mapping[str, str]
) -> str:
    """Returns a sentence per problem. `flags` and `variables` hold the settings that came from those sources."""
    sentences = []
    for problem in error.errors(include_url=False):
        name = str(problem["loc"][0]) if problem["loc"] else ""
        text = problem["msg"].removeprefix("Value error, ")
        if problem["type"] == "extra_forbidden":
            sentences.append(f"'{name}' is not a setting{suggestion(name.lower(), fields)}")
        elif name:
            shown = "" if name in SECRETS else f" = {problem['input']!r}"
            source = "--" + name.replace("_", "-") if name in flags else variables.get(name, "the config file")
            expected = "" if problem["type"] == "value_error" else expected_value(fields[name])
            sentences.append(f"{name}{shown} (from {source}): {f'write {expected}' if expected else text}")
        else:
            sentences.append(text)
    return "; ".join(sentences)


def expected_value(field: FieldInfo) -> str:
    """Describes the allowed values, such as "a whole number from 1 to 1000". The result is empty for free text."""
    kind: Any = field.annotation
    if get_origin(kind) is Literal:
        *others, last = get_args(kind)
        return f"{', '.join(others)} or {last}"
    if kind is bool:
        return "true or false"
    if kind is not int:
        return ""
    least = next((rule.ge for rule in field.metadata if hasattr(rule, "ge")), None)
    most = next((rule.le for rule in field.metadata if hasattr(rule, "le")), None)
    bounds = f" from {least} to {most}" if most is not None else f" of at least {least}" if least is not None else ""
    return f"a whole number{bounds}"


def unknown_variables(environment: Mapping[str, str], prefix: str, settings: Collection[str]) -> list[str]:
    """Returns a warning for each variable that has the prefix of a setting but is not one."""
    return [
        f"{name} is not a setting and is ignored{suggestion(name, [prefix + setting.upper() for setting in settings])}"
        for name, value in sorted(environment.items())
        if name.startswith(prefix)
        and name.removeprefix(prefix).lower() not in settings
        and not _SERVICE.search(name)
        and not _SERVICE_PORT.match(value)
    ]


def doubts_of_size(member_count: int) -> list[str]:
    """Returns a warning for an even number of members, which tolerates no more failures than one member fewer."""
    if not member_count or member_count % 2:
        return []
    spare_count, fewer = (member_count - 1) // 2, member_count - 1
    text = f"a cluster of {member_count} members survives the loss of {spare_count}, just like a cluster of {fewer}"
    return [f"{text}: use {fewer} or {member_count + 1} members"]


def why_not_listening(setting: str, address: object, error: Exception) -> str:
    """Explains why a node can't listen on the address of a setting, and what to do."""
    text = getattr(error, "strerror", None) or str(error)
    if isinstance(error, socket.gaierror):
        text = "the name can't be resolved: write an address of this machine"
    elif isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
        text = "another program listens there: stop it, or choose another port"
    elif isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
        text = "this machine does not have the address: write one of its own, or 0.0.0.0 for all"
    elif isinstance(error, PermissionError):
        text = "this user may not listen there: choose a port above 1023"
    return f"{setting} is {address}: {text}"


def suggestion(name: str, known: Collection[str]) -> str:
    """Returns "; did you mean …?" with the closest known name, or an empty string."""
    found = difflib.get_close_matches(name, known, n=1)
    return f"; did you mean {found[0]}?" if found else ""
