"""The outbox's rows, its chains, and the checks of its command. tests/cluster/outbox has the rest."""

import json
import sys
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest
from opentelemetry.sdk.trace import TracerProvider

from falconq_cluster import outbox
from falconq_cluster.client import errors
from falconq_cluster.outbox import command
from falconq_cluster.outbox.address import connection_string
from falconq_cluster.outbox.chains import chains
from falconq_cluster.outbox.relay import OutboxRelay
from falconq_cluster.outbox.table import BODY_BYTES_MAX, Row
from falconq_cluster.server.config.settings import Settings


def test_a_row_is_the_body_of_a_publish_in_the_current_trace():
    with TracerProvider().get_tracer("shop").start_as_current_span("order") as span:
        topic, body = outbox.row("invoices", {"order": 17}, partition_key=4, delay_ms="2s")
    fields = json.loads(body)
    assert f"{span.get_span_context().trace_id:032x}" in fields.pop("headers")["traceparent"]
    assert (topic, fields) == ("invoices", {"message": {"order": 17}, "partitionKey": "4", "delayMs": 2000})


def test_only_rows_with_the_same_topic_and_key_wait_for_each_other():
    keyed = [outbox.row("a", 0, **option) for option in ({"partition_key": "k"}, {"partition": 0}, {"unique_key": "u"})]
    alone = [outbox.row("b", 0, partition_key="k"), *[outbox.row("a", 0), ("a", "no JSON")] * 2]
    rows = [Row(number, f"key{number}", *each) for number, each in enumerate([*keyed, *keyed, *alone])]
    assert [[row.id for row in chain] for chain in chains(rows)] == [[0, 3], [1, 4], [2, 5], [6], [7], [8], [9], [10]]


def test_a_row_with_two_keys_waits_for_the_rows_of_both():
    keys = [("anna", "1"), ("bob", None), ("1", "anna"), ("bob", "1"), (None, "1"), ("anna", "2")]
    bodies = [outbox.row("a", 0, partition_key=user, unique_key=document) for user, document in keys]
    rows = [Row(number, f"key{number}", *each) for number, each in enumerate(bodies)]
    assert [[row.id for row in chain] for chain in chains(rows)] == [[0, 1, 3, 4, 5], [2]]


@pytest.mark.parametrize(
    "failure", [errors.TopicFull("full"), errors.UnknownOutcome("lost"), errors.ProxyError("", details={"status": 404})]
)
async def test_a_row_does_not_overtake_the_failed_row_of_its_key(failure):
    rows = [Row(number, f"key{number}", *outbox.row("jobs", number, partition_key="a")) for number in range(3)]
    table = AsyncMock(transaction=lambda: nullcontext(enter_result=True))
    table.read.return_value, table.why_rows_are_unseen.return_value = rows, None
    ask = AsyncMock(side_effect=[None, failure, None])
    await OutboxRelay("", ask, poll_s=1, concurrency=8, timeout_s=60).run_round(table)
    assert [json.loads(each.args[0].body)["message"] for each in ask.call_args_list] == [0, 1]
    table.delete.assert_awaited_once_with(["key0"])


def test_the_relay_fetches_every_body_that_a_node_may_accept():
    assert Settings.model_json_schema()["properties"]["body_bytes_max"]["maximum"] == BODY_BYTES_MAX


@pytest.mark.parametrize(
    ("url", "named"),
    [
        ("postgresql://app:hidden@db/shop?schema=public", "without 'schema'$"),
        (
            "postgres://app:hidden@db/shop?sslmode=require&pgbouncer=true&pool_timeout=",
            "t 'pgbouncer', 'pool_timeout'$",
        ),
        ("postgresql+asyncpg://app:hidden@db/shop?ssl=require", "without 'ssl'$"),
        ("postgis://app:hidden@db/shop", "not with postgis://$"),
    ],
)
def test_a_refused_address_names_what_is_wrong(url, named):
    with pytest.raises(ValueError, match=named) as refusal:
        connection_string(url)
    assert "hidden" not in str(refusal.value)


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app:a/b?hidden=c@db/shop",
        "postgresql://db/shop?password=a&hidden=b",
        "postgresql://app:a@hidden@db/shop",
        "postgres://app:hidden/b@db/shop",
        "postgresql://app@db:hidden@db/shop",
    ],
)
def test_an_address_is_refused_if_errors_would_quote_a_part_of_its_password(url):
    with pytest.raises(ValueError, match="percent-encoded") as refusal:
        connection_string(url)
    assert "hidden" not in str(refusal.value)


@pytest.mark.parametrize(
    "url", ["postgresql://app:a%40b%2Fc@db/shop", "postgresql://db/shop?password=a@b/c", "host=db password=a@b/c"]
)
def test_a_password_may_have_any_characters(url):
    assert "password=a@b/c" in connection_string(url).split()


@pytest.mark.parametrize(
    ("arguments", "variables", "complaint"),
    [
        ([], {"DATABASE_URL": ""}, "DATABASE_URL must be set"),
        ([], {"DATABASE_URL": "mysql://root:hidden@127.0.0.1/shop"}, "DATABASE_URL must be set"),
        ([], {"FALCONQ_URL": ""}, "FALCONQ_URL is not set"),
        (["--concurrency", "0"], {}, "--concurrency must be at least 1"),
        (["--timeout-s", "nan"], {}, "--timeout-s must be above 0"),
        (["--log-level", "loud"], {}, "--log-level must be one of"),
        (["--health-address", "nonsense"], {}, "can't serve probes"),
    ],
)
def test_the_command_names_a_mistake_before_it_connects(arguments, variables, complaint, monkeypatch, capsys, tmp_path):
    sound = {"DATABASE_URL": f"host={tmp_path}", "FALCONQ_URL": "http://127.0.0.1:1"}
    for name, value in (sound | variables).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments)
    assert complaint in (printed := capsys.readouterr().err)
    assert "hidden" not in printed


def test_the_command_says_how_to_get_psycopg(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "psycopg", None)
    for name in ("address", "relay", "table"):
        monkeypatch.delitem(sys.modules, f"falconq_cluster.outbox.{name}")
        monkeypatch.delattr(outbox, name)
    with pytest.raises(SystemExit, match="2"):
        command.main([])
    assert "pip install 'psycopg[binary]'" in capsys.readouterr().err
