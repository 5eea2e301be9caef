"""What waits for room is known on every node, and is forgotten once its writes have stopped."""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.room.waits import REMEMBERED_MS, WAITS_MAX, RoomWaits
from tests.unit.server.broker.manual_clock import ManualClock

FULL, DISK_LOW = FalconQError("topic_full", "it is full"), FalconQError("disk_low", "the disks are low")
SOURCE = "orders", "billing"


def test_a_wait_keeps_its_start_while_it_is_refused_and_then_ends():
    clock = ManualClock()
    waits, began_ms = RoomWaits(clock), clock.wall_ms()
    for _ in range(3):
        waits.note("invoices", FULL, SOURCE)
        clock.now_ms += REMEMBERED_MS - 1
    assert [(each.limit, each.since_ms) for each in waits.current()] == [("retention", began_ms)]
    clock.now_ms += 1
    assert waits.current() == []


def test_a_member_announces_its_own_refusals_once_and_never_those_that_it_has_heard():
    first, second = RoomWaits(ManualClock()), RoomWaits(ManualClock())
    first.note("invoices", FULL, SOURCE)
    second.heard(first.to_announce())
    assert second.current() == first.current() != []
    assert first.to_announce() == second.to_announce() == []


def test_a_refusal_for_a_rate_is_no_wait_for_room():
    waits = RoomWaits(ManualClock())
    waits.note("invoices", FalconQError("quota_exceeded", "too fast", details={"publishesPerSecond": 5}), SOURCE)
    assert waits.current() == []


def test_a_full_topic_is_relieved_by_its_own_consumers_and_a_disk_by_all_that_do_not_wait():
    waits = RoomWaits(ManualClock())
    waits.note("invoices", FULL, SOURCE)
    assert [waits.is_relieved_by(each) for each in ("orders", "invoices", "mails")] == [False, True, False]
    waits.note("invoices", DISK_LOW, SOURCE)
    assert [waits.is_relieved_by(each) for each in ("orders", "invoices", "mails")] == [False, True, True]


def test_a_topic_holds_up_itself_and_all_whose_waits_lead_to_it():
    waits = RoomWaits(ManualClock())
    assert waits.held_up_by("a") == {"a"}
    for source, target in ("ab", "ax", "bc", "cb", "da"):
        waits.note(target, FULL, (source, "workers"))
    assert [waits.held_up_by(each) for each in "abdx"] == [set("ad"), set("abcd"), set("d"), set("adx")]


def two_shards(clock):
    """Returns the waits of two shards that report to each other."""
    first, second = RoomWaits(clock), RoomWaits(clock)
    first.report, second.report = lambda wait, _: second.record(wait), lambda wait, _: first.record(wait)
    return first, second


def test_two_shards_in_a_circle_do_not_keep_an_ended_wait_alive():
    clock, is_circular = ManualClock(), []
    of_a, of_b = two_shards(clock)
    of_b.note("side", FULL, ("b", "workers"))
    for _ in range(4):
        of_b.note_foreign("b", [FULL], ("a", "workers"))
        of_a.note_foreign("a", [FULL], ("b", "workers"))
        assert of_a.closes_circle("b", "a")
        is_circular.append(of_a.closes_circle("side", "a"))
        clock.now_ms += REMEMBERED_MS // 2
    assert is_circular == [True, True, False, False]


def test_the_flows_of_a_topic_that_waits_for_another_shard_lift_no_limit():
    of_photos, of_mails = two_shards(ManualClock())
    of_mails.note_foreign("mails", [FULL], ("photos", "workers"))
    assert of_photos.closes_circle("mails", "photos")
    assert of_photos.held_up_by("mails") == {"mails"}


def test_the_number_of_waits_is_bounded():
    waits = RoomWaits(ManualClock())
    for number in range(WAITS_MAX + 1):
        waits.note(f"topic-{number}", FULL)
    assert len(waits.current()) == len(waits.to_announce()) == WAITS_MAX
