"""Reads the YAML of a topic file without changing what was typed.

The file is read as a tree of nodes, not with `yaml.safe_load`, which would turn the names `010` and `on` into 8 and
True, read `5:00` as 300, and keep only the last of two equal keys. A setting stays text, because its name decides what
it means. A schedule's message has no such names, so its values get the types of YAML 1.2's core schema.
"""

import re
from collections.abc import Callable
from typing import Any

import msgspec
import yaml

from falconq_cluster.common.errors import quoted
from falconq_cluster.common.mappings import as_mapping, is_in_message

Path = tuple[str, ...]
Warn = Callable[[str], object]

_TAG = "tag:yaml.org,2002:"
_PLAIN = f"{_TAG}plain"
_MESSAGE_TAGS = frozenset({"plain", "str", "timestamp", "null", "bool", "int", "float", "seq", "map"})
_NULLS = frozenset({"", "~", "null", "Null", "NULL"})
_BOOLEANS = frozenset({"true", "True", "TRUE", "false", "False", "FALSE"})
_NUMBER = re.compile(r"(?:\+|(-))?(?=\.?[0-9])(0|[1-9][0-9]*)?(?:\.([0-9]*))?([eE][-+]?[0-9]+)?")
"""A decimal number. With a leading zero it is text, such as a postcode, which YAML's versions read as two numbers."""
_DOUBTFUL = re.compile(r"\+[0-9]+|[-+]?0(x[0-9a-fA-F_]+|o[0-7]+|b[01_]+)")
"""YAML reads these as numbers, but they are as likely to be a phone number or a hash."""
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_OLD_BOOLEAN = re.compile(r"yes|no|on|off", re.IGNORECASE)
_OF_PROGRAMS = frozenset({"None", "NaN", "Infinity", "-Infinity"})
"""Python prints these for values that are no text."""
_OLD_NUMBER = re.compile(r"(?=.*_)[-+]?(0|[1-9][0-9_]*)(\.[0-9_]*([eE][-+][0-9]+)?)?")
_WRONG_SPACE = re.compile(r"""(?: *|[^#"']*[:,{\[] *)\xa0""")
_NOT_FOR_YAML = re.compile(r"[\x7f-\xa0\u2028\u2029\ufeff\ufffe\uffff]")


class _Loader(yaml.SafeLoader):
    """Composes nodes by YAML 1.2, where PyYAML follows 1.1."""

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        """Marks a scalar without quotes or a tag, instead of guessing its type."""
        if kind is yaml.ScalarNode and implicit[0]:
            return _PLAIN
        return super().resolve(kind, value, implicit)  # type: ignore[no-untyped-call,unused-ignore]

    def compose_scalar_node(self, anchor: Any) -> yaml.ScalarNode:
        """Joins the two escapes with which JSON writes a character such as an emoji. PyYAML leaves them apart."""
        node = super().compose_scalar_node(anchor)
        try:
            node.value = node.value.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError as error:
            raise ValueError(f"line {_line(node)} has a \\u escape that is only half of a character") from error
        return node


def read_documents(text: str, source: str, warn: Warn) -> list[tuple[int, Any]]:
    """Returns the first line and the value of each document that is not empty. Raises: ValueError."""
    try:
        text = json_as_yaml(text) if _is_json(text) else text
        _check_spaces(text)
        found = [
            (_line(node), _value(node, (), lambda warning: warn(f"{source}: {warning}")))
            for node in yaml.compose_all(text, _Loader)
        ]
    except yaml.MarkedYAMLError as error:
        where = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        raise ValueError(f"{source} is not valid YAML: {where}{_explained(error)}") from error
    except yaml.YAMLError as error:
        raise ValueError(f"{source} is not valid YAML: {' '.join(str(error).split())}") from error
    except RecursionError as error:
        raise ValueError(f"{source} is nested too deeply, or has an alias that contains itself") from error
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from error
    return [(line, value) for line, value in found if value is not None]


def json_as_yaml(text: str) -> str:
    """Returns valid JSON, line for line, without the tabs and the other characters that PyYAML refuses or folds."""
    return _NOT_FOR_YAML.sub(lambda found: f"\\u{ord(found[0]):04x}", text).replace("\t", " ")


def _is_json(text: str) -> bool:
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError:
        return False
    return True


def _explained(error: yaml.MarkedYAMLError) -> str:
    if error.context_mark and (error.context or "").startswith("found duplicate anchor"):
        return f"this anchor is already defined on line {error.context_mark.line + 1}; give it another name"
    if (error.problem or "").endswith("but got '?'"):
        return f"{error.problem}; put a value that contains ? in quotes"
    return f"{error.problem}{_advice(error)}"


def _advice(error: yaml.MarkedYAMLError) -> str:
    """Returns the remedy for a character that YAML can't read where it stands, as in `*/5 * * * *` or `@daily`."""
    mark = error.context_mark or error.problem_mark
    rest = mark.buffer[mark.pointer :] if mark and mark.buffer else ""
    if rest.startswith("```"):
        return "; remove the lines of Markdown's code fence"
    if rest.startswith("\t"):
        return "; use spaces instead of tabs"
    return f"; if a value begins with {rest[0]}, put it in quotes" if rest.startswith(tuple("*@%`&")) else ""


def _check_spaces(text: str) -> None:
    """Refuses a no-break space where YAML needs a plain one. It looks the same, and becomes part of a name."""
    for number, line in enumerate(text.splitlines(), 1):
        if _WRONG_SPACE.match(line):
            raise ValueError(f"line {number} has a no-break space, as text from a web page may; type a plain one")


def _line(node: yaml.Node) -> int:
    return node.start_mark.line + 1


def _value(node: yaml.Node, path: Path, warn: Warn) -> Any:
    """Returns dictionaries, lists, None, and scalars as the text that was typed, or as JSON within a message."""
    is_message, kind = is_in_message(path), node.tag.removeprefix(_TAG)
    if not node.tag.startswith(_TAG) or (is_message and kind not in _MESSAGE_TAGS):
        raise ValueError(
            f"line {_line(node)} has the tag {quoted(node.tag.replace(_TAG, '!!'))}, which is not supported"
        )
    if isinstance(node, yaml.MappingNode):
        return _pairs(node, path, warn)
    if isinstance(node, yaml.SequenceNode):
        return [
            each.value if isinstance(each, yaml.ScalarNode) and not is_message else _value(each, path, warn)
            for each in node.value
        ]
    if kind == "null" or (kind == "plain" and node.value in _NULLS):
        return None
    if not is_message or kind in ("str", "timestamp"):
        return node.value
    if (json := _as_json(node.value, f"line {_line(node)}: {quoted(node.value)}", warn)) is not None:
        return msgspec.Raw(json)
    if kind != "plain":
        raise ValueError(f"line {_line(node)}: {quoted(node.value)} is not a !!{kind} that JSON has; remove the tag")
    return node.value


def _as_json(text: str, where: str, warn: Warn) -> str | None:
    """Returns a boolean or a number in JSON's spelling, with every digit, or None for text."""
    if text in _BOOLEANS:
        return text.lower()
    if _DOUBTFUL.fullmatch(text):
        warn(f"{where} is sent as text; write a number with digits alone, or put it in quotes")
    elif _NOT_FINITE.fullmatch(text):
        warn(f"{where} is sent as text, because JSON has no such number; put it in quotes")
    elif found := _NUMBER.fullmatch(text):
        sign, whole, fraction, exponent = found.groups()
        return f"{sign or ''}{whole or 0}{'' if fraction is None else f'.{fraction or 0}'}{exponent or ''}"
    elif _OLD_BOOLEAN.fullmatch(text):
        warn(f"{where} is sent as text; write true or false for a boolean, or put it in quotes")
    elif text in _OF_PROGRAMS:
        warn(f"{where} is sent as text; write null for no value, or put it in quotes")
    elif _OLD_NUMBER.fullmatch(text):
        warn(f"{where} is sent as text; remove the underscores for a number, or put it in quotes")
    return None


def _pairs(node: yaml.MappingNode, path: Path, warn: Warn) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    own, lines = {}, dict[str, int]()
    for key, child in node.value:
        line = _line(key)
        if not isinstance(key, yaml.ScalarNode):
            raise ValueError(f"the key on line {line} is not a name")  # noqa: TRY004 (it comes from a file)
        if key.value == "<<" and key.tag in (_PLAIN, f"{_TAG}merge"):
            value = _value(child, path, warn)
            for each in value if isinstance(value, list) else [value]:
                merged = as_mapping(each, f"the value of << on line {line}") | merged
            continue
        if key.value in lines:
            raise ValueError(f"{quoted(key.value)} is on lines {lines[key.value]} and {line}; keep one of them")
        if is_in_message(path) and node.flow_style and (child.tag, child.value) == (_PLAIN, ""):
            advice = "put a space after each colon, and text with a comma in quotes"
            warn(f"line {line}: {quoted(key.value)} is sent as a name with the value null; {advice}")
        own[key.value], lines[key.value] = _value(child, (*path, key.value), warn), line
    return merged | own
