"""What a proxy sends in place of a node is an outage only at an address that is known to be right."""

import pytest

from falconq_cluster.client import ProxyError
from falconq_cluster.client.calls.building import nothing
from falconq_cluster.client.connections import retries
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.connections.outages import KnownAddresses
from falconq_cluster.client.errors import TopicNotFound
from falconq_cluster.client.reserve import use_reserve
from tests.unit.client.script import Script, problem, reply

CALL = Call("POST", "/v1/topics/t/messages", nothing)


@pytest.fixture(autouse=True)
def _new_process(monkeypatch):
    monkeypatch.setattr(retries, "KNOWN_ADDRESSES", KnownAddresses())


def is_outage(script, status=404):
    """The script has one response, so the call must fail at once."""
    with pytest.raises(ProxyError) as caught:
        script.play(CALL, [Reply(status, {"content-type": "text/html"}, b"")])
    return caught.value.code.is_retryable


@pytest.mark.parametrize("status", [200, 302, 404, 405, 410, 421, 400, 401, 403])
def test_a_missing_route_is_an_outage_once_a_node_has_responded_to_any_client(status):
    assert not is_outage(Script(), status)
    Script().play(CALL, [reply({})])
    assert is_outage(Script(), status) == (status not in (400, 401, 403))


def test_the_refusal_of_a_node_shows_that_the_address_is_right():
    with pytest.raises(TopicNotFound):
        Script().play(CALL, [problem("topic_not_found")])
    assert is_outage(Script())


def test_the_first_request_of_a_process_meets_an_outage_if_it_is_for_a_job():
    with use_reserve():
        assert is_outage(Script())


def test_the_next_call_after_a_missing_route_goes_to_another_address():
    script = Script()
    script.play(CALL, [reply({})])
    assert is_outage(script)
    script.play(CALL, [reply({})])
    assert script.asked == ["a", "a", "b"]
