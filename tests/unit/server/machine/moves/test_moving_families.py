"""What a move between shards does with time, and with steps that come late. `mixed/moved.py` checks the rest."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import AppendMany, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.cluster import RaiseVersion, Tick
from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.directory import DeleteForeign, TopicSeed
from falconq_cluster.server.machine.commands.topics import EraseDeleted, PurgeWithDelayed, SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.operations.imports import fences, imports
from falconq_cluster.server.machine.operations.imports.imports import has_imported
from falconq_cluster.server.machine.state.leases_in_flight import InFlight
from falconq_cluster.server.machine.stored_settings import TopicSettings
from falconq_cluster.server.machine.views import export
from falconq_cluster.server.shards.directory import changes
from tests.unit.server.machine.edits import position_of
from tests.unit.server.machine.helpers import problems_of
from tests.unit.server.machine.shard_pair import ShardPair

NONCE = bytes(16)


def lease(node, count):
    return node.result(LeasePull(0, "t", "c", count, 1 << 20, 1000, 0, NONCE, 0))


def ack(node, offset):
    return not node.result(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, offset, NONCE)])).failed


@pytest.mark.rule("P22")
@pytest.mark.parametrize("deliveries_max", [1, 20], ids=["last delivery", "lease run"])
@pytest.mark.parametrize("end", ["switch", "abort"])
def test_a_lease_has_as_much_time_left_after_the_pause_as_before(end, deliveries_max):
    pair = ShardPair(["t"])
    pair.home.result(SetTopic(0, "t", 0, False, TopicSettings(deliveries_max=deliveries_max)))
    pair.home.publish("a", "b")
    lease(pair.home, 2)
    pair.begin()
    pair.copy_page()
    pair.wait(400)
    pair.fence()
    for step in (pair.finish_copy, getattr(pair, end)):
        pair.wait(60_000)
        for node in pair.nodes:
            node.command(Expire([("t", "c")], []))
            node.reload()
        step()
    assert pair.home is pair.nodes[end == "switch"]
    pair.wait(599)
    assert ack(pair.home, 0)
    pair.wait(1)
    assert not ack(pair.home, 1)


def with_many_leases(count):
    """Returns a pair whose family has so many single leases of a second, then one run of two, and begins its move."""
    pair = ShardPair(["t"])
    pair.home.result(SetTopic(0, "t", 0, False, TopicSettings(in_flight_max=10_000)))
    pair.home.result(AppendMany(0, "t", [Part(0, 0, count + 2, pack_record(b"1") * (count + 2))], may_create=True))
    for size in [1] * count + [2]:
        lease(pair.home, size)
    pair.begin()
    return pair


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(fences, "LARGE_ROWS_MIN", 30)
    monkeypatch.setattr(imports, "PRELOADED_ROWS_MAX", 10)


@pytest.mark.rule("P22")
@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("pause_ms", [0, fences.GRACE_MS, 60_000])
def test_the_leases_of_a_large_family_get_the_grace_or_the_longer_pause(pause_ms):
    pair = with_many_leases(40)
    pair.copy_page()
    pair.wait(400)
    pair.fence()
    pair.finish_copy()
    pair.wait(pause_ms)
    with patch.object(fences, "_resume", wraps=fences._resume) as resume:
        pair.switch()
    assert resume.called == (pause_ms > fences.GRACE_MS)
    pair.wait(599 + max(fences.GRACE_MS - pause_ms, 0))
    assert (ack(pair.home, 0), ack(pair.home, 40)) == (True, True)
    pair.wait(1)
    assert (ack(pair.home, 1), ack(pair.home, 41)) == (False, False)


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("pause_ms", [700, 60_000])
def test_a_lease_that_ends_behind_the_fence_before_it_is_copied_goes_on(pause_ms):
    pair = with_many_leases(40)
    pair.wait(400)
    pair.fence()
    pair.wait(pause_ms)
    pair.finish_copy()
    pair.switch()
    pair.wait(599)
    assert (ack(pair.home, 0), ack(pair.home, 40)) == (True, True)


@pytest.mark.usefixtures("small_limits")
def test_a_lease_that_had_ended_long_before_the_copy_stays_ended():
    pair = with_many_leases(40)
    pair.wait(1000 + fences.GRACE_MS)
    pair.fence()
    pair.finish_copy()
    pair.switch()
    assert not ack(pair.home, 0)


@pytest.mark.usefixtures("small_limits")
def test_no_entry_loads_all_leases_of_a_topic_and_a_restart_in_between_changes_nothing():
    def loaded(restart_at):
        pair, counts = with_many_leases(95), []
        pair.fence()
        while (finish := pair.copy_page()) is None:
            pass
        while pair.other.machine.state.staged:
            assert pair.other.machine.state.held_count.value == 0
            with patch.object(InFlight, "put", autospec=True, side_effect=InFlight.put) as put:
                pair.other.command(finish)
            counts.append(put.call_count)
            if len(counts) == restart_at:
                pair.other.reload()
        pair.switch()
        assert (pair.home.machine.state.held_count.value, problems_of(pair.home)) == (97, [])
        return counts, pair.home.machine.digest

    counts, digest = loaded(None)
    assert max(counts) <= 11
    assert loaded(4)[1] == digest


def test_a_message_that_becomes_due_during_the_copy_is_released_once():
    pair = ShardPair(["t"])
    pair.home.result(AppendMany(0, "t", [Part(0, 0, 1, pack_record(b"1"), delay_ms=100)], may_create=True))
    pair.begin()
    pair.copy_page()
    pair.wait(100)
    pair.other.command(ReleaseDelayed())
    pair.fence()
    pair.finish_copy()
    pair.switch()
    pair.home.command(ReleaseDelayed())
    assert pair.home.consume() == ["1"]
    assert (pair.home.machine.state.delays.count, problems_of(pair.home)) == (0, [])


def test_ids_and_times_go_on_rising_in_a_shard_that_is_behind():
    pair = ShardPair(["t"])
    pair.home.step(5000)
    for number in range(30):
        pair.home.publish(str(number))
    pair.move()
    pair.home.publish("30")
    messages = pair.home.views.peek("t", partition=0, offset=0, count=100)
    stamps = [(int(each.id.partition(".")[0]), each.timestamp_ms) for each in messages]
    assert stamps[-1][0] > stamps[-2][0]
    assert stamps[-1][1] >= stamps[-2][1]
    found = [position_of(pair.home.views, "t", index, 0).offset for index, _ in stamps]
    assert found == list(range(31))


@pytest.mark.rule("P23")
def test_a_copy_from_under_an_earlier_fence_never_becomes_topics():
    pair = ShardPair(["t"])
    pair.home.publish("a")
    pair.begin()
    pair.fence()
    finish = pair.copy_page()
    pair.change(*changes.lifted(pair.directory.moving.values()))
    pair.home.publish("b")
    pair.fence()
    assert isinstance(pair.other.result(finish), Refused)
    assert not has_imported(pair.other.machine.state, pair.directory.moving["t"])
    pair.finish_copy()
    assert has_imported(pair.other.machine.state, pair.directory.moving["t"])
    pair.switch()
    assert pair.home.consume() == ["a", "b"]


@pytest.mark.parametrize("version", [9, 10])
def test_pages_apply_once_and_in_order_and_a_late_one_leaves_the_topics_alone(version):
    pair = ShardPair(["t"], version=version)
    pair.home.publish("a")
    pair.begin()
    first, _ = pair.home.export.next_page(pair.home.elapsed_ms)
    assert pair.other.result(first) == pair.other.result(first) == Done()
    assert isinstance(pair.other.result(replace(first, sequence=2)), Refused)
    pair.fence()
    pair.finish_copy()
    late = pair.other.result(replace(first, attempt=b"of a deposed leader"))
    assert isinstance(late, Done if version == 9 else Refused)
    pair.switch()
    assert isinstance(pair.home.result(first), Refused)
    assert pair.home.consume() == ["a"]
    assert pair.home.machine.state.imports.staging is None


def tenants(count):
    """Returns a pair whose family `t` has so many topics with one message each, between those of another family."""
    pair = ShardPair(["t"])
    for number in range(count):
        for family in ("t", "other"):
            pair.home.command(AppendMany(0, f"{family}.{number}", [Part(0, 0, 1, pack_record(b"1"))], may_create=True))
    return pair


def test_no_page_or_entry_of_a_move_grows_with_the_number_of_topics(monkeypatch):
    def largest_steps(count):
        pair, seeks, loaded = tenants(count), [], []
        pair.begin()
        pair.fence()
        finish, reader = None, pair.home.machine.reader
        while finish is None:
            with patch.object(reader, "scan", wraps=reader.scan) as scan:
                finish = pair.copy_page()
            seeks.append(scan.call_count)
        while pair.other.machine.state.staged:
            assert not has_imported(pair.other.machine.state, pair.directory.moving["t"])
            loaded.append(len(pair.other.command(finish).changes))
            pair.other.reload()
        pair.switch()
        assert (len(pair.home.machine.state.topics), problems_of(pair.home)) == (count, [])
        return max(seeks), max(loaded), finish.size_bytes() // 100

    monkeypatch.setattr(export, "PAGE_ROWS_MAX", 30)
    monkeypatch.setattr(imports, "LOADED_ROWS_MAX", 100)
    seeks, *others = largest_steps(150)
    assert seeks <= 31
    assert others == list(largest_steps(50)[1:])


def test_a_member_that_restarts_between_two_entries_of_the_loading_writes_the_same_bytes(monkeypatch):
    def digest(*, restarts):
        pair = tenants(30)
        pair.begin()
        pair.fence()
        finish = pair.copy_page()
        while pair.other.machine.state.staged:
            pair.other.command(finish)
            if restarts:
                pair.other.reload()
        return pair.other.machine.digest

    monkeypatch.setattr(imports, "LOADED_ROWS_MAX", 50)
    assert digest(restarts=True) == digest(restarts=False)


def test_an_abandoned_copy_is_erased_a_few_topics_at_a_time(monkeypatch):
    monkeypatch.setattr(imports, "DISCARDED_MAX", 5)
    pair = tenants(30)
    pair.begin()
    pair.copy_page()
    pair.abort()
    target = pair.other
    while target.machine.state.deletions:
        assert len(target.machine.state.deletions) <= 5
        assert problems_of(target) == []
        target.command(EraseDeleted())
    assert list(target.store.scan_keys(keys.STAGED, b"\xff")) == []


def test_a_shard_that_was_restored_in_the_middle_of_the_loading_gets_all_topics(monkeypatch):
    monkeypatch.setattr(imports, "LOADED_ROWS_MAX", 50)
    pair = tenants(30)
    pair.begin()
    pair.fence()
    pair.other.command(pair.copy_page())
    assert 0 < len(pair.other.machine.state.topics) < 30
    pair.switch()
    assert (len(pair.home.machine.state.topics), problems_of(pair.home)) == (30, [])


@pytest.mark.parametrize("repair", ["upgrade", "move"])
def test_delayed_messages_that_the_purge_mark_of_a_seed_has_hidden_are_delivered(repair):
    def delay(text, delay_ms):
        part = Part(0, 0, 1, pack_record(text), delay_ms=delay_ms)
        assert not isinstance(pair.home.result(AppendMany(0, "t", [part], may_create=True)), Refused)

    def release(after_ms):
        pair.wait(after_ms)
        pair.home.command(ReleaseDelayed())
        return pair.home.consume()

    pair = ShardPair(["t"], version=9)
    for _ in range(20):
        pair.home.command(Tick())
    delay(b"0", 10_000)
    pair.home.result(PurgeWithDelayed(0, "t"))
    seed = TopicSeed("t", encode_row(pair.home.machine.state.topics["t"].row()), ())
    pair.change(replace(pair.directory.homes["t"], shard=1, move_id=1, seeds=(seed,)))
    pair.other.result(DeleteForeign(0, ("t",)))
    delay(b"1", 100)
    delay(b"2", 1000)
    pair.home.reload()
    assert release(100) == []
    if repair == "upgrade":
        pair.home.command(RaiseVersion(10))
    else:
        pair.other.command(RaiseVersion(10))
        pair.move()
    counted = pair.home.machine.state.topics["t"].delayed_count
    pair.home.reload()
    assert counted == pair.home.machine.state.topics["t"].delayed_count == 2
    assert (release(0), release(900), problems_of(pair.home)) == (["1"], ["2"], [])


def test_delayed_messages_that_two_purges_cover_after_a_move_leave_the_count_once():
    def delay(count):
        for _ in range(count):
            pair.home.result(AppendMany(0, "t", [Part(0, 0, 1, pack_record(b"1"), delay_ms=100)], may_create=True))

    pair = ShardPair(["t"])
    for _ in range(2):
        delay(2)
        pair.home.result(PurgeWithDelayed(0, "t"))
    delay(3)
    pair.move()
    while pair.home.machine.state.deletions:
        pair.home.command(EraseDeleted())
    assert (pair.home.machine.state.delays.count, problems_of(pair.home)) == (3, [])
