"""Counts the kills of a task toward its topic's `maxCrashes`, so that Celery hears of the last one.

The cluster keeps the evidence, as for the Python worker (server/machine/delivery/crashes.py):

- A process of the prefork pool runs one task. If it is killed, the worker reports a crash of a job that ran alone.
- If the whole worker is killed, the leases of all its running and prefetched tasks expire. Those that become suspects
  run alone, so that the harmless ones succeed.
- If the last kill of a task that runs alone ended the whole worker, the cluster would make the dead letter by itself.
  So such a run is never begun. The earlier lost leases count as kills instead, and the delivery records the failure.
"""

import logging
import math
import re
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from celery.exceptions import WorkerLostError
from celery.worker import state
from kombu.utils.imports import symbol_by_name

from falconq_cluster.celery.transport.channel import FAILURE, OUTCOME, TopicMessage
from falconq_cluster.celery.transport.outages import briefly
from falconq_cluster.celery.transport.writer import INLINE_S, handling
from falconq_cluster.celery.worker.failures import lost_worker, record_failure, take_over_chord
from falconq_cluster.client import ProblemError
from falconq_cluster.client.calls import topics
from falconq_cluster.client.calls.settlements import settle_groups
from falconq_cluster.client.workers.engine.isolation import ALONE_WAIT_S
from falconq_cluster.client.workers.leasing.outcomes import Crashed, Failed, Rejected, Released

log = logging.getLogger(__name__)

CRASHES_MAX = 3
"""A topic's settings leave out `maxCrashes` while it has this default."""
LOOK_S = 0.05
"""How often a suspect looks whether the worker's other tasks have ended."""
KILLED = re.compile(r"Worker exited prematurely: (signal \d+|exitcode (15|70))\b")
"""Billiard has the status of a process only in this text. Its own handler of signals exits with these two codes."""


def is_kill(error: BaseException) -> bool:
    """Returns whether a signal has ended the pool's process, and not the task's own exit."""
    if isinstance(error, SystemExit):  # Billiard 4.3.0 reports the exit of its handler as the task's exception.
        return isinstance(error.code, int) and error.code < 0 and error.code + 256 in signal.valid_signals()
    return isinstance(error, WorkerLostError) and KILLED.match(str(error)) is not None


def kills_max(message: TopicMessage) -> float:
    """Returns the number of kills after which the message is dead. Raises: ProblemError."""
    with briefly(INLINE_S):
        settings = message.channel.session.client.ask(topics.topic(message.source.topic, fresh=True)).settings
    return (settings.get("maxDeliveries") and settings.get("maxCrashes", CRASHES_MAX)) or math.inf


def is_last_run(message: TopicMessage, most: float) -> bool:
    """Returns whether the cluster makes the message a dead letter if it crashes alone in this delivery."""
    return message.is_last_try or message.crashes.count + 1 >= most


def count_kill(request: Any, exc_info: Any) -> None:
    """Chooses the outcome of a task whose pool process was killed, and records its failure after the last kill."""
    message = request.message
    try:
        is_last = is_last_run(message, kills_max(message))
    except ProblemError:  # If this kill counted, it might be the last without a record.
        setattr(message, OUTCOME, Released())
        return
    text, traceback = getattr(message, FAILURE)
    setattr(message, OUTCOME, Crashed(Failed(text, traceback=traceback), is_alone=True))
    if is_last:
        record_failure(request, exc_info)


def screen(consumer: Any, deliver: Callable[[Any], Any], message: TopicMessage) -> None:
    """Delivers a message to the worker, unless it is a suspect or another message is alone."""
    channel = message.channel
    if channel.suspect is not None:
        channel.release(message.delivery_tag)
    elif message.crashes.must_run_alone and message.crashes.lost_count:
        channel.suspect = Suspect(consumer, message, deliver)
    else:
        deliver(message)


class Suspect:
    """A message that may have killed whole workers. Its channel pulls no other until it is settled."""

    def __init__(self, consumer: Any, message: TopicMessage, deliver: Callable[[Any], Any]) -> None:
        self._consumer, self.message, self._deliver = consumer, message, deliver
        self._waits_until = time.monotonic() + ALONE_WAIT_S
        self.has_begun = False
        consumer.timer.call_after(LOOK_S, self._decide)

    def _decide(self) -> None:
        crashes = self.message.crashes
        try:
            most = kills_max(self.message)
        except ProblemError:
            self._release()
            return
        kill_count = crashes.count + crashes.lost_count
        if is_last_run(self.message, most) or (crashes.count and kill_count >= most):
            self._begin(partial(self._give_up, kill_count))
        else:
            log.warning("Task %s runs alone, because it may have killed a worker.", self.message.headers.get("id"))
            self._wait_for_others()

    def _wait_for_others(self) -> None:
        is_alone = self.message.channel.qos.held_count == 1 and not state.active_requests
        if is_alone or self._is_unwanted() or time.monotonic() > self._waits_until:
            self._begin(partial(self._deliver, self.message))
        else:
            self._consumer.timer.call_after(LOOK_S, self._wait_for_others)

    def _begin(self, action: Callable[[], object]) -> None:
        if self._is_unwanted() or not self._announce():
            self._release()
        else:
            self.has_begun = True
            action()

    def _is_unwanted(self) -> bool:
        channel = self.message.channel
        return bool(channel.is_stopping or channel.connection is None)

    def _announce(self) -> bool:
        """Tells the cluster to blame this message if its lease expires. If this returns False, it must not run."""
        session, source = self.message.channel.session, self.message.source
        session.leases.wait_until_settled(source)  # A kill would repeat the tasks that have just ended.
        try:
            with briefly(INLINE_S):
                return bool(session.client.ask(settle_groups(*source, {"alone": [self.message.delivery_tag]})).ok)
        except ProblemError:
            return False

    def _release(self) -> None:
        self.message.channel.release(self.message.delivery_tag)

    def _give_up(self, kill_count: int) -> None:
        """Makes the message a dead letter, and records the failure of its task without running it."""
        consumer, message = self._consumer, self.message
        text = f"its worker's process was lost {kill_count} times"
        setattr(message, OUTCOME, Rejected(f"{'maxDeliveries' if message.is_last_try else 'maxCrashes'}: {text}", None))
        try:
            task = consumer.app.tasks[message.headers["task"]]
            request = symbol_by_name(task.Request)(
                message,
                on_ack=message.ack_log_error,
                on_reject=message.reject_log_error,
                app=consumer.app,
                hostname=consumer.hostname,
                eventer=consumer.event_dispatcher,
                task=task,
                connection_errors=consumer.connection_errors,
            )
        except Exception:  # It may be for another consumer of this worker, or have an invalid body.
            log.exception("A message is a dead letter, because %s. Celery can't record that.", text)
            message.reject()
            return
        with handling(message):
            if not request.revoked():
                take_over_chord(request)
                record_failure(request, lost_worker(f"The task is a dead letter, because {text}."))
                request.reject(requeue=False)
