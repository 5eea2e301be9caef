"""The measurement of overload notices each bound that is missed."""

from dataclasses import replace

from bench.overload.clients import Slice
from bench.overload.figures import Run

CALM = Slice([2.0] * 100, memory_mb=90)
GOOD = Run("singles", [CALM], [CALM], [Slice([10.0] * 100, refused_count=300)], [CALM], 0)


def test_each_bound_can_be_missed() -> None:
    assert GOOD.missed() == []
    assert replace(GOOD, overload=[Slice([10.1])]).missed() == ["latency"]
    assert replace(GOOD, overload=[Slice(refused_count=400)]).missed() == ["latency"], "refusing all is no success"
    assert replace(GOOD, elections_count=1).missed() == ["elections"]
    assert replace(GOOD, joining=[Slice(memory_mb=600)]).missed() == ["memory"]
    assert replace(GOOD, after=[*GOOD.overload * 6, CALM]).missed() == ["recovery"]
    assert replace(GOOD, joining=[Slice(failed_count=1)]).missed() == ["errors"]
