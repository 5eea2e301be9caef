"""The protocol awsQuery: parameters are a form with dotted, numbered names, and results are XML.

A service describes its parameters once, as the structs that the JSON protocol decodes, and its results as the same
dictionaries. A `Vocabulary` says how this protocol spells their lists and maps.
"""

import re
from base64 import b64encode
from binascii import a2b_qp
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import msgspec
from msgspec import inspect

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.sqs.protocol.errors import MALFORMED_QUERY, MISSING_ACTION, AwsError, ErrorType, invalid

CONTENT_TYPE = "text/xml"
FORM_TYPE = "application/x-www-form-urlencoded"
FIELDS_MAX = 5_000
NOT_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Matches a character that XML 1.0 can't carry, not even escaped. No result may contain one."""

_BROKEN_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")
_POSITION = re.compile(r"[0-9]{1,9}")

Form = dict[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Vocabulary:
    """The names that one service uses in forms and XML."""

    namespace: str
    items: Mapping[str, str]
    """Maps a list or map parameter to the name of its items, such as `Tags` to `Tag`. `{}` stands for the action."""
    keys: Mapping[str, str]
    """Maps a map parameter to the name of its keys, such as `Tags` to `Key`."""

    def item(self, member: str, action: str) -> str:
        return self.items.get(member, member).format(action)


def split_form(data: bytes) -> list[tuple[bytes, bytes]]:
    """Returns the decoded names and values of a form or query string, in order. Raises: AwsError."""
    if data.count(b"&") >= FIELDS_MAX:
        raise invalid(f"the request has more than {FIELDS_MAX} parameters")
    if b"%" in data and _BROKEN_ESCAPE.search(data):
        raise AwsError(MALFORMED_QUERY, "a percent sign in the form is not followed by two hexadecimal digits")
    fields = (field.partition(b"=") for field in data.replace(b"+", b" ").split(b"&") if field)
    return [(_unquoted(name), _unquoted(value)) for name, _, value in fields]


def _unquoted(text: bytes) -> bytes:
    # Decode the percent escapes as quoted-printable, which uses `=` in place of `%`, because that decoder is 30 times
    # as fast as `urllib`'s.
    return a2b_qp(text.replace(b"=", b"=3D").replace(b"%", b"=")) if b"%" in text else text


def read_form(data: bytes) -> Form:
    """Decodes a form or query string. Raises: AwsError, also if a name has two different values.

    The same value may come twice, because a client may name its action in both the query string and the body.
    """
    try:
        fields = [(name.decode(), value.decode(errors="surrogatepass")) for name, value in split_form(data)]
    except UnicodeDecodeError as error:
        raise AwsError(MALFORMED_QUERY, "the form is not UTF-8") from error
    form: Form = {}
    for name, value in fields:
        if form.setdefault(name, value) != value:
            raise invalid(f"the parameter {quoted(name)} appears more than once; give it one value")
    return form


def read_parameters[T: msgspec.Struct](form: Form, shape: type[T], action: str, vocabulary: Vocabulary) -> T:
    """Builds the struct from a form. Unknown names are ignored, as by AWS. Raises: AwsError."""
    try:
        return msgspec.convert(_Reader(action, vocabulary).read(_type_of(shape), form, ""), shape)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise invalid(f"a parameter has the wrong type: {quoted(str(error))}") from error


@cache
def _type_of(shape: type[Any]) -> inspect.Type:
    return inspect.type_info(shape)


@dataclass(frozen=True, slots=True)
class _Reader:
    """Turns a flat form into nested values. It follows the parameters' types, which limits the depth of nesting."""

    action: str
    vocabulary: Vocabulary

    def read(self, kind: inspect.Type, form: Form, member: str) -> object:
        """Returns the value of the parameter `member`, of the type `kind`.

        `form` has only the fields of that parameter, with its prefix removed. For example, `Tag.1.Key` appears as
        `1.Key`, and a plain value is under the name "".
        """
        if isinstance(kind, inspect.UnionType):
            kind = kind.types[0]
        if isinstance(kind, inspect.StructType):
            return self._members(kind, _grouped(form))
        if isinstance(kind, inspect.ListType):
            return [self.read(kind.item_type, item, member) for item in _items(form)]
        if isinstance(kind, inspect.DictType):
            key, entries = self.vocabulary.keys[member], map(_grouped, _items(form))
            return {
                entry.get(key, {}).get("", ""): self.read(kind.value_type, entry.get("Value", {}), member)
                for entry in entries
            }
        text = form.get("", "")
        if not isinstance(kind, inspect.IntType):
            return text
        if not _INTEGER.fullmatch(text):
            raise invalid(f"{member} is {quoted(text)}, which is not an integer")
        return int(text)

    def _members(self, kind: inspect.StructType, groups: dict[str, Form]) -> dict[str, object]:
        members = {}
        for field in kind.fields:
            name = field.encode_name
            group = groups.get(self.vocabulary.item(name, self.action)) or groups.get(name)
            if group is not None:
                members[name] = self.read(field.type, group, name)
        return members


def _grouped(form: Form) -> dict[str, Form]:
    """Groups the fields by the first part of their names."""
    groups: dict[str, Form] = {}
    for name, value in form.items():
        first, _, rest = name.partition(".")
        groups.setdefault(first, {})[rest] = value
    return groups


def _items(form: Form) -> list[Form]:
    """Returns the items of a list or map, ordered by their numbers. A single item needs no number."""
    groups = _grouped(form)
    for wrapper in ("member", "entry"):
        if wrapper in groups:
            groups = _grouped(groups[wrapper])
    positions = sorted(filter(_POSITION.fullmatch, groups), key=int)
    if positions:
        return [groups[position] for position in positions]
    return [] if form == {"": ""} else [form]


def write_result(action: str, result: Mapping[str, object] | None, request_id: str, vocabulary: Vocabulary) -> bytes:
    """Returns the response's XML. `result` is None for an action that has none."""
    parts = [f'<?xml version="1.0"?><{action}Response xmlns="{vocabulary.namespace}">']
    if result is not None:
        _write(parts, f"{action}Result", result, action, vocabulary)
    parts.append(f"<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata></{action}Response>")
    return "".join(parts).encode()


def _write(parts: list[str], element: str, value: object, action: str, vocabulary: Vocabulary) -> None:
    if not isinstance(value, dict):
        parts.append(f"<{element}>{_text(value)}</{element}>")
        return
    if not value:
        parts.append(f"<{element}/>")
        return
    parts.append(f"<{element}>")
    for member, own in value.items():
        items = own if isinstance(own, list) else (own,)
        if key := vocabulary.keys.get(member):
            items = [{key: name, "Value": item} for name, item in own.items()]
        for item in items:
            _write(parts, vocabulary.item(member, action), item, action, vocabulary)
    parts.append(f"</{element}>")


def _text(value: object) -> str:
    if isinstance(value, str):
        # An XML parser would turn a literal carriage return into a line feed.
        return value.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;").replace("\r", "&#xD;")
    return b64encode(value).decode() if isinstance(value, bytes) else str(value).lower()


def write_error(kind: ErrorType, message: str, request_id: str, vocabulary: Vocabulary) -> bytes:
    text = _text(NOT_XML.sub("\ufffd", message))
    if kind is MISSING_ACTION:
        return f"<{kind.code}><Message>{text}</Message></{kind.code}>".encode()
    return (
        f'<?xml version="1.0"?><ErrorResponse xmlns="{vocabulary.namespace}"><Error><Type>{kind.fault}</Type>'
        f"<Code>{kind.code}</Code><Message>{text}</Message><Detail/></Error>"
        f"<RequestId>{request_id}</RequestId></ErrorResponse>"
    ).encode()
