"""Reads a topic file, or a mapping of the same shape, into the documents that a node validates."""

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any

import msgspec

from falconq_cluster.client.calls.declarations import Document
from falconq_cluster.client.calls.messages import encode_message, new_message
from falconq_cluster.client.calls.values import milliseconds, rfc3339
from falconq_cluster.common.mappings import is_in_message


def read_topic_file(text: str, source: str, warn: Callable[[str], object]) -> list[Document]:
    """Raises: ValueError, with the line, if the text is not valid YAML."""
    try:
        from falconq_cluster.client.declarations.yaml_documents import read_documents  # noqa: PLC0415 (PyYAML is optional)
    except ModuleNotFoundError as error:
        error.add_note("Install the client with its extra `apply`.")
        raise
    documents = read_documents(text, source, warn)
    if not documents:
        return [Document(None, source)]
    if len(documents) == 1:
        return [Document(documents[0][1], source)]
    return [Document(value, f"{source} (the document at line {line})") for line, value in documents]


def read_mapping(mapping: Mapping[str, Any]) -> Document:
    """Raises: TypeError for a value that no file could have; ValueError for a message that JSON can't have."""
    return Document(_as_typed(mapping, ()))


def _as_typed(value: object, path: tuple[str, ...]) -> Any:
    """Returns a Python value as `read_documents` returns it from a file, so that both mean the same."""
    if is_in_message(path):
        return msgspec.json.decode(encode_message(new_message(value)), type=dict[str, msgspec.Raw])["message"]
    match value:
        case None | str():
            return value
        case Mapping():
            return {str(name): _as_typed(each, (*path, str(name))) for name, each in value.items()}
        case list() | tuple():
            return [_as_typed(each, path) for each in value]
        case bool() | int() | float():
            return str(value).lower()
        case timedelta():
            return f"{milliseconds(value)}ms"
        case datetime():
            return rfc3339(value)
        case _:
            raise TypeError(f"{'.'.join(path)} can't be a {type(value).__name__}; use text, a number or a timedelta")
