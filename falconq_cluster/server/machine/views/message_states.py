"""The delivery state of a message, which follows from what has become of its job (jobs.py).

A job goes on in another message after a redrive. The state stays that of the message which was looked up, and only the
wait and the lease are those of the latest one.
"""

from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.delivery_state import Wait, Waits
from falconq_cluster.server.machine.views.job_states import JobState, JobView, Status
from falconq_cluster.server.machine.views.jobs import JobViews
from falconq_cluster.server.machine.views.messages import MessageView

MessageState = Literal["delayed", "ready", "leased", "acked", "dead"]
ORDER: tuple[MessageState, ...] = ("leased", "ready", "delayed", "dead", "acked")
"""The overall state is the first in this list that any consumer has."""
_STATES: Mapping[Status, MessageState] = {"running": "leased", "waiting": "ready", "dead": "dead"}
NO_WAIT = Wait()


class DeliveryState(msgspec.Struct, frozen=True, gc=False):
    """The delivery state of a message, for one consumer or overall. All times are log times, or 0."""

    state: MessageState | Status
    """The message's state, or the job's status if the message is gone or has expired.

    A retained message that the consumer has skipped is also shown as `acked`.
    """
    deliveries: int | None
    """This is None once the message is settled and the number is forgotten."""
    due_ms: int = 0
    lease_ends_ms: int = 0
    wait: Wait = NO_WAIT


class MessageStates:
    """Derives a message's delivery states from its `JobView`, which must have been made in this loop iteration."""

    def __init__(
        self, views: JobViews, topic: TopicState, job: JobView, message_id: tuple[int, int], log_time_ms: int
    ) -> None:
        self._views, self._topic, self._job, self._log_time_ms = views, topic, job, log_time_ms
        self.view = None if job.position is None else views.messages.at(topic, message_id, job.position, log_time_ms)
        """The message, unless it is gone or has expired."""
        self._stored: dict[str, MessageView | None] = {"{}.{}".format(*message_id): self.view}
        self._waits: dict[str, Waits | None] = {}

    def of(self, job: JobState) -> DeliveryState:
        """Returns the state for the consumer of this `JobState`."""
        consumer = self._topic.consumers.get(job.consumer)
        waits = self._waits_of(job) if consumer is not None and self._latest_state(job) == "ready" else None
        wait = NO_WAIT if waits is None or consumer is None else waits.of(consumer)
        if self.view is None or consumer is None:
            return DeliveryState(job.status, job.tries, 0, job.lease_ends_ms * bool(job.redrive_count), wait)
        state = self._own_state(job)
        due_ms, shown = job.due_ms * (state == "delayed"), "cancelled" if job.status == "cancelled" else state
        return DeliveryState(shown, _deliveries(job, state), due_ms, job.lease_ends_ms, wait)

    def of_all(self) -> DeliveryState:
        """Returns the state over all consumers, with the shortest wait, earliest due time and most deliveries."""
        together, view = self._job.together, self.view
        if view is not None and view.due_ms:
            return DeliveryState("delayed", 0, view.due_ms)
        jobs = [each for each in self._job.consumers if each.consumer in self._topic.consumers]
        if view is None:
            return DeliveryState(together.status, together.tries, wait=self._shortest_wait(jobs))
        if not jobs:
            wait = self._views.messages.waits(self._topic, view, self._views.pauses).of_new_consumer()
            return DeliveryState("cancelled" if together.status == "cancelled" else "ready", 0, wait=wait)
        states = list(map(self._own_state, jobs))
        state = min(states, key=ORDER.index)
        counts = [count for count in map(_deliveries, jobs, states) if count is not None]
        due_ms = min(
            (job.due_ms for job, own in zip(jobs, states, strict=True) if own == state == "delayed"), default=0
        )
        shown = "cancelled" if together.status == "cancelled" else state
        return DeliveryState(shown, max(counts, default=None), due_ms, wait=self._shortest_wait(jobs))

    def _own_state(self, job: JobState) -> MessageState:
        return "dead" if job.redrive_count else self._latest_state(job)

    def _latest_state(self, job: JobState) -> MessageState:
        if job.status in ("retrying", "delayed"):
            return "delayed" if job.due_ms > self._views.elapsed_ms + self._views.machine.ahead_ms else "ready"
        return _STATES.get(job.status, "acked")

    def _shortest_wait(self, jobs: Sequence[JobState]) -> Wait:
        ready = [each for each in jobs if self._latest_state(each) == "ready"]
        if not ready or any(each.status == "running" for each in jobs):
            return NO_WAIT
        self._waits.clear()  # Start with new `Waits`, whose budget for counting is unused.
        waits, consumers = self._waits_of(ready[0]), self._topic.consumers
        return NO_WAIT if waits is None else waits.shortest(consumers[e.consumer] for e in ready if e.id == ready[0].id)

    def _waits_of(self, job: JobState) -> Waits | None:
        """Returns the `Waits` of the job's latest message, or None if that message is delayed, gone or expired."""
        views, topic = self._views, self._topic
        if job.id not in self._stored and job.position is not None:
            log_index, number = map(int, job.id.split("."))
            self._stored[job.id] = views.messages.at(topic, (log_index, number), job.position, self._log_time_ms)
        if job.id not in self._waits:
            view = self._stored.get(job.id)
            is_queued = view is not None and not view.due_ms
            self._waits[job.id] = views.messages.waits(topic, view, views.pauses) if view and is_queued else None
        return self._waits[job.id]


def _deliveries(job: JobState, state: MessageState) -> int | None:
    if job.redrive_count:
        return None
    return job.deliveries or (0 if state in ("ready", "delayed") else None)
