"""Log time steps forward: what was promised to last lasts, what people read from a clock follows (P11)."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import Appended, DedupeId, Duplicate
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, SetConsumer
from falconq_cluster.server.machine.commands.deliver import Leased, Pulled
from falconq_cluster.server.machine.commands.deliver import SettleKind as Kind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic, TopicSet
from falconq_cluster.server.machine.operations.cleanup import is_due
from falconq_cluster.server.machine.stored_settings import Retry, TopicConfig, TopicSettings
from tests.unit.server.machine.delays import delayed, part
from tests.unit.server.machine.edits import explain
from tests.unit.server.machine.helpers import Node, append, node_at_once, pull
from tests.unit.server.machine.leasing import lease_pull, places, settle

HOUR_MS = 3_600_000
OTHER = b"o" * 16


def test_a_key_is_known_for_its_whole_window_over_a_step() -> None:
    node = Node()
    given = TopicSettings(dedupe_window_ms=5000)
    assert isinstance(node.result(SetTopic(0, "t", ANY_VERSION, is_change=False, given=given)), TopicSet)
    keyed = append("m", dedupe_id=DedupeId("key", 0))
    assert isinstance(node.result(keyed), Appended)
    node.step(HOUR_MS)
    node.reload()
    node.now_ms += 4999
    assert isinstance(node.result(keyed), Duplicate)
    node.now_ms += 1
    assert isinstance(node.result(keyed), Appended)


def test_a_lease_goes_on_over_a_step_and_is_settled_by_who_has_it() -> None:
    node = node_at_once()
    node.publish("1", "2")
    first = node.result(lease_pull(lease_ms=5000))
    assert isinstance(first, Leased)
    assert first.expires_ms == node.now_ms + 5000
    node.step(HOUR_MS)
    node.reload()
    assert places(node.result(lease_pull(nonce=OTHER))) == []
    assert settle(node, Kind.ACK, (0, 0)) == 1
    assert settle(node, Kind.EXTEND, (0, 1), ms=7000) == 1
    node.step(HOUR_MS)
    node.now_ms += 6999
    assert places(node.result(lease_pull(nonce=OTHER))) == []
    node.now_ms += 1
    again = node.result(lease_pull(nonce=OTHER, lease_ms=2000))
    assert places(again) == [(0, 1)]
    assert isinstance(again, Leased)
    assert again.expires_ms == node.now_ms + 2000


def test_what_is_given_back_for_a_time_waits_it_out_over_a_step() -> None:
    node = Node()
    node.add_topic("t", TopicConfig(1, ("low",), retry=Retry(3000, 3000)))
    node.publish("1", "2")
    assert len(places(node.result(lease_pull()))) == 2
    assert settle(node, Kind.NACK, (0, 0), ms=4000) == 1
    assert settle(node, Kind.NACK, (0, 1), ms=-1) == 1
    node.step(HOUR_MS)
    node.now_ms += 2999
    assert places(node.result(lease_pull())) == []
    node.now_ms += 1
    assert places(node.result(lease_pull())) == [(0, 1)]
    node.now_ms += 1000
    assert (0, 0) in places(node.result(lease_pull()))


def test_an_attempt_is_remembered_over_a_step() -> None:
    node = Node()
    node.publish("1")
    first = node.result(pull(attempt="a"))
    node.step(HOUR_MS)
    again = node.result(pull(attempt="a"))
    assert isinstance(first, Pulled)
    assert isinstance(again, Pulled)
    assert again.is_replay
    assert again.ranges == first.ranges


def test_a_consumer_is_not_deleted_by_a_step() -> None:
    node = Node()
    node.publish("1")
    node.result(SetConsumer(0, "t", "c", ConsumerSettings(expire_after_ms=600_000), ()))
    node.step(HOUR_MS)
    consumer = node.machine.state.topics["t"].consumers["c"]
    assert not is_due(node.machine.state, node.machine.state.topics["t"], consumer, node.elapsed_ms)
    node.command(Expire([("t", "c")], []))
    assert node.views.consumer_exists("t", "c")
    shown = node.views.consumers.consumer("t", "c")
    assert shown is not None
    assert shown.used_ms == node.now_ms
    node.now_ms += 600_000
    node.command(Expire([("t", "c")], []))
    assert not node.views.consumer_exists("t", "c")


def test_the_end_of_a_lease_is_shown_in_the_time_that_people_read() -> None:
    node = Node()
    node.publish("1")
    message = f"{node.machine.applied_index}.0"
    node.result(lease_pull(lease_ms=5000))
    node.now_ms += 1000
    node.step(HOUR_MS)
    node.publish("2")
    view = explain(node, message, consumer="c")
    assert view is not None
    assert (view.together.state, view.together.until_ms) == ("leased", node.now_ms + 4000)


def test_due_times_and_times_to_live_follow_the_clock_that_people_read() -> None:
    node = Node()
    node.publish("0")
    node.result(delayed(part("later", delay_ms=HOUR_MS)))
    node.result(delayed(replace(part("short", delay_ms=0), ttl_ms=HOUR_MS)))
    node.step(HOUR_MS)
    assert node.machine.state.delays.next_ms == node.now_ms
    assert node.consume() == ["0"]


@given(st.lists(st.tuples(st.sampled_from(("pass", "step", "publish", "lease", "nack")), st.integers(1, 4000))))
def test_nothing_that_was_promised_ends_before_its_time_has_passed(moves: list[tuple[str, int]]) -> None:
    node, elapsed_ms = Node(), 0
    node.publish("0")
    known: dict[str, int] = {}
    bound: dict[tuple[int, int], int] = {}
    """Keys and messages, and until when they are."""
    mine: list[tuple[int, int]] = []
    for kind, ms in moves:
        if kind == "pass":
            node.now_ms += ms
            elapsed_ms += ms
        elif kind == "step":
            node.step(ms * 1000)
            node.reload()
        elif kind == "publish":
            key = f"k{ms % 5}"
            is_new = isinstance(node.result(append(key, dedupe_id=DedupeId(key, 0))), Appended)
            assert is_new is (known.get(key, 0) <= elapsed_ms)
            known[key] = elapsed_ms + 300_000 if is_new else known[key]
        elif kind == "lease":
            given = places(node.result(lease_pull(1, lease_ms=1000 + ms)))
            assert all(bound.get(place, 0) <= elapsed_ms for place in given)
            bound |= dict.fromkeys(given, elapsed_ms + 1000 + ms)
            mine += given
        elif mine and settle(node, Kind.NACK, mine[-1], ms=ms):
            bound[mine[-1]] = elapsed_ms + ms
