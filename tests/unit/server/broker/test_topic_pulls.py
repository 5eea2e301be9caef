"""One pull over several topics: its order, its one bound, its long poll, and what it leaves to others (P13, P19)."""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer, PauseConsumer
from falconq_cluster.server.machine.commands.topics import DeleteTopic, SetTopic
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.unit.server.broker.loopback import append
from tests.unit.server.broker.topics_rig import Rig, Worker


def test_the_first_topics_are_emptied_first_and_the_number_is_for_all_together():
    rig = Rig("a", "b", "c")
    for topic in "cba":
        rig.put(topic, f'"{topic}1"', f'"{topic}2"')
    assert rig.ask("a", "b", "c", count=3).got == [("a", '"a1"'), ("a", '"a2"'), ("b", '"b1"')]
    assert rig.ask("a", "b", "c", count=9).got == [("b", '"b2"'), ("c", '"c1"'), ("c", '"c2"')]
    assert rig.ask("a", "b", "c", count=9).reasons == {"a": "empty", "b": "empty", "c": "empty"}


def test_a_fair_pull_begins_with_each_of_the_topics_now_and_then():
    rig = Rig("a", "b", "c")
    for topic in "abc":
        rig.put(topic, *(f'"{number}"' for number in range(60)))
    first = [rig.ask("a", "b", "c", is_fair=True).got[0][0] for _ in range(60)]
    assert {*first} == {"a", "b", "c"}


def test_a_waiting_pull_ends_with_the_first_message_of_any_topic():
    rig = Rig("a", "b")
    worker = rig.ask("a", "b", wait_ms=20_000)
    rig.cluster.advance(500)
    assert not worker.answers
    rig.put("b", '"x"')
    assert worker.got == [("b", '"x"')]
    assert rig.pulls["n2"].waiting_count == 0


def test_messages_that_come_together_are_delivered_in_the_order_of_the_topics():
    rig = Rig("a", "b")
    worker = rig.ask("a", "b", count=2, wait_ms=20_000)
    rig.cluster["n1"].submit(append('"late"', topic="b"))
    rig.cluster["n1"].submit(append('"first"', topic="a"))
    rig.cluster.settle()
    assert worker.got == [("a", '"first"'), ("b", '"late"')]


def test_a_pull_that_waited_in_vain_says_why_for_each_topic():
    rig = Rig("a", "b")
    rig.cluster["n1"].submit(PauseConsumer(0, "b", "c", is_paused=True))
    worker = rig.ask("a", "b", "not there yet", wait_ms=2_000)
    rig.cluster.advance(1_900)
    assert not worker.answers
    rig.cluster.advance(200)
    assert worker.reasons == {"a": "empty", "b": "paused", "not there yet": "empty"}


def test_a_topic_may_be_created_while_a_pull_waits_for_it():
    rig = Rig("a")
    worker = rig.ask("a", "new", wait_ms=20_000)
    rig.put("new", '"x"')
    assert worker.got == [("new", '"x"')]


def test_one_message_wakes_one_of_many_pulls_with_one_entry():
    rig = Rig("a", "b")
    workers = [rig.ask("a", "b", wait_ms=20_000) for _ in range(50)]
    before = rig.pull_count()
    rig.put("a", '"x"')
    assert [bool(worker.answers) for worker in workers] == [True] + 49 * [False]
    assert rig.pull_count() == before + 1


def test_what_a_full_pull_leaves_goes_to_those_who_were_passed_over_for_it():
    rig = Rig("a", "b")
    both = rig.ask("a", "b", wait_ms=20_000)
    alone = rig.pull("n2", topic="b", wait_ms=20_000)
    rig.cluster["n1"].submit(append('"b"', topic="b"))
    rig.cluster["n1"].submit(append('"a"', topic="a"))
    rig.cluster.settle()
    assert both.got == [("a", '"a"')]
    assert alone.got == ['"b"']


def test_a_topic_that_fails_ends_the_pull_only_if_no_other_one_has_messages():
    rig = Rig("a", "b", limits=BrokerLimits(auto_create=False))
    (error,) = rig.ask("missing", "a", wait_ms=20_000).answers
    assert isinstance(error, FalconQError)
    assert error.code.code == "topic_not_found"
    assert rig.pulls["n2"].waiting_count == 0
    rig.put("a", '"x"')
    assert rig.ask("missing", "a", wait_ms=20_000).got == [("a", '"x"')]
    rig.cluster["n1"].submit(SetTopic(0, "b", 0, is_change=True, given=TopicSettings(auto_create_consumers=False)))
    rig.cluster["n1"].submit(DeleteConsumer(0, "b", "c"))
    rig.put("b", '"nobody gets it"')
    rig.put("a", '"y"')
    assert rig.ask("b", "a").got == [("a", '"y"')]
    (error,) = rig.ask("b", "a").answers
    assert isinstance(error, FalconQError)
    assert error.code.code == "consumer_not_found"


def test_a_topic_that_is_deleted_counts_as_an_empty_one_from_then_on():
    rig = Rig("a", "b")
    worker = rig.ask("a", "b", wait_ms=20_000)
    rig.cluster["n1"].submit(DeleteTopic(0, "b", 0))
    rig.cluster.settle()
    assert not worker.answers
    rig.put("b", '"new"')
    assert worker.got == [("b", '"new"')]


def test_a_client_that_goes_leaves_nothing_behind():
    rig = Rig("a", "b")
    gone, stays = rig.ask("a", "b", wait_ms=20_000), rig.ask("a", "b", wait_ms=20_000)
    gone.pull.cancel()
    rig.put("b", '"x"')
    assert (gone.answers, stays.got) == ([], [("b", '"x"')])
    assert rig.pulls["n2"].waiting_count == 0


def test_a_node_that_stops_answers_at_once():
    rig = Rig("a", "b")
    worker = rig.ask("a", "b", wait_ms=20_000)
    rig.pulls["n2"].end_waits()
    assert worker.reasons == {"a": "empty", "b": "empty"}


def test_a_node_that_may_be_behind_does_not_deny_a_topic():
    limits = BrokerLimits(auto_create=False)
    rig = Rig(limits=limits)
    rig.cluster.elect(None)
    worker = Worker(rig, "n2", ["a", "b"], 1, 0, is_fair=False)
    rig.cluster.advance(limits.no_leader_wait_ms + 300)
    (answer,) = worker.answers
    assert isinstance(answer, FalconQError)
    assert answer.code.code == "not_ready"


def test_a_waiting_pull_ends_when_one_of_its_consumers_is_deleted():
    rig = Rig("a", "b")
    waiting = rig.ask("a", "b", wait_ms=20_000)
    rig.cluster["n1"].submit(DeleteConsumer(0, "a", "c"))
    rig.cluster.settle()
    assert waiting.got == []


def test_only_a_topic_whose_jobs_wait_for_room_in_another_of_the_pull_goes_last():
    rig = Rig("urgent", "first", "second")
    for topic in ("urgent", "first", "second"):
        rig.put(topic, "1", "2", "3")
    rig.cluster["n2"].engine.room_waits.note("second", FalconQError("topic_full", "it is full"), ("first", "c"))
    assert [rig.ask(*topics).got[0][0] for topics in (("urgent", "second"), ("first", "urgent"))] == ["urgent", "first"]
    assert rig.ask("first", "second").got[0][0] == "second"
