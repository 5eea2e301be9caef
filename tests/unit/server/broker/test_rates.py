"""Rate limits: over time, no more is published than a quota allows."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.quotas.rate_limits import Bucket, PublishLimiter
from falconq_cluster.server.machine.commands.topics import SetLimitedTopic
from falconq_cluster.server.machine.stored_settings import Quotas, TopicSettings
from tests.unit.server.broker.loopback import append, settled


def test_what_a_second_allows_may_come_at_once_and_the_rest_comes_evenly():
    bucket, now_ms = Bucket(10, 0), 0
    for _ in range(10):
        assert not bucket.wait_ms(now_ms)
        bucket.take(1)
    times: list[int] = []
    while len(times) < 50:
        now_ms += bucket.wait_ms(now_ms)
        assert not bucket.wait_ms(now_ms)
        bucket.take(1)
        times.append(now_ms)
    assert 4_800 <= times[-1] <= 5_000
    assert not bucket.wait_ms(now_ms + 3_600_000)
    bucket.take(10)
    assert bucket.wait_ms(now_ms + 3_600_000), "an hour saves up no more than a second"


def test_a_large_batch_goes_through_and_is_waited_for():
    limiter = PublishLimiter("topic 't'", Quotas(publishes_per_second=100, bytes_per_second=1_000_000), 0)
    limiter.check(0)
    limiter.take(500, 10)
    with pytest.raises(
        FalconQError, match="topic 't' has used up its quota publishesPerSecond, which is 100"
    ) as caught:
        limiter.check(1_000)
    assert caught.value.details == {"publishesPerSecond": 100, "retryAfterMs": 3_001}
    limiter.check(4_001)
    limiter.take(1, 3_000_000)
    with pytest.raises(FalconQError, match="bytesPerSecond"):
        limiter.check(5_000)


def test_a_topic_is_published_to_no_faster_than_its_quota():
    cluster = settled("n1", "n2", leader="n1")
    change = SetLimitedTopic(0, "t", 0, is_change=False, given=TopicSettings(), quotas=Quotas(publishes_per_second=2))
    cluster["n2"].submit(change)
    cluster.settle()
    for name in ("n1", "n2"):  # At each node.
        cluster[name].submit(append("1"))
        cluster[name].submit(append("2"))
        with pytest.raises(FalconQError) as caught:
            cluster[name].submit(append("3"))
        assert caught.value.code.code == "quota_exceeded"
        cluster[name].submit(append("3", topic="other"))
    cluster.clock.now_ms += int(str(caught.value.details["retryAfterMs"]))
    cluster["n2"].submit(append("3"))
