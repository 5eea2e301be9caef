"""A low disk's refusal and metrics name the topics and consumers that hold most, to those who may see them."""

import json
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from falconq_cluster.client import Client
from tests.cluster.support.small_disk import LOW, small_disk_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "an-admin-token-that-is-long-enough"
ORDERS = "topic 'orders' holds 0.5 MiB, and its consumer 'forgotten' has not finished 5 messages"
AUDIT = "topic 'audit' holds 0.2 MiB, and has no consumer"
ROUTES = {
    "one message": ("/v1/topics/audit/messages", {"message": 1}),
    "the original route": ("/topic/audit/publish", {"message": 1}),
    "a batch": ("/v1/topics/audit/messages:batch", [{"message": 1}, {"message": 2}]),
    "a schedule's run": ("/v1/topics/audit/schedules/yearly/run", None),
}


@pytest.fixture(scope="module")
def low(tmp_path_factory):
    with small_disk_node(tmp_path_factory.mktemp("holders"), ADMIN) as node:
        client: Client = node.client
        for number in range(12):
            client.publish(f"small-{number}", "x" * 1000)
        client.put_consumer("orders", "forgotten")
        client.publish_batch("orders", ["x" * 100_000] * 5)
        client.consume("orders", "working", count=4)
        client.publish_batch("audit", ["x" * 100_000] * 2)
        client.put_schedule("audit", "yearly", 1, cron="@yearly")
        node.set_free(LOW)
        wait_for("the topics are measured", lambda: 'topic="audit"' in largest(node))
        yield node


def send(node, method, path, body=None, token=ADMIN):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    try:
        response = urlopen(Request(node.url + path, data, headers, method=method), timeout=DEADLINE_SECONDS)
    except HTTPError as refused:
        response = refused
    with response:
        return response.read().decode()


def largest(node):
    text = send(node, "GET", "/metrics")
    return "\n".join(line for line in text.splitlines() if line.startswith("falconq_largest_topic_bytes"))


def refusal(node, route, token):
    shown = json.loads(send(node, "POST", *ROUTES[route], token=token))
    problem = shown.get("results", [shown])[0]
    assert problem["code"] == "disk_low"
    return problem["detail"]


@pytest.mark.parametrize("route", ROUTES)
def test_a_refusal_names_the_largest_topics_and_the_consumer_that_is_behind(low, route):
    text = refusal(low, route, ADMIN)
    assert (f"{ORDERS}; {AUDIT}" in text, text.count(" holds ")) == (True, 3), text


def test_a_refusal_names_no_topic_that_its_token_may_not_see(low):
    token = low.client.create_token("auditor", ["publish:audit", "manage:audit"]).token
    for route in ROUTES:
        text = refusal(low, route, token)
        assert (f"may not see; {AUDIT}" in text, text.count(" holds ")) == (True, 1), text


def test_the_metrics_of_the_alert_name_the_largest_topics(low):
    lines = largest(low).splitlines()
    assert (len(lines), 'consumer="forgotten"' in lines[0], 'topic="orders"' in lines[0]) == (3, True, True)
