"""The OpenAPI document allows the units that a node accepts in settings, and its responses have none."""

import json

import pytest
from jsonschema import Draft202012Validator

from tests.unit.server.gateway.rig import document_text

TOPIC = "/v1/topics/{topic}"


@pytest.mark.parametrize(
    ("path", "body", "is_valid"),
    [
        (
            TOPIC,
            {"leaseMs": "2m", "retention": "10GB", "retry": {"minMs": "1s"}, "quotas": {"storedBytes": "1GiB"}},
            True,
        ),
        (TOPIC, {"retention": {"ms": "7d"}, "scheduler": {"policy": "aged", "overdueAfterMs": {"low": "5s"}}}, True),
        (TOPIC, {"maxInFlight": "2k"}, False),
        (TOPIC, {"leaseMs": "120000"}, False),
        (TOPIC + "/consumers/{consumer}", {"rate": "500/s", "ratePerKey": {"messages": 1, "perMs": "1m"}}, True),
        (TOPIC + "/consumers/{consumer}", {"rate": None, "leaseMs": 500}, True),
        (TOPIC + "/schedules/{schedule}", {"message": 1, "everyMs": "5m"}, True),
    ],
)
async def test_the_schema_of_a_body_agrees_with_the_node_about_units(path, body, is_valid):
    document = json.loads(document_text())
    schema = document["paths"][path]["put"]["requestBody"]["content"]["application/json"]["schema"]
    assert Draft202012Validator(schema | {"components": document["components"]}).is_valid(body) == is_valid
    assert document["components"]["schemas"]["RateBody"]["properties"]["perMs"]["type"] == "integer"
