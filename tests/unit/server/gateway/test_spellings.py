"""Requests other than publishes accept ordinary spellings that have only one meaning."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.declarations import Number
from falconq_cluster.server.gateway.parsing.bodies import read_body
from falconq_cluster.server.gateway.parsing.query import Query, read_query_time_ms, read_time_ms
from falconq_cluster.server.gateway.routes.consuming.ack import AckBody
from falconq_cluster.server.gateway.routes.jobs.selections import KEY

NOON_MS = 1_769_860_800_000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_body_may_have_a_byte_order_mark_and_whole_floats(encoding):
    data = '{"nack": [{"id": "a", "delayMs": 600000.0, "priority": 1.0}]}'.encode(encoding)
    [nack] = read_body(data, AckBody, depth_max=8, example="").nack
    assert repr((nack.delay_ms, nack.priority)) == "(600000, 1)"


@pytest.mark.parametrize("rest", ["1.5", "1e400", "-1.0", '1.0, "delayMs": 2', '1.0, "x": 1', "1.0,"])
def test_a_float_hides_no_mistake(rest):
    with pytest.raises(FalconQError) as caught:
        read_body(b'{"nack": [{"id": "a", "delayMs": %b}]}' % rest.encode(), AckBody, depth_max=8, example="")
    assert caught.value.code.status == 400


@pytest.mark.parametrize("text", ["2026-01-31 12:00:00+00:00", "2026-01-31T13:00:00+0100", "2026-01-31 12:00:00Z"])
def test_times_are_read_as_python_and_date_print_them(text):
    assert read_time_ms(text, "at") == read_query_time_ms(text.replace("+", " "), "at") == NOON_MS


def test_a_time_without_a_zone_is_refused():
    with pytest.raises(FalconQError, match="RFC 3339"):
        read_query_time_ms("2026-01-31 12:00:00", "at")


@pytest.mark.parametrize("text", ["key=a", "partitionKey=a&partitionKey=b", "=a"])
def test_the_refusal_of_an_unknown_or_repeated_parameter_names_the_right_one(text):
    with pytest.raises(FalconQError, match="partitionKey"):
        Query(text, [Number(name="other", text=""), KEY])
