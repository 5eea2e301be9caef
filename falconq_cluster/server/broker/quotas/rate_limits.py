"""Rate limits: how many messages and bytes a topic or an access token may publish in a second, at this node.

Rules:
- A quota fills a bucket (a token bucket), which holds what one second allows.
- A publish of any size is allowed while the bucket is not empty, and later publishes wait until its debt is paid. So a
  large batch is never split or refused forever, and over time no more is published than the quota allows.
- Clients send overlapping publishes as one batch, which their program has not chosen. Such a batch is *divisible*:
  each of its messages counts as a publish of its own, so that it leaves no debt that shuts out other programs.
"""

from collections.abc import Callable, Mapping

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.append import Append, AppendMany
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.deliver import AckAndAppend
from falconq_cluster.server.machine.commands.flows import ForwardSteps
from falconq_cluster.server.machine.room.quota_refusals import QUOTA_EXCEEDED, exceeded
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas

PUBLISHES, BYTES = "publishesPerSecond", "bytesPerSecond"
"""Names of quotas, as in HTTP."""
TOPICS_MAX = 10_000
"""The most topics with a limiter, which take about 5 MB. Beyond it, all limiters start again with full buckets."""


class Bucket:
    """Fills with `rate` units a second."""

    __slots__ = ("_at_ms", "_left", "rate")

    def __init__(self, rate: int, now_ms: int) -> None:
        self.rate = rate
        self._left = rate * 1000
        """What is left in the bucket, in thousandths of a unit. It is negative after more was taken than was there."""
        self._at_ms = now_ms

    def wait_ms(self, now_ms: int) -> int:
        """Returns how long the bucket will be empty; 0 if it is not."""
        self._left = min(self._left + (now_ms - self._at_ms) * self.rate, self.rate * 1000)
        self._at_ms = now_ms
        return 0 if self._left > 0 else self.wait_ms_after(0)

    def take(self, count: int) -> None:
        self._left -= count * 1000

    def wait_ms_after(self, count: int) -> int:
        """Returns how long the bucket would be empty after `count` more units; 0 if it would not."""
        left = self._left - count * 1000
        return 0 if left > 0 else 1 - left // self.rate


class PublishLimiter:
    """The buckets of one topic or token."""

    __slots__ = ("_bytes", "_messages", "_whose", "quotas")

    def __init__(self, whose: str, quotas: Quotas, now_ms: int) -> None:
        """`whose` names the owner in refusals, such as "topic 'orders'"."""
        self._whose = whose
        self.quotas = quotas
        self._messages = Bucket(quotas.publishes_per_second, now_ms) if quotas.publishes_per_second else None
        self._bytes = Bucket(quotas.bytes_per_second, now_ms) if quotas.bytes_per_second else None

    def wait_ms(self, now_ms: int) -> int:
        """Returns how long a publish must wait until neither bucket is empty, or 0 if it need not wait."""
        return max((each.wait_ms(now_ms) for each in (self._messages, self._bytes) if each is not None), default=0)

    def check(self, now_ms: int) -> None:
        """Raises: quota_exceeded while a bucket is empty."""
        for name, bucket in ((PUBLISHES, self._messages), (BYTES, self._bytes)):
            wait_ms = 0 if bucket is None else bucket.wait_ms(now_ms)
            if bucket is not None and wait_ms:
                raise self._refusal(name, bucket, wait_ms)

    def refuse_excess(self, batch: PublishBatch, now_ms: int) -> None:
        """Marks as refused the messages of a divisible batch that would find a bucket empty. It charges nothing."""
        if self._messages is None and self._bytes is None:
            return
        self.wait_ms(now_ms)  # This refills the buckets.
        indexes = [index for index in range(len(batch.records)) if index not in batch.errors]
        size = 0
        for count, index in enumerate(indexes):
            for name, bucket, taken in ((PUBLISHES, self._messages, count), (BYTES, self._bytes, size)):
                if bucket is not None and (wait_ms := bucket.wait_ms_after(taken)):
                    batch.refuse(indexes[count:], self._refusal(name, bucket, wait_ms))
                    return
            size += len(batch.records[index])

    def _refusal(self, name: str, bucket: Bucket, wait_ms: int) -> FalconQError:
        return refusal(self._whose, name, bucket.rate, f"repeat in {wait_ms} ms", retry_ms=wait_ms)

    def take(self, count: int, size: int) -> None:
        """Counts published messages and their total size in bytes."""
        if self._messages is not None:
            self._messages.take(count)
        if self._bytes is not None:
            self._bytes.take(size)


class TopicLimiters:
    """The limiters of all topics that have a rate quota."""

    def __init__(self, topics: Callable[[], Mapping[str, TopicState]], clock: Clock) -> None:
        self._topics = topics
        self._clock = clock
        self._limiters: dict[str, PublishLimiter] = {}

    def is_limited(self, topic: str) -> bool:
        """Whether the topic has a quota on publishes or bytes per second."""
        return self._of(topic) is not None

    def check(self, topic: str) -> None:
        """Raises: quota_exceeded if nothing may be published to the topic now."""
        limiter = self._of(topic)
        if limiter is not None:
            limiter.check(self._clock.monotonic_ms())

    def refuse_excess(self, batch: PublishBatch) -> None:
        """Marks the messages of a divisible batch that the topic's rates don't allow now."""
        if (limiter := self._of(batch.topic)) is not None:
            limiter.refuse_excess(batch, self._clock.monotonic_ms())

    def spend(self, operation: ClientOperation, *, is_promised: bool) -> None:
        """Charges the operation's messages to their topic's rate limit.

        Raises: quota_exceeded, except with `is_promised`, which means that the operation's whole batch was checked
        before.
        """
        if isinstance(operation, AckAndAppend):
            self.spend(operation.append, is_promised=is_promised)
            if isinstance(operation, ForwardSteps) and operation.final is not None:
                self.spend(operation.final, is_promised=True)
            return
        limiter = self._of(operation.topic)
        if limiter is None or not isinstance(operation, Append | AppendMany):
            return
        if not is_promised:
            limiter.check(self._clock.monotonic_ms())
        parts = [operation] if isinstance(operation, Append) else operation.parts
        limiter.take(sum(part.count for part in parts), sum(len(part.records) for part in parts))

    def _of(self, topic: str) -> PublishLimiter | None:
        known = self._topics().get(topic)
        if known is None or known.quotas is NO_QUOTAS:  # Fast path: most topics have no quota.
            return None
        limiter, quotas = self._limiters.get(topic), known.quotas
        if not quotas.publishes_per_second and not quotas.bytes_per_second:
            return None
        if limiter is None or limiter.quotas != quotas:
            if len(self._limiters) >= TOPICS_MAX:
                self._limiters.clear()
            limiter = self._limiters[topic] = PublishLimiter(f"topic {topic!r}", quotas, self._clock.monotonic_ms())
        return limiter


def refusal(whose: str, quota: str, most: int, advice: str, *, retry_ms: int | None = None) -> FalconQError:
    """The error for a used-up quota; `retry_ms` is the time until a retry can succeed, None if unknown."""
    details: dict[str, object] = {quota: most}
    if retry_ms is not None:
        details["retryAfterMs"] = retry_ms
    return FalconQError(QUOTA_EXCEEDED, exceeded(whose, quota, most, advice), details=details)
