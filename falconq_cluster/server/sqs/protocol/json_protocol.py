"""The protocol awsJson1_0: a header names the action, and parameters and results are JSON objects."""

from collections.abc import Mapping
from functools import cache
from typing import Any

import msgspec

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.sqs.protocol.errors import MALFORMED_JSON, AwsError, ErrorType, invalid

CONTENT_TYPE = "application/x-amz-json-1.0"
TARGET = "X-Amz-Target"
VALUES_MAX = 10_000
"""A body with more values is refused unread, because a few megabytes of `{},` would decode to a million objects."""

_NEITHER_COMMA_NOR_QUOTE = bytes(byte for byte in range(256) if byte not in b',"')
_encode = msgspec.json.Encoder().encode


class LoneSurrogateError(AwsError):
    """The body has half of a surrogate pair, which is valid in JSON but is not Unicode text."""


def read_parameters[T: msgspec.Struct](body: bytes, shape: type[T]) -> T:
    """Decodes a request. Unknown members are ignored, as by AWS. Raises: AwsError."""
    if len(body) > VALUES_MAX and _has_too_many_values(body):
        raise invalid(f"the request has more than {VALUES_MAX} values")
    try:
        parameters: T = _decoder(shape).decode(body or b"{}")
    except msgspec.ValidationError as error:
        raise invalid(f"a parameter has the wrong type: {quoted(str(error))}") from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if "surrogate" in str(error):
            raise LoneSurrogateError(MALFORMED_JSON, "the body has an unpaired surrogate") from error
        raise AwsError(MALFORMED_JSON, "the body is not a JSON object in UTF-8") from error
    return parameters


@cache
def _decoder(shape: type[Any]) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(shape)


def _has_too_many_values(body: bytes) -> bool:
    """Whether the JSON has too many values, estimated without parsing by counting the commas outside of strings."""
    if body.count(b",") < VALUES_MAX:
        return False
    structure = body.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NEITHER_COMMA_NOR_QUOTE)
    return structure.count(b'"') > 4 * VALUES_MAX or sum(map(len, structure.split(b'"')[::2])) >= VALUES_MAX


def write_result(result: Mapping[str, object] | None) -> bytes:
    return _encode(result or {})


def write_error(namespace: str, kind: ErrorType, message: str) -> bytes:
    return _encode({"__type": f"{namespace}#{kind.shape}", "message": message})
