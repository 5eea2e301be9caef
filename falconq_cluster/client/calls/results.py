"""Encodes the result of a job, and tells whether a node would store it."""

import json
from functools import partial
from typing import Any

import msgspec

from falconq_cluster.client.typed.encoding import checked, encode_json

SENT_BYTES_MAX = 3 * 1024 * 1024
"""No setting lets a node take a larger request."""
STORED_BYTES_MAX = 64 * 1024
"""The default of the nodes' setting `result_bytes_max`."""
PROGRESS_BYTES_MAX = 1024
"""What a worker reports at most. This is the default of the nodes' setting `progress_bytes_max`."""
STORED_DEPTH_MAX = 61
"""The default of the nodes' setting `json_depth_max`, less the three levels of an acknowledgement."""


def encode_result(value: Any) -> msgspec.Raw:
    """Raises: TypeError or ValueError if JSON can't hold the value, or no node would take it."""
    try:
        data = encode_json(checked(value, is_message=True))
    except RecursionError:
        raise ValueError("the result contains itself, or is nested too deeply") from None
    _check_size(data, SENT_BYTES_MAX)
    return msgspec.Raw(data)


def check_storable(data: bytes, bytes_max: int = STORED_BYTES_MAX, *, what: str = "result") -> None:
    """Raises: ValueError if a node with the default settings would not store this encoded result or progress."""
    _check_size(data, bytes_max, what)
    if not data.lstrip().startswith((b"[", b"{")):
        return
    level = [json.loads(data.decode(), object_pairs_hook=partial(_values, what), parse_int=str)]
    for _ in range(STORED_DEPTH_MAX):
        level = [item for each in level if isinstance(each, list) for item in each]
    if any(isinstance(each, list) for each in level):
        raise ValueError(f"the {what} is nested deeper than {STORED_DEPTH_MAX} levels; flatten it")


def _check_size(data: bytes, bytes_max: int, what: str = "result") -> None:
    if len(data) > bytes_max:
        advice = f"store it elsewhere, and {'return' if what == 'result' else 'report'} its address"
        raise ValueError(f"the {what} has {len(data)} bytes, which is too large; {advice}")


def _values(what: str, pairs: list[tuple[str, object]]) -> list[object]:
    if len(dict(pairs)) < len(pairs):
        raise ValueError(f"an object in the {what} has a name more than once; give each name one value")
    return [value for _, value in pairs]
