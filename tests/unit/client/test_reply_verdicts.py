"""What the outcome of one request means for its call, as a table."""

import pytest

from falconq_cluster.client.calls import messages, settlements, topics
from falconq_cluster.client.connections.exchange import Reply
from falconq_cluster.client.connections.verdict import Done, Failed, judge
from tests.unit.client.script import LOST, REFUSED, problem, reply

PUBLISH, READ, PURGE = messages.publish("t", 1), topics.topics(), topics.purge_topic("t")
DELETE = topics.delete_topic("t")
ACK = settlements.settle_one("t", "c", "ack", "1")
LEASE_LOST = problem("lease_lost", details={"ok": 0, "failed": [{"id": "1", "code": "lease_lost"}]})
SHARD_SILENT = problem("unknown_outcome", details={"shard": "shard-1"})
SIGN_IN = Reply(200, {"content-type": "text/html"}, b"")

CASES = {
    # The call, the outcome, the verdict on a first request, and the verdict after one with an unknown outcome.
    "success": (PUBLISH, reply({"topic": "t"}), "done", "done"),
    "refusal": (PUBLISH, problem("unknown_priority"), "UnknownPriority", "UnknownPriority"),
    "refusal at the door": (PUBLISH, problem("forbidden"), "Forbidden", "UnknownOutcome"),
    "nothing to delete": (DELETE, problem("topic_not_found"), "TopicNotFound", "done"),
    "lease gone": (ACK, LEASE_LOST, "LeaseLost", "UnknownOutcome"),
    "limit": (PUBLISH, problem("topic_full"), "later", "later"),
    "limit of a proxy": (PUBLISH, Reply(429, {}, b""), "later", "later"),
    "no leader": (PURGE, problem("no_leader"), "avoid", "avoid"),
    "not sent": (PURGE, REFUSED, "avoid", "avoid"),
    "lost": (PUBLISH, LOST, "avoid", "avoid"),
    "lost, and not safe to repeat": (PURGE, LOST, "UnknownOutcome", "UnknownOutcome"),
    "bad gateway": (PUBLISH, Reply(502, {}, b""), "avoid", "avoid"),
    "other shard down": (PUBLISH, problem("shard_unavailable"), "elsewhere", "elsewhere"),
    "node of another shard silent": (PUBLISH, SHARD_SILENT, "here", "avoid"),
    "unknown field": (PUBLISH, problem("unknown_field"), "UnknownField", "UnknownField"),
    "redirect": (PUBLISH, Reply(302, {}, b""), "ProxyError", "UnknownOutcome"),
    "sign-in page": (PUBLISH, SIGN_IN, "ProxyError", "UnknownOutcome"),
    "success without the header": (PUBLISH, Reply(200, {}, b"{}"), "UnknownOutcome", "UnknownOutcome"),
    "unreadable": (READ, reply([]), "ProxyError", "ProxyError"),
    "perhaps cut": (READ, Reply(200, {"falconq-node": "n1"}, b"{"), "avoid", "avoid"),
}


def in_short(verdict):
    if isinstance(verdict, Done):
        return "done"
    if isinstance(verdict, Failed):
        return type(verdict.error).__name__
    return "avoid" if verdict.is_node_at_fault else verdict.way


@pytest.mark.parametrize(("call", "outcome", "first", "later"), CASES.values(), ids=CASES)
def test_each_outcome_of_a_request_has_its_verdict(call, outcome, first, later):
    verdicts = [judge(call, outcome, "http://a", may_be_done=may_be_done) for may_be_done in (False, True)]
    assert list(map(in_short, verdicts)) == [first, later]
