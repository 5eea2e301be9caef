"""The benchmark of stalls calls every operation."""

import pytest

from bench.stalls import calls, run


async def test_the_benchmark_makes_every_call_at_a_tiny_scale():
    options = run.Options(scale=0.0001, states=["topics"], clients=1)
    periods = await run.measure(options)
    titles = "\n".join(period.title for period in periods if period.note)
    assert all(call.title in titles for call in calls.ALL)
    assert any(period.step_ms for period in periods)
    assert "The longest step took" in run.report(periods, options)


def test_the_benchmark_fails_if_an_operation_has_no_call():
    with pytest.raises(LookupError, match=r"no call of getNews, sqs:Forget$"):
        run.check_coverage(["pull", "getNews", "sqs:Forget"])
