"""A whole store in chunks, from a frozen state into a fresh one (P8)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from falconq_cluster.server.raft.frames import Frame, SnapshotChunk, SnapshotFailed, SnapshotFetch
from falconq_cluster.server.raft.snapshots.transfer import (
    IDLE_MS,
    SILENCE_MS,
    STILL_HERE_MS,
    WINDOW_BYTES,
    WINDOW_CHUNKS,
)
from tests.unit.server.raft.snapshot_pair import SOME, Pair, contents


@given(
    st.dictionaries(st.binary(min_size=1, max_size=8), st.binary(max_size=40), max_size=30),
    st.integers(1, 200),
)
def test_what_arrives_is_what_was_frozen(pairs: dict[bytes, bytes], chunk_bytes: int):
    pair = Pair(pairs, chunk_bytes=chunk_bytes)
    pair.transfer()
    (whole,) = pair.wholes
    assert contents(whole.store.store) == pairs
    assert (whole.index, whole.last_term, whole.pairs_count) == (71, 4, len(pairs))


def test_writes_during_the_transfer_are_not_in_it():
    pair = Pair(SOME)
    pair.start()
    while pair.asked:
        pair.serve()
        pair.store.write([(b"k039", b"later"), (b"zz", b"later")])
        pair.take()
    assert contents(pair.wholes[0].store.store) == SOME
    assert pair.frozen_count == 1


LARGE = {b"k%04d" % number: b"v" * 100 for number in range(100)}
"""A chunk each."""


@pytest.mark.rule("L10")
def test_a_window_of_chunks_is_asked_for_at_once_and_one_is_sent_in_a_turn():
    pair = Pair(LARGE)
    pair.start()
    assert pair.asked == [SnapshotFetch(1, 0, WINDOW_CHUNKS)]
    pair.server.fetch_received("n2", pair.asked.pop())
    for sent_count in range(WINDOW_CHUNKS):
        assert len(pair.answers) == sent_count
        (turn,) = pair.turns
        pair.turns.clear()
        turn()
    assert len(pair.answers) == WINDOW_CHUNKS
    assert not pair.turns


def test_what_comes_in_faster_than_it_is_written_is_not_asked_for():
    pair = Pair(LARGE)
    pair.background.is_held = True
    pair.transfer()
    assert pair.pull.next_number == WINDOW_CHUNKS
    assert not pair.asked
    pair.background.is_held = False
    pair.work()
    assert [frame.number for frame in pair.asked] == list(range(WINDOW_CHUNKS, 2 * WINDOW_CHUNKS))


def test_chunks_that_are_large_are_fewer_on_their_way():
    megabyte = 1 << 20
    pairs = {b"k%02d" % number: bytes([number]) * megabyte for number in range(12)}
    pair = Pair(pairs)
    pair.background.is_held = True
    pair.start()
    pair.serve()
    assert len(pair.answers) == WINDOW_BYTES // megabyte
    pair.background.is_held = False
    pair.take()
    pair.serve()
    assert 0 < len(pair.answers) <= WINDOW_BYTES // megabyte
    pair.take()
    pair.transfer()
    assert contents(pair.wholes[0].store.store) == pairs


def test_a_puller_that_waits_for_its_own_disk_keeps_the_transfer():
    pair = Pair(LARGE)
    pair.background.is_held = True
    pair.transfer()
    for _ in range(3 * IDLE_MS // STILL_HERE_MS):
        pair.now_ms += STILL_HERE_MS
        pair.puller.check_idle()
        pair.serve()
        pair.server.close_idle()
    pair.background.is_held = False
    pair.work()
    pair.transfer()
    assert contents(pair.wholes[0].store.store) == LARGE
    assert pair.frozen_count == 1


def test_a_puller_that_installs_for_long_keeps_the_index_pinned():
    pair = Pair(SOME)
    pair.transfer()
    for _ in range(3 * IDLE_MS // STILL_HERE_MS):
        pair.now_ms += STILL_HERE_MS
        pair.puller.check_idle()
        pair.serve()
        pair.server.close_idle()
    assert pair.server.pinned_index(0) == 71


def damaged(frame: Frame) -> Frame:
    assert isinstance(frame, SnapshotChunk)
    key, value = frame.pairs[0]
    return replace(frame, pairs=[(key, value + b"x"), *frame.pairs[1:]])


@pytest.mark.rule("S7")
def test_a_chunk_that_does_not_fit_the_digest_ends_the_pull_and_the_next_starts_anew():
    pair = Pair(SOME)
    pair.start()
    pair.serve()
    pair.answers = pair.answers[:3]
    assert "does not fit its digest" in (pair.take(damaged)[0] or "")
    assert pair.puller.pull is None
    pair.transfer()
    assert len(pair.wholes) == 1
    assert contents(pair.wholes[0].store.store) == SOME


@pytest.mark.parametrize("flipped", [{"is_last": True}, {"index": 3}, {"term": 3}])
def test_a_chunk_that_was_changed_around_its_pairs_ends_the_pull(flipped: dict[str, int]):
    """One flipped bit made a part of a store the whole of it."""
    pair = Pair(SOME)
    pair.start()
    pair.serve()
    pair.answers = pair.answers[:1]
    assert "does not fit its seal" in (pair.take(lambda frame: replace(frame, **flipped))[0] or "")
    assert pair.puller.pull is None
    assert not pair.wholes


def test_a_repeated_or_later_chunk_is_never_taken_for_the_next():
    pair = Pair(LARGE)
    pair.start()
    pair.serve()
    first, second, third, *_ = pair.answers
    pair.answers = [first, first, third, second, first]
    pair.take()
    assert pair.pull.next_number == 2


def test_chunks_of_another_source_or_transfer_are_ignored():
    pair = Pair(SOME)
    pair.start()
    pair.serve()
    chunk = pair.answers[0]
    assert isinstance(chunk, SnapshotChunk)
    assert pair.puller.chunk_received("n3", chunk) is None
    assert pair.pull.next_number == 0
    pair.puller.start(source="n3", term=5)
    pair.take()
    assert pair.pull.next_number == 0


def test_chunks_that_were_lost_are_asked_for_again_and_are_the_same():
    pair = Pair(LARGE)
    pair.start()
    pair.serve()
    lost, pair.answers = pair.answers, pair.answers[:2]
    pair.take()
    pair.asked.clear()  # What it asked for meanwhile is lost too.
    pair.now_ms += SILENCE_MS
    pair.puller.check_idle()
    assert [(frame.number, frame.count) for frame in pair.asked] == [(2, WINDOW_CHUNKS)]
    pair.serve()
    assert pair.answers[: WINDOW_CHUNKS - 2] == lost[2:]
    pair.take()
    pair.transfer()
    assert contents(pair.wholes[0].store.store) == LARGE


def test_the_longer_nothing_comes_the_more_seldom_it_is_asked_for_again():
    pair = Pair(LARGE)
    pair.start()
    pair.asked.clear()
    times = []
    for _ in range(IDLE_MS // 100):
        pair.now_ms += 100
        pair.puller.check_idle()
        times += [pair.now_ms - 1000 for frame in pair.asked if frame.count]
        pair.asked.clear()
    assert times == [SILENCE_MS, 2 * SILENCE_MS, 4 * SILENCE_MS]


def test_a_pull_goes_on_while_chunks_that_were_asked_for_twice_fill_a_slow_link():
    pair = Pair(LARGE)
    pair.start()
    pair.serve()
    pair.now_ms += SILENCE_MS
    pair.puller.check_idle()
    link: list[Frame] = []
    while pair.asked or link:
        pair.serve()
        link += pair.answers
        pair.answers, link = link[:1], link[1:]
        pair.now_ms += IDLE_MS // (WINDOW_CHUNKS - 2)
        pair.take()
        pair.puller.check_idle()
    assert contents(pair.wholes[0].store.store) == LARGE


def test_the_same_offer_again_changes_nothing_and_another_one_starts_anew():
    pair = Pair(SOME)
    pair.start()
    pair.start()
    assert (pair.incoming_count, len(pair.asked)) == (1, 1)
    pair.puller.start(source="n1", term=5)
    assert (pair.incoming_count, len(pair.asked)) == (2, 2)


def test_the_same_offer_after_the_source_was_lost_starts_anew_at_once():
    pair = Pair(SOME)
    pair.start()
    pair.puller.source_lost("n3")
    pair.start()
    assert pair.incoming_count == 1
    pair.puller.source_lost("n1")
    assert pair.puller.pull is None
    pair.start()
    assert (pair.incoming_count, pair.asked[-1].transfer_id) == (2, 2)


def test_a_pull_that_is_whole_needs_its_source_no_more():
    pair = Pair(SOME)
    pair.transfer()
    pair.puller.source_lost("n1")
    assert pair.puller.pull is pair.wholes[0]


def test_a_transfer_that_is_not_known_any_more_fails_and_is_given_up():
    pair = Pair(LARGE)
    pair.start()
    pair.serve()
    pair.take()
    pair.server.peer_lost("n2")
    pair.serve()
    assert isinstance(pair.answers[0], SnapshotFailed)
    pair.take()
    assert pair.puller.pull is None


def test_a_node_that_does_not_lead_serves_no_snapshots():
    pair = Pair(SOME)
    pair.is_leader = False
    pair.start()
    pair.serve()
    assert isinstance(pair.answers[0], SnapshotFailed)
    pair.take()
    assert pair.puller.pull is None


@pytest.mark.parametrize("is_served", [True, False])
def test_an_idle_transfer_is_given_up_on_both_sides(is_served: bool):
    pair = Pair(SOME)
    pair.start()
    if is_served:
        pair.serve()
    pair.now_ms += IDLE_MS + 1
    pair.server.close_idle()
    pair.puller.check_idle()
    assert pair.puller.pull is None
    assert pair.server.pinned_index(0) is None


def test_the_index_of_a_transfer_is_pinned_until_a_while_after_its_last_request():
    pair = Pair(SOME)
    assert pair.server.pinned_index(0) is None
    pair.transfer()
    assert pair.server.pinned_index(0) == 71
    pair.now_ms += IDLE_MS
    assert pair.server.pinned_index(0) == 71
    pair.now_ms += 1
    assert pair.server.pinned_index(0) is None


def test_a_journal_larger_than_the_snapshot_is_not_kept_for_it():
    pair = Pair(SOME)
    pair.transfer()
    assert pair.server.pinned_index(1000) == 71
    assert pair.server.pinned_index(1001) is None


@given(
    st.lists(
        st.builds(
            SnapshotChunk,
            st.sampled_from((1, 2, 9)),
            st.integers(0, 3),
            st.integers(0, 1 << 60),
            st.integers(0, 1 << 60),
            st.lists(st.tuples(st.binary(max_size=6), st.binary(max_size=6)), max_size=3),
            st.booleans(),
            st.binary(max_size=20),
        ),
        max_size=12,
    )
)
def test_chunks_of_any_content_are_never_taken_for_a_whole_snapshot(chunks: list[SnapshotChunk]):
    pair = Pair(SOME)
    pair.start()
    for chunk in chunks:
        pair.puller.chunk_received("n1", chunk)
        if pair.puller.pull is None:
            pair.start()
    assert not pair.wholes
