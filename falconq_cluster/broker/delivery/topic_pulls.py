"""Pulls over several topics: one request, one number of messages, one long poll.

Rules:
- All topics are watched; once one of them may have messages, the pull takes from each that does, in its order.
- Topics are asked one after the other, since each takes what the ones before it left of the number and the size.
- What was leased is answered, even if another topic fails then.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from msgspec.structs import replace

from falconq_cluster.broker.api.messages import Deliveries, TopicsPullRequest
from falconq_cluster.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.broker.delivery.polls import ConsumerName, LeasePoll, Watch
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Pending
from falconq_cluster.errors import FalconQError

SEED_BYTES = 8


class TopicsPull(Pending[Sequence[Deliveries] | FalconQError]):
    """One pull; its answer has the consumers that got something, or all of them with their reasons."""

    __slots__ = (
        "_answers",
        "_bytes_left",
        "_consumers",
        "_count_left",
        "_error",
        "_found",
        "_is_looking",
        "_poll",
        "_proposals",
        "_pulls",
        "_request",
        "_taken",
        "_until_ms",
        "_watches",
    )

    def __init__(
        self,
        pulls: Dispatcher,
        proposals: Proposals,
        request: TopicsPullRequest,
        done: Callable[[Sequence[Deliveries] | FalconQError], None],
    ) -> None:
        super().__init__(done)
        self._pulls = pulls
        self._proposals = proposals
        self._request = request.each
        self._consumers = list(request.consumers)
        if request.is_fair:
            Random(proposals.random_bytes(SEED_BYTES)).shuffle(self._consumers)  # noqa: S311 (no secret)  # nosec B311
        self._until_ms = proposals.clock.monotonic_ms() + request.each.wait_ms
        self._count_left = request.each.count
        most = proposals.limits.pull_bytes_max
        self._bytes_left = min(request.each.bytes_max or most, most)
        self._answers: dict[ConsumerName, Deliveries | FalconQError] = {}
        """What is known since the last look."""
        self._watches: list[Watch] = []
        self._is_looking = False
        self._found: list[ConsumerName] = []
        """Those that may have messages and were not asked yet."""
        self._poll: LeasePoll | None = None
        self._taken: list[Deliveries] = []
        self._error: FalconQError | None = None
        """Of the last topic that could not be pulled, though it has messages."""
        self._look(is_fresh=False)

    def _given_up(self) -> None:
        self._end_watches()
        if self._poll is not None:
            self._poll.cancel()

    def _look(self, *, is_fresh: bool) -> None:
        """Watches all topics, and takes from those that may have messages now."""
        self._end_watches()
        self._answers = {}
        left_ms = max(self._until_ms - self._proposals.clock.monotonic_ms(), 0)
        self._watches = [self._watch(consumer, left_ms) for consumer in self._consumers]
        self._is_looking = True
        for watch in self._watches:
            watch.is_fresh = is_fresh
            self._pulls.begin(watch)
        self._is_looking = False
        self._judge()

    def _watch(self, consumer: ConsumerName, wait_ms: int) -> Watch:
        request = replace(self._request, topic=consumer[0], consumer=consumer[1], wait_ms=wait_ms)
        return Watch(self._pulls, self._proposals, request, partial(self._seen, consumer))

    def _end_watches(self) -> None:
        watches, self._watches = self._watches, []
        for watch in watches:
            watch.cancel()

    def _seen(self, consumer: ConsumerName, answer: Deliveries | FalconQError) -> None:
        self._answers[consumer] = answer
        if self._is_looking:
            return
        is_refused = isinstance(answer, FalconQError) and answer.code.code != "not_ready"  # Else it isn't fresh.
        if is_refused or _may_deliver(answer):
            # Others may have messages by now, too, and some of them are to be asked first.
            self._look(is_fresh=True)
        elif self._is_deleted(consumer):
            self._end_watches()  # Nothing watches its topic any more.
            self._end_empty()
        else:
            self._judge()

    def _is_deleted(self, consumer: ConsumerName) -> bool:
        views = self._proposals.views()
        return views.config(consumer[0]) is not None and not views.consumer_exists(*consumer)

    def _judge(self) -> None:
        """Takes what was found; ends if a topic failed, or if none has anything."""
        self._found = [each for each in self._consumers if _may_deliver(self._answers.get(each))]
        error = next((answer for answer in self._answers.values() if isinstance(answer, FalconQError)), None)
        if self._found:
            self._end_watches()
            if len(self._found) > 1:
                # This pull may be full before it comes to them, and others may have been passed over for it.
                self._pulls.wake_soon(dict.fromkeys(self._found[1:]))
            self._take()
        elif error is not None:
            self._end_watches()
            self.finish(error)
        elif len(self._answers) == len(self._consumers):
            self._end_empty()

    def _take(self) -> None:
        """Leases from the next topic, as long as there is room in the answer."""
        if self._found and self._count_left > 0 and self._bytes_left > 0:
            topic, consumer = self._found.pop(0)
            request = replace(
                self._request,
                topic=topic,
                consumer=consumer,
                count=self._count_left,
                bytes_max=self._bytes_left,
                wait_ms=0,
            )
            poll = self._pulls.lease(request, partial(self._pulled, (topic, consumer)))
            if poll.done is not None:  # After a refusal, the next topic's poll has begun within that call.
                self._poll = poll
        elif self._taken or self._error is not None:
            self.finish(self._taken or self._error or [])
        elif self._until_ms > self._proposals.clock.monotonic_ms():
            self._look(is_fresh=True)  # Other workers were faster.
        else:
            self._end_empty()

    def _pulled(self, consumer: ConsumerName, answer: Deliveries | FalconQError) -> None:
        self._answers[consumer] = answer
        if isinstance(answer, FalconQError):
            self._error = answer
        elif answer.deliveries:
            self._taken.append(answer)
            self._count_left -= len(answer.deliveries)
            self._bytes_left -= sum(len(delivery.message.message) for delivery in answer.deliveries)
        self._take()

    def _end_empty(self) -> None:
        index = self._proposals.raft.applied_index
        known = {name: answer for name, answer in self._answers.items() if isinstance(answer, Deliveries)}
        self.finish(
            [
                known.get((topic, consumer)) or Deliveries(topic=topic, consumer=consumer, deliveries=[], index=index)
                for topic, consumer in self._consumers
            ]
        )


def _may_deliver(answer: Deliveries | FalconQError | None) -> bool:
    """Whether a watch ended because of messages."""
    return isinstance(answer, Deliveries) and answer.reason is None and not answer.deliveries
