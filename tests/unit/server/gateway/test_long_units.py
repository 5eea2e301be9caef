"""The work of reading units is bounded, however long a value or however odd a body is."""

import json

import pytest

from falconq_cluster.common.units import CHARS_MAX, parse_duration_ms, parse_rate, parse_retention, parse_size
from falconq_cluster.server.gateway.parsing.units import without_units


@pytest.mark.parametrize(
    ("parse", "start", "end"),
    [(parse_duration_ms, "1", "s"), (parse_size, "1", "kB"), (parse_retention, "1", "d"), (parse_rate, "1/", "s")],
)
def test_a_text_beyond_the_limit_is_refused(parse, start, end):
    longest = start + end.rjust(CHARS_MAX - len(start))
    assert parse(f" {longest} ") == parse(start + end)
    with pytest.raises(ValueError, match="is not a"):
        parse(longest.replace(" ", "  ", 1))


@pytest.mark.parametrize(
    "body",
    [
        {"retry": {f"{number}Ms": "1s" for number in range(1000)}},
        {"nack": [{"nack": [{"delayMs": "1s"}]}]},
        {"nack": [{"id": "a", "delayMs": "1s"}] * 1001},
    ],
    ids=["fields", "nested leases", "leases"],
)
def test_a_body_that_no_route_accepts_is_left_to_its_reader(body):
    data = json.dumps(body).encode()
    assert without_units(data) is data


def test_the_largest_valid_bodies_are_converted():
    levels = [f"level{number}" for number in range(16)]
    scheduler = {"weights": dict.fromkeys(levels, 1), "overdueAfterMs": dict.fromkeys(levels, "1s")}
    body = {"scheduler": scheduler, "nack": [{"id": "a", "error": "a: b" * 50, "delayMs": "1s"}] * 1000}
    assert json.loads(without_units(json.dumps(body).encode())) == json.loads(json.dumps(body).replace('"1s"', "1000"))
