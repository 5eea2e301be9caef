"""Validates message attributes, computes their digest, and stores them as headers.

An attribute is a header of the same name, so native clients see it, and SQS clients see a native message's headers. A
second header holds its type unless that is `String`. A binary value is stored in base64.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from decimal import Decimal
from hashlib import md5

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.machine.format.sqs_messages import PREFIX
from falconq_cluster.server.sqs.errors import UNSUPPORTED
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid
from falconq_cluster.server.sqs.protocol.query_protocol import NOT_XML
from falconq_cluster.server.sqs.requests import AttributeValue

COUNT_MAX = 10
CHARS_MAX = 256
DIGITS_MAX = 38
STRING = "String"

_NAME = re.compile(r"(?!(?i:aws|amazon)\.)[\w-]+(?:\.[\w-]+)*+")
_TYPE = re.compile(r"(String|Number|Binary)(?:\..+)?")
_NUMBER = re.compile(r"[+-]?(?:[0-9]{1,300}(?:\.[0-9]{0,300})?|\.[0-9]{1,300})(?:[eE][+-]?[0-9]{1,4})?")
_SMALLEST, _LARGEST = Decimal("1e-128"), Decimal("1e126")
_TYPE_OF, _ESCAPED = PREFIX + "type:", PREFIX + "attribute:"
_NATIVE = re.compile(r"falconq-.*|contentType|encoding")
"""The broker or its clients act on headers with these names, so such attributes are stored under other names."""
_ALL = frozenset(("All", "*", ".*"))

Attributes = dict[str, tuple[str, str | bytes]]
"""The type and the value of each attribute."""


_EMPTY_MD5 = md5(usedforsecurity=False)
_IS_ALLOWED = bytes(NOT_XML.match(chr(number)) is None for number in range(256))


def digest(data: bytes) -> str:
    """Returns the MD5 with which SDKs detect damage in transit."""
    hashed = _EMPTY_MD5.copy()
    hashed.update(data)
    return hashed.hexdigest()


def digest_of(attributes: Attributes) -> str:
    parts: list[bytes] = []
    for name, (data_type, value) in sorted(attributes.items()):
        marker, data = (b"\x02", value) if isinstance(value, bytes) else (b"\x01", value.encode())
        parts += (_counted(name.encode()), _counted(data_type.encode()), marker, _counted(data))
    return digest(b"".join(parts))


def _counted(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def size_of(given: Mapping[str, AttributeValue]) -> int:
    """Returns the bytes that count toward a message's size, also if the attributes are not valid."""
    texts = (name + (value.data_type or "") + (value.string_value or "") for name, value in given.items())
    return len("".join(texts).encode(errors="surrogatepass")) + sum(len(v.binary_value or b"") for v in given.values())


def read_attributes(given: Mapping[str, AttributeValue]) -> Attributes:
    """Raises: AwsError."""
    if len(given) > COUNT_MAX:
        raise invalid(f"Number of message attributes [{len(given)}] exceeds the allowed maximum [{COUNT_MAX}].")
    return {name: _checked(name, value) for name, value in given.items()}


def _is_name(name: str) -> bool:
    return len(name) <= CHARS_MAX and _NAME.fullmatch(name) is not None


def _kind_of(data_type: str) -> str | None:
    """Returns a valid type without its custom suffix."""
    found = _TYPE.fullmatch(data_type) if len(data_type) <= CHARS_MAX and not NOT_XML.search(data_type) else None
    return None if found is None else found[1]


def _checked(name: str, given: AttributeValue) -> tuple[str, str | bytes]:
    if not _is_name(name):
        raise invalid(
            f"{quoted(name)} can't name a message attribute; a name has up to {CHARS_MAX} letters, digits, hyphens, "
            "underscores and single inner dots, and does not begin with aws. or amazon."
        )
    if given.string_list_values or given.binary_list_values:
        raise AwsError(UNSUPPORTED, f"the message attribute {quoted(name)} is a list, which SQS does not support")
    data_type = given.data_type or ""
    kind = _kind_of(data_type)
    value = given.binary_value if kind == "Binary" else given.string_value
    if kind is None:
        problem = "must have the DataType String, Number or Binary, with an optional suffix after a dot"
    elif not value:
        problem = f"must contain a non-empty value of type '{kind}'"
    elif given.binary_value and given.string_value:
        problem = "must have a single value"
    elif isinstance(value, str) and NOT_XML.search(value):
        problem = "has a character that XML does not allow"
    elif isinstance(value, str) and kind == "Number" and not _is_number(value):
        problem = f"must be a number of up to {DIGITS_MAX} digits, from 1e-128 to 1e126"
    else:
        return data_type, value
    raise invalid(f"Message (user) attribute '{name}' {problem}.")


def _is_number(text: str) -> bool:
    if not _NUMBER.fullmatch(text):
        return False
    number = Decimal(text).copy_abs()
    digits = bytes(number.as_tuple().digits).strip(b"\0")
    return not number or (len(digits) <= DIGITS_MAX and _SMALLEST <= number <= _LARGEST)


def as_headers(attributes: Attributes) -> dict[str, str]:
    headers = {}
    for name, (data_type, value) in attributes.items():
        header = _ESCAPED + name if _NATIVE.fullmatch(name) else name
        headers[header] = b64encode(value).decode() if isinstance(value, bytes) else value
        if data_type != STRING:
            headers[_TYPE_OF + name] = data_type
    return headers


def chosen_attributes(headers: Mapping[str, str], wanted: Sequence[str]) -> Attributes:
    """Returns the attributes that a receive names. Headers that can't be attributes are left out."""
    prefixes = tuple(name[:-2] for name in wanted if name.endswith(".*")) if _ALL.isdisjoint(wanted) else ("",)
    chosen: Attributes = {}
    for header, text in headers.items():
        name = header.removeprefix(_ESCAPED)
        if not (text and _is_name(name) and (name.startswith(prefixes) or name in wanted)):
            continue
        if not header.startswith("falconq-"):
            chosen[name] = _stored_value(headers.get(_TYPE_OF + name, STRING), text)
    return chosen


def _stored_value(data_type: str, text: str) -> tuple[str, str | bytes]:
    kind = _kind_of(data_type)
    if kind != "Binary":
        return STRING if kind is None else data_type, as_xml_text(text)
    try:
        return data_type, b64decode(text, validate=True)
    except ValueError:
        return STRING, as_xml_text(text)


def as_xml_text(text: str) -> str:
    """Replaces the characters that a native publisher may send, but SQS does not allow."""
    return text if is_xml_text(text) else NOT_XML.sub("\ufffd", text)


def is_xml_text(text: str) -> bool:
    """Whether SQS allows all characters of the text. Faster checks come first, because the regex is slow."""
    if text.isascii():
        return 0 not in text.encode().translate(_IS_ALLOWED)
    return text.isprintable() or NOT_XML.search(text) is None


def as_result(attributes: Attributes) -> dict[str, object]:
    return {
        name: {"BinaryValue" if isinstance(value, bytes) else "StringValue": value, "DataType": data_type}
        for name, (data_type, value) in attributes.items()
    }
