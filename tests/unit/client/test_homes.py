"""A client goes straight to a topic's home, but only to addresses that have proven to be that shard."""

from falconq_cluster.client.calls import messages, topics
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.homes import Homes
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.connections.wire import encode_request
from tests.unit.client.script import REFUSED, Script, problem, reply

OF_HOME = {"falconq-shard": "shard-1", "falconq-cluster": "one", "falconq-leader": "n1"}
DIRECT = reply({"topic": "t"}, status=201, headers=OF_HOME)
READY = reply({}, headers=OF_HOME)
PUBLISH = messages.publish("t", 1)


def relayed(addresses="x:1", cluster="one"):
    return reply({"topic": "t"}, status=201, headers=OF_HOME | {"falconq-home": addresses, "falconq-cluster": cluster})


def at_home() -> Script:
    script = Script()
    script.play(PUBLISH, [relayed()])
    script.play(PUBLISH, [READY, DIRECT])
    assert script.asked == ["a", "x:1", "x:1"]
    script.asked.clear()
    return script


def test_only_the_messages_of_that_topic_go_to_its_home() -> None:
    script = at_home()
    script.play(PUBLISH, [DIRECT])
    script.play(messages.publish("other", 1), [reply({"topic": "other"})])
    script.play(topics.delete_outcomes("t"), [relayed()])
    assert script.asked == ["x:1", "a", "a"]


def test_another_cluster_at_the_address_gets_neither_the_token_nor_a_message() -> None:
    script = Script()
    script.play(PUBLISH, [relayed()])
    script.play(PUBLISH, [reply({}, headers=OF_HOME | {"falconq-cluster": "other"}), relayed()])
    assert script.asked == ["a", "x:1", "a"]
    sent = [encode_request(send, Credentials("secret", None).headers) for send in script.sent]
    assert [b"secret" in request for request in sent] == [True, False, True]


def test_an_unreachable_home_is_probed_ever_more_rarely() -> None:
    script = Script()
    script.play(PUBLISH, [relayed("not an address,x:1")])
    for waited_s, is_probed in ((0, True), (59, False), (1, True), (119, False), (1, True)):
        script.time += waited_s
        script.play(PUBLISH, [REFUSED, relayed("not an address,x:1")] if is_probed else [relayed("not an address,x:1")])


def test_a_home_that_fails_is_replaced_by_the_configured_addresses_without_a_pause_and_is_tried_again_later() -> None:
    script = at_home()
    script.play(PUBLISH, [REFUSED, relayed()])
    script.play(PUBLISH, [relayed()])
    script.time += 1
    script.play(PUBLISH, [DIRECT])
    assert (script.asked, script.pauses) == (["x:1", "a", "a", "x:1"], [])


def test_a_topic_that_has_moved_is_followed_to_its_new_home() -> None:
    script = at_home()
    script.play(PUBLISH, [relayed("y:1", "two")])
    script.play(PUBLISH, [reply({}, headers={"falconq-cluster": "two"}), reply({"topic": "t"})])
    assert script.asked == ["x:1", "y:1", "y:1"]


def test_a_node_is_not_avoided_because_another_shard_is_down() -> None:
    script = Script()
    script.play(PUBLISH, [problem("shard_unavailable"), relayed()])
    assert [node.failure_count for node in script.nodes.all] == [0, 0, 0]


def test_a_proxy_with_a_path_or_a_password_is_not_bypassed() -> None:
    for url in ("http://a/queue", "http://me:secret@a"):
        nodes = Nodes(url, now=float, chance=float)
        homes = Homes(nodes)
        homes.learn(PUBLISH.target, nodes.all[0], relayed().headers)
        assert homes.of(PUBLISH.target) is None
