"""A node that stops leaves no consume waiting."""

from tests.unit.server.broker.consume_rig import Rig


def test_a_stopping_node_answers_its_waiting_polls_and_lets_none_begin_to_wait():
    rig = Rig("n1")
    rig.publish('"a"')
    rig.consumed()
    consumer = rig.consumed(wait_ms=20_000)
    rig.pulls["n1"].end_waits()
    late = rig.consumed(wait_ms=20_000)  # As one does whose pull was on its way, and got nothing.
    assert consumer.got == late.got == []
    assert rig.pulls["n1"].waiting_count == 0


def test_a_stop_leaves_no_consume_without_an_answer():
    rig = Rig("n1", "n2")
    rig.publish('"a"')
    rig.consumed("n2")
    asking = rig.consume("n2")
    pulling = rig.consume("n2", attempt="x")
    rig.cluster["n2"].engine.stop()
    assert asking.code == pulling.code == "not_ready"
