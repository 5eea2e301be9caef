"""Validation of JSON bodies that decode into a struct.

- Unknown and repeated fields are refused by name, at any depth.
- Other modules read the bodies of publishes, whose messages must be kept byte for byte.
"""

import json
import re

import msgspec

from falconq_cluster.common.errors import QUOTED_CHARS_MAX, FalconQError, bad_field, quoted
from falconq_cluster.common.text import EncodingError, decode
from falconq_cluster.server.gateway.parsing.json_bounds import depth_exceeds

_UNKNOWN_FIELD = re.compile(r"unknown field `([^`]*)`(?: - at `\$(.*)`)?$", re.DOTALL)
_MISSING_FIELD = re.compile(r"missing required field `([^`]*)`(?: - at `\$(.*)`)?$", re.DOTALL)
_PATH = re.compile(r" - at `\$\.?(.*)`$", re.DOTALL)


def body_text(data: bytes) -> str:
    """Decodes a request body, which may have been saved with a byte order mark. Raises: bad_request."""
    try:
        return decode(data)
    except EncodingError as error:
        raise FalconQError("bad_request", str(error)) from error


def utf8_body(data: bytes) -> bytes:
    """Returns a JSON body without its byte order mark. Raises: bad_request."""
    # Fast path: JSON without a mark starts with an ASCII character, and its parser validates the rest.
    return data if data[:1].isascii() else body_text(data).encode()


def read_body[T: msgspec.Struct](data: bytes, shape: type[T], *, depth_max: int, example: str) -> T:
    """Decodes and validates a body. Raises: bad_request, unknown_field."""
    text = body_text(data)
    try:
        body = decode_struct(text, shape)
    except msgspec.ValidationError as error:
        raise _explain(str(error), shape, example) from error
    except msgspec.DecodeError as error:
        why = str(error).removeprefix("JSON is malformed: ")
        raise FalconQError("bad_request", f"the body is not valid JSON: {why}; send {example}") from error
    except RecursionError as error:
        raise too_deep(depth_max) from error
    if depth_exceeds(text.encode(), depth_max):
        raise too_deep(depth_max)
    # Fast path: if the text has only as many colons as distinct top-level fields, no name can be repeated.
    if text.count(":") != len(_decode_fields(text)):
        refuse_repeats(text)
    return body


def decode_struct[T: msgspec.Struct](text: str | bytes, shape: type[T]) -> T:
    """Decodes the body, accepting a number such as 600000.0 where a whole number is expected."""
    try:
        return msgspec.json.decode(text, type=shape)
    except msgspec.ValidationError as error:
        if "got `float`" not in str(error):
            raise
    return msgspec.json.decode(msgspec.json.encode(decode_whole_floats(text)), type=shape)


def _whole_if_exact(text: str) -> float | int:
    number = float(text)
    return int(number) if number.is_integer() and abs(number) < 2**53 else number


decode_whole_floats = msgspec.json.Decoder(float_hook=_whole_if_exact).decode


def _without_repeats(pairs: list[tuple[str, object]]) -> dict[str, object]:
    values: dict[str, object] = {}
    for name, value in pairs:
        if name in values:
            raise bad_field(name[:QUOTED_CHARS_MAX], f"field {quoted(name)} appears more than once; give it one value")
        values[name] = value
    return values


_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
# Numbers stay text, because Python refuses to convert very long ones.
refuse_repeats = json.JSONDecoder(object_pairs_hook=_without_repeats, parse_int=str, parse_float=str).decode
"""Raises: bad_request if an object in this valid JSON has a name twice."""


def too_deep(depth_max: int) -> FalconQError:
    return FalconQError("bad_request", f"the body is nested deeper than {depth_max} levels; flatten it")


def _explain(error: str, shape: type[msgspec.Struct], example: str) -> FalconQError:
    """Turns the decoder's message into an error that names the field."""
    if match := _UNKNOWN_FIELD.search(error):
        name = match[1][:QUOTED_CHARS_MAX]
        known = f"the fields are {', '.join(shape.__struct_encode_fields__)}" if not match[2] else f"send {example}"
        return bad_field(name, f"field {quoted(match[1])} is not known; {known}", code="unknown_field")
    if match := _MISSING_FIELD.search(error):
        return bad_field(match[1], f"field '{match[1]}' is missing; send {example}")
    what = _PATH.sub("", error).replace("`", "").replace("Expected", "expected", 1)
    if (path := _PATH.search(error)) and path[1]:
        name = path[1][:QUOTED_CHARS_MAX]
        return bad_field(name, f"field {quoted(path[1])} is not valid: {what}")
    return FalconQError("bad_request", f"the body is not valid: {what}; send {example}")
