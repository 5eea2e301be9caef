"""A batch that is read at once holds what its messages hold when each is read by itself."""

import json
from contextlib import nullcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.gateway.parsing.batch import read_at_once
from falconq_cluster.server.gateway.parsing.publish import read_message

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
        '{"message": 1, "ttlMs": 5, "ttlMs": 6}',
        '{"message": 1, "ttlMs": null, "ttlMs": 6}',
        '{"message": 1, "delayMs": 0}',
        '{"message": 1, "delayMs": 5, "dueAt": "2027-01-01T00:00:00Z"}',
        '{"message": 1, "dueAt": "2027-01-01T00:00:00Z", "partitionID": 1}',
        '{"message": 1, "partitionID": 0, "partitionKey": "k"}',
        '{"message": 1, "partitionID": 0, "expectedLastOffset": -1}',
        '{"message": 1, "producer": {"id": "p", "sequence": 1}}',
        '{"message": 1, "producer": null, "producer": {"id": "p", "sequence": 1}}',
        '{"message": 1, "producer": null, "headers": null}',
        '{"message": 1, "idempotencyKey": "a"}',
        '{"message": 1, "idempotencyKey": "b", "ttlMs": 5}',
        '{"message": 1, "idempotencyKey": "a", "idempotencyKey": "b"}',
        '{"message": 1, "idempotencyKey": "a b"}',
        '{"message": 1, "idempotencyKey": ""}',
        r'{"message": 1, "idempotencyKey": "\u0022a\u0022"}',
        '{"message": 1, "idempotencyKey": "a", "producer": {"id": "p", "sequence": 1}}',
        '{"message": 1, "traceparent": "00-%s-%s-01", "tracestate": "a=b"}' % ("1" * 32, "2" * 16),  # noqa: UP031
        '{"message": 1, "traceparent": "invalid"}',
        '{"message": 1, "x": 5}',
        '{"priority": "low"}',
        '{"message": "\\"priority\\""}',
    ]
)
SHORTEST_FIELDS = (
    *('"message":1', '"priority":0', '"priority":"é"', '"partitionKey":"é"'),
    *('"headers":{}', '"delayMs":0', '"ttlMs":1', '"ttlMs":1e9'),
)


def at_once(data: bytes, *, is_lines: bool = False, count_max: int = 9) -> PublishBatch | None:
    batch = PublishBatch("t")
    if read_at_once(batch, data, is_lines=is_lines, count_max=count_max, depth_max=DEPTH):
        return batch
    assert batch == PublishBatch("t")
    return None


@given(st.lists(PARTS, min_size=1, max_size=3), st.booleans())
def test_what_is_read_at_once_is_what_each_message_is_alone(parts: list[str], is_lines: bool) -> None:
    data = ("\n".join(parts) if is_lines else "[" + ",".join(parts) + "]").encode()
    batch, alone = at_once(data, is_lines=is_lines, count_max=2), PublishBatch("t")
    if batch is not None:
        for part in parts:
            read_message(alone, part.encode(), DEPTH)
        assert batch == alone
        assert len(parts) <= 2


@pytest.mark.parametrize(
    "fields",
    ['"message": 2', '"priority": "low", "priority": null', '"ttlMs": 1, "ttlMs": 1', '"delayMs": 1.0, "delayMs": 1'],
)
def test_a_repeated_name_is_refused(fields: str) -> None:
    part = f'{{"message": 1, {fields}}}'
    with pytest.raises(FalconQError, match="more than once"):
        read_message(PublishBatch("t"), part.encode(), DEPTH)
    for other in ('{"message": 1}', '{"message": 1, "priority": "low"}', '{"message": 1, "ttlMs": 1}'):
        assert at_once(f"[{part},{other}]".encode()) is None


@given(st.lists(st.sampled_from(SHORTEST_FIELDS), max_size=6))
def test_a_repeated_name_is_refused_also_in_the_shortest_body(fields: list[str]) -> None:
    body, names = ",".join(['"message":1', *fields]), ["message", *(each.split('"')[1] for each in fields)]
    is_repeated = len(set(names)) < len(names)
    with pytest.raises(FalconQError, match="more than once") if is_repeated else nullcontext():
        read_message(PublishBatch("t"), f"{{{body}}}".encode(), DEPTH)


def test_usual_batches_are_read_at_once_also_with_options() -> None:
    messages = [{"message": {"order": number}, "priority": "high"} for number in range(500)]
    messages[7] |= {"ttlMs": 5, "dueAt": "2027-01-01T00:00:00Z", "producer": {"id": "p", "sequence": 1}}
    messages[9] |= {"idempotencyKey": "a", "traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    batch = at_once(json.dumps(messages).encode(), count_max=500)
    assert batch is not None
    assert (len(batch.records), list(batch.options), list(batch.traces)) == (500, [7, 9], [9])


@pytest.mark.parametrize("data", [b'{"message": 1}{"message": 2}', b'{"message":\n1}\n{"message": 2}'])
def test_malformed_lines_are_read_one_by_one(data: bytes) -> None:
    assert at_once(data, is_lines=True) is None
    assert at_once(b'\n{"message": 1}\n\n{"message": 2}\n', is_lines=True) is not None
