"""Which requests are repeated, where, when, and what a caller is told in the end."""

import json
import time
from email.utils import formatdate

import pytest

from falconq_cluster.client import errors
from falconq_cluster.client.calls import cluster, messages, pulls, settlements, topics
from falconq_cluster.client.connections.exchange import Reply
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.common.errors import ERROR_CODES
from tests.unit.client.script import LOST, REFUSED, SILENCE, Script, problem, reply

PUBLISHED = reply({"topic": "t", "id": "5.0"}, status=201, headers={"falconq-index": "5"})


def test_a_publish_whose_answer_got_lost_is_repeated_at_another_node_with_the_same_key() -> None:
    script = Script()
    published = script.play(messages.publish("t", 1), [LOST, PUBLISHED])
    assert (published.id, published.index) == ("5.0", "5")
    assert script.asked == ["a", "b"]
    first, second = (send.call.headers["Idempotency-Key"] for send in script.sent)
    assert first == second
    assert script.play(messages.publish("t", 1), [PUBLISHED])
    assert script.sent[-1].call.headers["Idempotency-Key"] != first
    assert script.asked[-1] == "b", "the client stays where it was answered"


@pytest.mark.parametrize(("is_alive", "expected"), [(True, [7, 21]), (False, [7, 7])])
def test_a_try_gets_more_time_after_a_live_node_has_not_finished_the_last_one(is_alive, expected):
    script = Script()

    def answers():
        script.sent[-1].node.health.heard_at = script.time + (1 if is_alive else -1)
        yield SILENCE
        yield PUBLISHED

    script.play(messages.publish("t", 1), answers())
    assert [each.timeout_s for each in script.sent] == expected


def batch_reply(*results):
    """Each result is an id or an error's code."""
    return reply(
        {
            "results": [
                {"topic": "t", "id": each}
                if each[0].isdigit()
                else json.loads(problem(each).body) | {"status": problem(each).status}
                for each in results
            ]
        }
    )


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([("5.0", "unknown_outcome"), ("not_ready", "not_ready"), ("5.0", "6.0")], ["5.0", "6.0"]),
        ([("5.0", "topic_full")], ["5.0", "topic_full"]),
        ([("5.0", "unknown_outcome"), ("5.0", "quota_exceeded")], ["5.0", "unknown_outcome"]),
        ([("5.0", "no_leader"), problem("forbidden")], ["5.0", "no_leader"]),
        ([("5.0", "no_leader"), LOST, problem("forbidden")], ["5.0", "unknown_outcome"]),
    ],
)
def test_a_batch_is_repeated_while_a_node_fails_some_messages_and_keeps_the_results_so_far(answers, expected):
    script = Script()
    replies = [batch_reply(*each) if type(each) is tuple else each for each in answers]
    if expected[-1] == "6.0":
        results = script.play(messages.publish_batch("t", [1, 2]), replies)
    else:
        with pytest.raises(errors.BatchError, match="1 of 2 messages failed; the first is at index 1") as raised:
            script.play(messages.publish_batch("t", [1, 2]), replies)
        results = raised.value.results
    assert [each.code.code if isinstance(each, errors.ProblemError) else each.id for each in results] == expected
    assert len({send.call.headers["Idempotency-Key"] for send in script.sent}) == 1


def test_all_nodes_are_asked_before_the_first_pause() -> None:
    script = Script()
    answers = [REFUSED, problem("not_ready"), problem("no_leader"), problem("no_leader"), PUBLISHED]
    script.play(messages.publish("t", 1), answers)
    assert (sorted(script.asked[:3]), len(script.pauses)) == (["a", "b", "c"], 1)


def test_a_node_that_says_slow_down_is_given_the_time_that_it_asks_for() -> None:
    script = Script()
    script.play(messages.publish("t", 1), [problem("topic_full", headers={"retry-after": "3"}), PUBLISHED])
    assert (script.asked, script.pauses) == (["a", "a"], [3.0])


def test_a_refusal_is_raised_as_the_class_of_its_code_and_not_repeated() -> None:
    with pytest.raises(errors.UnknownPriority) as caught:
        Script().play(
            messages.publish("t", 1, priority="x"), [problem("unknown_priority", details={"field": "priority"})]
        )
    assert caught.value.details == {"field": "priority"}


def test_what_a_repeat_would_do_twice_is_repeated_only_if_surely_nothing_was_done() -> None:
    assert Script().play(topics.purge_topic("t"), [problem("no_leader"), REFUSED, reply({"count": 3})]) == 3
    for answer in (LOST, problem("unknown_outcome")):
        with pytest.raises(errors.UnknownOutcome):
            Script().play(topics.purge_topic("t"), [answer])


def test_an_outcome_that_stays_open_until_the_deadline_is_never_called_a_failure() -> None:
    answers = [LOST, *[problem("no_leader")] * 100]
    with pytest.raises(errors.UnknownOutcome):
        Script().play(messages.publish("t", 1), answers, timeout_s=10)
    with pytest.raises(errors.NoLeader):
        Script().play(messages.publish("t", 1), answers[1:], timeout_s=10)
    with pytest.raises(errors.Unreachable):
        Script().play(messages.publish("t", 1), [REFUSED] * 100, timeout_s=10)
    with pytest.raises(errors.Unreachable):
        Script().play(cluster.cluster(), [LOST] * 100, timeout_s=10)


def test_a_call_that_ends_without_an_answer_tells_of_the_last_refusal() -> None:
    with pytest.raises(errors.UnknownOutcome, match="the last response was: leader_not_moved"):
        Script().play(cluster.move_leader("n3"), [problem("leader_not_moved"), *[LOST] * 100], timeout_s=10)


def test_no_call_outlives_its_deadline_and_its_wait() -> None:
    script = Script()
    with pytest.raises(errors.UnknownOutcome):
        script.play(pulls.pull("t", "c", wait_ms=5_000), [LOST] * 100, timeout_s=10)
    assert script.time == pytest.approx(115.0, abs=0.1)


def test_a_delete_that_is_repeated_after_a_lost_answer_has_worked_when_nothing_is_left() -> None:
    assert Script().play(topics.delete_topic("t"), [LOST, problem("topic_not_found")]) is None
    with pytest.raises(errors.TopicNotFound):
        Script().play(topics.delete_topic("t"), [problem("topic_not_found")])


def test_leases_that_are_lost_are_a_result_and_not_an_error() -> None:
    failed = [{"id": "1", "code": "lease_lost", "detail": "over"}]
    settled = Script().play(
        settlements.settle("t", "c", ack=["1"]), [problem("lease_lost", details={"ok": 0, "failed": failed})]
    )
    assert [each.id for each in settled.failed] == ["1"]


def test_an_answer_of_something_between_is_a_broken_connection_and_a_strange_one_is_raised() -> None:
    assert Script().play(messages.publish("t", 1), [reply("<html>", status=502), PUBLISHED]).id == "5.0"
    with pytest.raises(errors.ProblemError, match=r"a proxy at http://a refused .* with status 418"):
        Script().play(messages.publish("t", 1), [reply("<html>", status=418)])
    new = reply({"code": "of_next_year", "detail": "what is new", "retryable": False}, status=400)
    with pytest.raises(errors.ProblemError, match="what is new"):
        Script().play(messages.publish("t", 1), [new])


def test_each_code_of_a_node_has_a_class() -> None:
    wanted = ERROR_CODES.keys() | {"unreachable", "proxy_error", "batch_failed"}
    assert errors.CLASSES.keys() == wanted, "give each code a class in falconq_cluster/client/errors.py"


def test_a_node_that_failed_rests_longer_each_time_and_is_asked_when_there_is_no_other() -> None:
    time = 0.0
    nodes = Nodes(["localhost:1", "http://localhost:2/"], now=lambda: time, chance=lambda: 0.0)
    first, second = nodes.all
    assert [first.url, second.url] == ["http://localhost:1", "http://localhost:2"]
    nodes.failed(first)
    assert nodes.choose() is second
    nodes.failed(second)
    nodes.failed(second)
    assert nodes.choose() is first
    time = 60.0
    nodes.worked(first)
    assert nodes.choose() is first


@pytest.mark.parametrize("urls", ["", " , ", "ftp://a", "http://", "a:port", "http://a?b=c", "http://a b"])
def test_an_address_that_cannot_be_is_refused_at_once(urls: str) -> None:
    with pytest.raises(ValueError, match="http://localhost:8081"):
        Nodes(urls, now=lambda: 0.0, chance=lambda: 0.0)


def test_retry_after_may_be_a_date() -> None:
    script = Script()
    limited = Reply(429, {"retry-after": formatdate(time.time() + 600, usegmt=True)}, b"")
    script.play(messages.publish("t", 1), [limited, PUBLISHED], timeout_s=3600)
    assert script.pauses == [pytest.approx(600, abs=120)]


@pytest.mark.parametrize("refusal", [problem("unauthenticated"), Reply(302, {}, b""), Reply(403, {}, b"")])
def test_a_refusal_of_the_retry_leaves_the_first_outcome_unknown(refusal: Reply) -> None:
    with pytest.raises(errors.UnknownOutcome):
        Script().play(messages.publish("t", 1), [LOST, refusal])


def test_an_ack_whose_retry_finds_no_lease_may_have_worked() -> None:
    ack = settlements.settle_one("t", "c", "ack", "1")
    lost = problem("lease_lost", details={"ok": 0, "failed": [{"id": "1", "code": "lease_lost"}]})
    with pytest.raises(errors.UnknownOutcome):
        Script().play(ack, [LOST, lost])
    with pytest.raises(errors.LeaseLost):
        Script().play(ack, [REFUSED, lost])


def test_a_complete_response_that_cannot_be_read_is_not_retried() -> None:
    with pytest.raises(errors.UnknownOutcome, match="cannot be read"):
        Script().play(pulls.pull("t", "c"), [reply({"other": 1})])
    with pytest.raises(errors.ProxyError, match="cannot be read"):
        Script().play(topics.topics(), [reply([])])


def test_the_error_document_of_a_gateway_is_not_taken_for_that_of_a_node() -> None:
    with pytest.raises(errors.ProxyError, match="status 401"):
        Script().play(messages.publish("t", 1), [Reply(401, {}, b'{"code": 16, "retryable": true}')])


def of(node: str, leader: str) -> Reply:
    return reply({"topic": "t"}, headers={"falconq-node": node, "falconq-leader": leader})


def test_the_client_finds_the_leader_with_probes_and_follows_it() -> None:
    script = Script()
    for responses in (["n1"], ["n2", "n1"], ["n3", "n3"], ["n3"]):
        script.play(messages.publish("t", 1), [of(node, "n3") for node in responses])
    sent = [f"{send.call.method} {name}" for name, send in zip(script.asked, script.sent, strict=True)]
    assert sent == ["POST a", "GET b", "POST a", "GET c", "POST c", "POST c"]
    script.play(messages.publish("t", 1), [of("n3", "n2")])
    script.play(messages.publish("t", 1), [of("n2", "n2"), of("n2", "n2")])
    assert script.asked[-2:] == ["b", "b"]


def test_a_leader_that_cannot_be_reached_costs_each_address_one_probe_a_minute() -> None:
    script, follower = Script(), of("n1", "n3")
    for responses in ([follower], [LOST, follower], [REFUSED, follower], [follower], [follower]):
        script.play(messages.publish("t", 1), responses)
    assert script.asked == ["a", "b", "a", "c", "a", "a", "a"]
