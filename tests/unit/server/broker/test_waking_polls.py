"""Thousands who wait for one topic: they are woken in several turns, and none is forgotten."""

import itertools

from tests.unit.server.broker.consume_rig import Rig


def test_of_more_consumers_than_one_turn_wakes_each_gets_the_message():
    rig = Rig("n1", "n2")
    rig.publish("first")
    names = [f"c{number}" for number in range(100)]
    for name in names:
        rig.consume("n2", consumer=name)
    rig.cluster.settle()
    consumes = [rig.consume("n2", consumer=name, wait_ms=5_000) for name in names]
    rig.cluster.settle()
    work = rig.pulls["n2"].work
    work.now_ns = itertools.count(step=1_000_000).__next__
    kinds, defer = [], work.defer
    work.defer = lambda kind, piece: (kinds.append(kind), defer(kind, piece))
    rig.publish("second")
    rig.cluster.advance(50)
    assert [consume.got for consume in consumes] == [["second"]] * len(names)
    assert len(kinds) >= 10
