"""A batch that is read at once holds what its messages hold when each is read by itself."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.parsing.plain_batch import read_plain, read_plain_one
from falconq_cluster.gateway.parsing.publish import PublishBody, read_publish
from falconq_cluster.machine.format.records import pack_record

DEPTH = 8
PARTS = st.sampled_from(
    [
        '{"message": 1}',
        '{"message": "héllo", "priority": "high"}',
        '{"message": {"message": 2}}',
        '{"message": [[[[[[[1]]]]]]]}',
        '{"message": [[[[[[[[[1]]]]]]]]]}',
        '{"message": 1, "message": 2}',
        '{"message": 1, "priority": "low", "priority": null}',
        '{"message": 1, "priority": null}',
        '{"message": 1, "priority" : 1, "partitionKey": "k"}',
        r'{"message": 1, "m\u0065ssage": 2}',
        r'{"message": "\u00e9 \"headers\"", "partitionKey": "\u00e9"}',
        '{"message": [[[[[[[[1]]]]]]]]}',
        '{"message": 1, "priority": 0, "priority": 1}',
        '{"message": 1, "partitionKey": ""}',
        '{"message": 1, "headers": {"a": "b"}}',
        '{"message": 1, "headers": {"a": "b", "a": "c"}}',
        '{"message": 1, "headers": {}, "headers": {}}',
        '{"message": 1, "headers": {"a": 1}}',
        '{"message": 1, "ttlMs": 5}',
        '{"message": 1, "x": 5}',
        '{"priority": "low"}',
        '{"message": "\\"priority\\""}',
    ]
)


@given(st.lists(PARTS, min_size=1, max_size=6), st.booleans())
def test_what_is_read_at_once_is_what_each_message_is_alone(parts: list[str], is_lines: bool) -> None:
    data = ("\n".join(parts) if is_lines else "[" + ",".join(parts) + "]").encode()
    bodies = read_plain(data, is_lines=is_lines, count_max=5, depth_max=DEPTH)
    if bodies is None:
        return
    assert len(bodies.records) == len(parts) <= 5
    for *read, part in zip(bodies.records, bodies.priorities, bodies.partition_keys, parts, strict=True):
        alone = read_publish(part.encode(), depth_max=DEPTH)
        assert alone == PublishBody(alone.message, alone.priority, alone.partition_key, None, alone.headers)
        assert tuple(read) == (
            pack_record(bytes(alone.message), alone.partition_key, bytes(alone.headers) or None),
            alone.priority,
            alone.partition_key,
        )


@given(PARTS)
def test_a_single_publish_is_read_like_a_batch_of_one(part: str) -> None:
    one = read_plain_one(part.encode(), depth_max=DEPTH)
    batch = read_plain(part.encode(), is_lines=True, count_max=1, depth_max=DEPTH)
    if '"headers":' in part:
        batch = None
    assert (one and ([pack_record(one[0], one[2])], [one[1]])) == (batch and (batch.records, batch.priorities))


@pytest.mark.parametrize(
    "part", ['{"message": 1, "message": 2}', '{"message": 1, "priority": "low", "priority": null}']
)
def test_a_name_twice_is_left_to_the_long_way(part: str) -> None:
    with pytest.raises(FalconQError):
        read_publish(part.encode(), depth_max=DEPTH)
    for beside in ('{"message": 1}', '{"message": 1, "priority": "low"}'):
        data = f"[{part},{beside}]".encode()
        assert read_plain(data, is_lines=False, count_max=9, depth_max=DEPTH) is None


def test_usual_batches_are_read_at_once() -> None:
    data = json.dumps([{"message": {"order": number}, "priority": "high"} for number in range(500)]).encode()
    bodies = read_plain(data, is_lines=False, count_max=500, depth_max=DEPTH)
    assert bodies is not None
    assert len(bodies.records) == 500


@pytest.mark.parametrize("data", [b'{"message": 1}{"message": 2}', b'{"message":\n1}\n{"message": 2}'])
def test_lines_that_are_none_are_left_to_the_long_way(data: bytes) -> None:
    assert read_plain(data, is_lines=True, count_max=9, depth_max=DEPTH) is None
    assert read_plain(b'\n{"message": 1}\n\n{"message": 2}\n', is_lines=True, count_max=9, depth_max=DEPTH) is not None
