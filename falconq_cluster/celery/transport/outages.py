"""Keeps the outage of one topic from holding up the others. With shards, topics fail one by one.

Kombu knows only failures of the whole connection. So a worker leaves out a queue that is unavailable, and events and
replies wait in memory. A thread retries each of them.
"""

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from falconq_cluster.client import ProblemError
from falconq_cluster.tasks.accepted import AcceptedTask, complete, running_task

log = logging.getLogger(__name__)

RETRY_S = 1.0
PATIENT_S = 10.0
"""The timeout of a request in the background."""
BACKLOG_MAX = 10_000
"""Beyond this many waiting actions of one name, further ones are dropped."""
KEPT = "falconq_is_kept"
"""The attribute of a kombu message that a worker will settle even if its connection is lost."""

patience_s: ContextVar[float | None] = ContextVar("patience_s", default=None)
Action = Callable[[], object]


class Unavailable(ProblemError):
    """A transient error of a request that was made `briefly`. Kombu neither reconnects nor retries after it."""

    kind = "unreachable"


def keep_through_outages(message: Any) -> None:
    """Lets the message keep its lease after its connection is lost, so that its task does not run twice."""
    setattr(message, KEPT, True)


@contextmanager
def briefly(seconds: float) -> Iterator[None]:
    """Gives each request of the block this timeout, and makes its transient errors `Unavailable`."""
    token = patience_s.set(seconds)
    try:
        yield
    finally:
        patience_s.reset(token)


def accepted_task() -> AcceptedTask | None:
    """Returns the running task, on whose behalf requests are retried until they succeed (see tasks/accepted.py).

    It is None outside a worker, and inside a `briefly` block.
    """
    if patience_s.get() is not None:
        return None
    if (task := running_task()) is not None:
        return task
    # With another broker and --quiet, a worker loads the result backend only when a task is already running.
    celery = sys.modules.get("celery._state")
    running = celery and celery.get_current_worker_task()
    return AcceptedTask(running.request.id) if running and not running.request.is_eager else None


def patiently[T](action: Callable[[], T]) -> T:
    """Runs the action. For an accepted task, it is repeated until the cluster has done it."""
    return complete(accepted_task(), action)


class Postponed:
    """Actions that wait until a queue or an exchange is available. Those of one name run in order."""

    def __init__(self) -> None:
        self._actions: dict[str, deque[Action]] = {}
        self._lock = threading.Lock()

    def __contains__(self, name: str) -> bool:
        return name in self._actions

    def run(self, name: str, action: Action, within_s: float) -> bool:
        """Runs the action now, or else postpones it and returns False. Raises its errors that are not transient."""
        with self._lock:
            if (actions := self._actions.get(name)) is not None:
                if len(actions) < BACKLOG_MAX:
                    actions.append(action)
                return False
        try:
            with briefly(within_s):
                action()
        except Unavailable as error:
            log.warning("%s is unavailable, and will be retried in the background: %s", name, error)
            with self._lock:
                actions = self._actions.setdefault(name, deque())
                actions.append(action)
                if len(actions) == 1:
                    threading.Thread(
                        target=self._retry, args=(name, actions), name="falconq-retry", daemon=True
                    ).start()
            return False
        return True

    def cancel(self, name: str) -> bool:
        """Drops the actions of a name, and returns whether it had any."""
        with self._lock:
            return self._actions.pop(name, None) is not None

    def close(self) -> None:
        """Drops all actions. It does not take the lock, because a forked process may inherit it in the locked state."""
        self._actions = {}

    def _retry(self, name: str, actions: deque[Action]) -> None:
        while self._actions.get(name) is actions:
            try:
                with briefly(PATIENT_S):
                    actions[0]()
            except Unavailable:
                time.sleep(RETRY_S)
                continue
            except ProblemError as error:
                log.error("A postponed request for %s was refused: %s", name, error)
            except Exception:  # If this thread ended, all later requests for the name would wait for ever.
                log.exception("A postponed request for %s has failed.", name)
            with self._lock:
                actions.popleft()
                if not actions and self._actions.get(name) is actions:
                    del self._actions[name]
                    log.warning("%s is available again.", name)
