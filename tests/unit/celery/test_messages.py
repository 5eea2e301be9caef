"""What of AMQP becomes what of a node: addresses, names, times and messages, without any node."""

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from kombu import Connection

from falconq_cluster.celery.names import name_of
from falconq_cluster.celery.transport.channel import delay_ms_of, payload_of
from falconq_cluster.celery.transport.transport import Transport, virtual_host_of
from falconq_cluster.client import Lease, Message


@pytest.mark.parametrize(
    ("url", "nodes", "token"),
    [
        ("falconq://", ["http://localhost:8080"], None),
        ("falconq://a:1,b,c:3//", ["http://a:1", "http://b:8080", "http://c:3"], None),
        ("falconqs://:s%2Fcret@a:1//", ["https://a:1"], "s/cret"),
    ],
)
def test_an_address_names_all_nodes_and_the_token_which_is_never_shown(
    url: str, nodes: list[str], token: str | None
) -> None:
    connection = Connection(url)
    assert isinstance(connection.transport, Transport)
    transport = connection.transport.session.client._transport
    assert [node.url for node in transport.nodes.all] == nodes
    assert transport.credentials.token == token
    assert "cret" not in connection.as_uri()
    assert connection.as_uri(include_password=True) == url


def test_a_connection_that_changes_to_its_next_address_asks_the_nodes_there() -> None:
    connection = Connection("falconq://a:1//;falconqs://:secret@b:2//")
    connection.maybe_switch_next()
    transport = connection.transport.session.client._transport
    assert [node.url for node in transport.nodes.all] == ["https://b:2"]
    assert transport.credentials.token == "secret"


@pytest.mark.parametrize(
    ("url", "host"),
    [("falconq://a", ""), ("falconq://a//", ""), ("falconq://a/%2F", ""), ("falconq://a:1,b:2/prod/", "prod")],
)
def test_the_path_is_the_virtual_host(url: str, host: str) -> None:
    assert virtual_host_of(Connection(url)) == host


def test_the_virtual_host_follows_a_failover() -> None:
    connection = Connection("falconq://a:1/prod;falconq://b:2/prod")
    connection.maybe_switch_next()
    assert virtual_host_of(connection) == "prod"


@pytest.mark.parametrize(
    "options", [{"global_keyprefix": "a"}, {"queue_name_prefix": "a"}, {"visibility_timeout": 0}], ids=str
)
def test_an_option_that_cannot_be_honoured_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(options))):
        Connection("falconq://", transport_options=options).connect()


def test_different_queues_have_different_valid_names() -> None:
    queues = ("tasks", "a:b", "a_b", "a@b", ".a", "-", "x" * 200, "x" * 300, "x" * 301, "почта", "отчёт")
    names = [name_of(queue) for queue in queues]
    assert names[:3] == ["tasks", "a_b-6783a31e", "a_b"]
    assert len(set(names)) == len(queues)
    assert all(re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,199}", name) for name in names)


def test_a_task_waits_on_the_nodes_until_its_time() -> None:
    now = datetime.now(UTC)
    delay_ms = delay_ms_of({"eta": (now + timedelta(hours=1)).isoformat()})
    assert delay_ms is not None
    assert 3_500_000 < delay_ms <= 3_600_000
    assert delay_ms_of({"eta": (now + timedelta(days=900)).isoformat()}) > 899 * 86_400_000
    for eta in (None, (now - timedelta(hours=1)).isoformat(), "2999-01-01T00:00:00", "soon"):
        assert delay_ms_of({"eta": eta}) is None
    assert delay_ms_of({}) is None


def message(value: Any, *, delivery_count: int = 1) -> Message:
    lease = Lease("0.5.ab", "-")
    return Message("5.0", value, "0", 5, 0, "-", delivery_count=delivery_count, lease=lease, topic="tasks")


def test_a_message_of_any_http_client_is_a_task_if_it_has_a_body() -> None:
    payload = payload_of(message({"body": "[[1], {}, {}]", "headers": {"task": "add"}}, delivery_count=2), "tasks")
    assert payload is not None
    assert payload["content-type"] == "application/json"
    task_id = payload["properties"]["correlation_id"]
    assert payload["headers"] == {"task": "add", "id": task_id, "root_id": task_id}
    assert payload["properties"]["delivery_tag"] == "0.5.ab"
    assert payload["properties"]["delivery_info"] == {"exchange": "", "routing_key": "tasks", "redelivered": True}
    for value in ("text", 5, {"build": 17}, {"body": [1]}, {"body": "%", "properties": {"body_encoding": "base64"}}):
        assert payload_of(message(value), "tasks") is None
    strange = payload_of(message({"body": "1", "headers": 5, "properties": [{}]}), "tasks")
    assert strange is not None
    assert strange["headers"] == {}
