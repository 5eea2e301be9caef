"""When a request leaves a silent node, and when it stays."""

import itertools
import math
import re
from dataclasses import replace

import pytest

from falconq_cluster.client import errors
from falconq_cluster.client.calls import messages, pulls, topics
from falconq_cluster.client.connections.exchange import Pause, Probe, Reply, Send
from falconq_cluster.client.connections.retries import exchange
from falconq_cluster.client.connections.silence import SAMPLES_MAX, SOLE_QUIET_S, RequestWatch, quiet_s
from tests.unit.client.script import LOST, REFUSED, SILENCE, Script, problem, reply

PUBLISH = messages.publish("t", 1)
PULL = pulls.pull("t", "c")
PUBLISHED = reply({"topic": "t"}, status=201)


class Scene(Script):
    """Requests are silent at the address a, whose probes get what `at_a` yields: a node's id, or an outcome."""

    def __init__(self, at_a, *, address_count=3):
        super().__init__()
        self.a, self.at_a = self.nodes.all[0], itertools.cycle(at_a)
        self.addresses = self.nodes.all[:address_count]
        self.a.health.heard("n1", self.time, 0.0, is_probe=False)

    def probe(self, probe):
        if probe.node is not self.a:
            return super().probe(probe)
        self.probed.append("a")
        outcome = next(self.at_a)
        self.time += probe.timeout_s if outcome is SILENCE else 0.001
        if isinstance(outcome, str | Reply):
            self.a.health.heard(outcome if isinstance(outcome, str) else None, self.time, 0.001, is_probe=True)
        return reply({}) if isinstance(outcome, str) else outcome

    def check(self, actions):
        try:
            action = next(actions)
            while True:
                action = actions.send(self.probe(action))
        except StopIteration:
            pass

    def silence_s(self, call, *, member="n1", timeout_s=30.0):
        """Returns after how long the request leaves, or infinity if it stays for six seconds."""
        send = Send(self.a, call, 7.0, timeout_s, self.addresses, is_first=True)
        watch, sent_at = RequestWatch(send, member, self.check, lambda: self.time), self.time
        self.time += quiet_s(send)
        while self.time < sent_at + 6:
            try:
                look_at = watch.look(sent_at)
            except TimeoutError:
                return self.time - sent_at
            self.time = max(self.time, look_at)
        return math.inf


@pytest.mark.parametrize(("timeout_s", "most_s"), [(30, 1.0), (1, 0.6)])
def test_a_request_leaves_a_silent_node_if_another_responds(timeout_s, most_s):
    scene = Scene([SILENCE])
    assert scene.silence_s(PULL, timeout_s=timeout_s) <= most_s
    assert scene.probed == ["a", "b"]


def test_a_request_stays_if_no_node_responds():
    scene = Scene([SILENCE])
    scene.silent = {"b", "c"}
    assert scene.silence_s(PUBLISH) == math.inf


@pytest.mark.parametrize("outcome", ["n1", REFUSED, Reply(404, {}, b"")], ids=["alive", "stopping", "hidden"])
def test_a_pull_stays_with_a_node_that_may_be_alive(outcome):
    assert Scene([outcome]).silence_s(PULL) == math.inf


def test_a_request_that_is_not_safe_to_repeat_never_leaves():
    assert Scene([SILENCE]).silence_s(topics.purge_topic("t")) == math.inf


def test_a_node_that_has_been_slow_gets_more_time():
    scene = Scene([SILENCE])
    for _ in range(2):
        scene.a.health.heard("n1", scene.time, 1.0, is_probe=False)
    assert scene.silence_s(PULL) == pytest.approx(4.0)


def test_a_single_late_response_gives_a_node_no_more_time():
    scene = Scene([SILENCE])
    scene.a.health.heard("n1", scene.time, 1.0, is_probe=False)
    assert scene.silence_s(PULL) <= 1


def test_a_single_late_response_does_not_bring_a_silent_node_back():
    scene = Scene([SILENCE])
    scene.silence_s(PULL)
    scene.a.health.heard("n1", scene.time, 1.0, is_probe=False)
    assert scene.a.health.is_silent


def test_pulls_that_end_before_their_wait_show_that_a_node_is_prompt_again():
    scene = Scene([SILENCE])
    for _ in range(2):
        scene.a.health.heard("n1", scene.time, 1.0, is_probe=False)
    for took_s in (0.1, 0.1, 15.0, 0.1):
        scene.a.health.heard("n1", scene.time, took_s, wait_s=20.0, is_probe=False)
    assert scene.silence_s(PULL) <= 1


def test_all_requests_share_one_check():
    scene, checks = Scene([SILENCE]), []
    send, sent_at = Send(scene.a, PULL, 7.0, 30.0, scene.addresses), scene.time
    watches = [RequestWatch(send, "n1", checks.append, lambda: scene.time) for _ in range(100)]
    scene.time += quiet_s(send)
    for watch in watches:
        watch.look(sent_at)
    (check,) = checks
    scene.check(check)
    for watch in watches:
        with pytest.raises(TimeoutError):
            watch.look(sent_at)


@pytest.mark.parametrize("member", ["n1", None])
@pytest.mark.parametrize(
    ("reached", "leaves"),
    [(["n2", "n3"], False), (["n2", SILENCE], True), (["n2", "n3", "n2", "n1"], False), ([SILENCE], False)],
    ids=["avoided", "paused", "healthy", "all silent"],
)
def test_behind_a_balancer_only_the_node_with_the_request_counts(member, reached, leaves):
    silence_s = Scene(reached, address_count=1).silence_s(PULL, member=member)
    assert silence_s < 2 if leaves else silence_s == math.inf


@pytest.mark.parametrize("member", ["n1", None])
def test_only_one_check_looks_for_a_node_that_the_balancer_avoids(member):
    scene = Scene(["n2"], address_count=1)
    scene.silence_s(PULL, member=member)
    assert len(scene.probed) <= SAMPLES_MAX + 6 / SOLE_QUIET_S


def test_an_overdue_publish_is_repeated_and_the_next_one_waits_longer():
    scene = Scene(["n1"])
    assert [scene.silence_s(PUBLISH), scene.silence_s(PUBLISH)] == pytest.approx([2, 4], abs=0.2)
    assert Scene(["n1"]).silence_s(PUBLISH, timeout_s=3) == math.inf, "the second request would have less time"


def test_a_pull_from_several_topics_leaves_a_silent_node_and_asks_again_for_its_leases():
    scene = Scene([SILENCE])
    call = pulls.pull_topics(["t"], "c")
    scene.probe = lambda _: reply({})
    scene.play(call, [LOST, reply({"deliveries": []})])
    first, second = (send.call.headers for send in scene.sent)
    assert second == {**first, "Pull-Retry": "true"}
    del scene.probe
    assert scene.silence_s(call) < math.inf


def test_the_next_call_does_not_return_to_a_node_that_took_a_whole_deadline():
    script = Script()
    with pytest.raises(errors.UnknownOutcome):
        script.play(PUBLISH, [LOST], timeout_s=5)
    script.time += 11
    script.play(PUBLISH, [PUBLISHED])
    assert script.asked == ["a", "b"]


def test_a_silent_node_gets_no_request_until_it_has_responded():
    script, refusals = Script(), [problem("no_leader")] * 20
    script.play(PUBLISH, [PUBLISHED])
    script.silent, script.time = {"a"}, script.time + 1
    script.play(PUBLISH, [SILENCE, *refusals, PUBLISHED])
    assert "a" not in script.asked[2:]
    script.silent, script.time = set(), script.time + 2
    script.play(PUBLISH, [REFUSED, REFUSED, PUBLISHED])
    assert script.asked[-1] == "a"


@pytest.mark.parametrize("build", [pulls.pull, messages.consume])
def test_the_retry_of_a_waiting_request_ends_before_the_deadline(build):
    script = Script()
    script.play(replace(build("t", "c", wait_ms=20_000), read=bool), [LOST, reply(status=204)], timeout_s=10)
    retry = script.sent[1]
    assert (retry.call.wait_s, retry.left_s) == (0.001, 3)
    assert re.search(r'waitMs(=|":)1\b', retry.call.target + retry.call.body.decode())


@pytest.mark.parametrize("build", [pulls.pull, messages.consume])
def test_the_retry_of_a_waiting_request_waits_only_for_the_rest_of_its_time(build):
    script = Script()

    def answers():
        for answer in (problem("no_leader"), problem("no_leader"), reply(status=204)):
            script.time += 2
            yield answer

    script.play(replace(build("t", "c", wait_ms=5_000), read=bool), answers())
    sent = [each.call.target + each.call.body.decode() for each in script.sent]
    assert [re.search(r'waitMs(?:=|":)(\d+)', each)[1] for each in sent] == ["5000", "3000", "1000"]


def test_a_first_call_does_not_wait_at_an_address_that_refuses_its_probe():
    scene = Scene([REFUSED])
    scene.time += 60
    scene.play(PUBLISH, [PUBLISHED])
    assert (scene.probed, scene.asked, scene.pauses) == (["a", "b"], ["b"], [])


def test_first_calls_that_begin_together_share_one_probe():
    script = Script()
    first, second = (exchange(PUBLISH, script.nodes, timeout_s=30) for _ in range(2))
    probe = next(first)
    assert isinstance(next(second), Pause)
    sent = [first.send(script.probe(probe)), second.send(None)]
    assert [(type(each), each.node) for each in sent] == [(Send, probe.node)] * 2


def test_a_first_call_is_sent_to_a_node_that_responds():
    script = Script()
    script.silent = {"a"}
    for _ in range(2):
        script.play(replace(PUBLISH, is_repeatable=False), [PUBLISHED], timeout_s=1)
    assert (script.probed, script.asked, script.time) == (["a", "b"], ["b", "b"], pytest.approx(100.1))


def test_a_call_stays_once_with_a_relay_that_has_lost_a_member_of_another_shard():
    script, lost = Script(), problem("unknown_outcome", details={"shard": "shard-1"})
    script.play(PUBLISH, [lost, lost, PUBLISHED])
    assert script.asked == ["a", "a", "b"]


def test_behind_a_balancer_a_retry_first_gets_a_connection_that_responds():
    scene = Scene([SILENCE, SILENCE, "n2"])
    scene.nodes.all = scene.nodes.all[:1]
    scene.play(PUBLISH, [SILENCE, PUBLISHED])
    assert (scene.probed, scene.asked) == (["a"] * 3, ["a"] * 2)


def test_behind_a_balancer_a_retry_takes_that_connection_before_another_probe_can_close_it():
    scene = Scene(["n2"])
    scene.nodes.all = scene.nodes.all[:1]
    actions = exchange(PUBLISH, scene.nodes, timeout_s=30)
    next(actions)
    assert [type(actions.send(outcome)) for outcome in (SILENCE, None, reply({}))] == [Pause, Probe, Send]


def test_only_a_request_that_waits_probes_as_seldom_as_a_crowded_node_asks():
    scene = Scene([reply({}, headers={"retry-after": "5"})])
    scene.silence_s(PULL)
    waiting = pulls.pull("t", "c", wait_ms=20_000)
    assert [quiet_s(Send(scene.a, call, 7.0, 30.0, scene.addresses)) for call in (waiting, PUBLISH)] == [5, 0.4]
