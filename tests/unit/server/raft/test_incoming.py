"""The store of a snapshot on its way in, and the one queue of all that is done to it (P8)."""

from tests.unit.server.raft.snapshot_pair import SOME, Pair, contents


def test_nothing_more_is_done_to_a_store_that_was_given_up_and_the_next_one_is_empty():
    pair = Pair(SOME)
    pair.start()
    pair.serve()
    pair.background.is_held = True
    pair.take()
    pair.puller.give_up()
    pair.start()
    assert pair.background.waiting_count > 2
    pair.background.is_held = False
    pair.work()
    assert not contents(pair.pull.store.store)
    assert not pair.fatal


def test_what_goes_wrong_with_a_store_that_nobody_wants_ends_nothing():
    pair = Pair(SOME)
    pair.start()
    pair.background.error = OSError(5, "input/output error")
    pair.puller.give_up()
    pair.work()
    assert not pair.fatal


def test_a_store_that_can_not_be_written_while_it_is_wanted_ends_the_process():
    pair = Pair(SOME)
    pair.start()
    pair.background.error = OSError(28, "no space left on device", "/store/1")
    pair.work()
    (stop,) = pair.fatal
    assert stop.exit_code == 74
    assert "the disk of /store/1 is full" in stop.reason
