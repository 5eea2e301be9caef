"""Keeps a topic's publishes in order while some of them wait for this node to catch up with the leader."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial


@dataclass(slots=True)
class _Turn:
    start: Callable[[bool], None]
    is_fresh: bool | None = None
    """Whether this node has caught up with the leader, or None while the publish still waits for that."""


class Gate:
    def __init__(self) -> None:
        self.queues: dict[str, deque[_Turn]] = {}
        """The waiting publishes by topic. A topic without any is absent."""

    def join(self, topic: str, start: Callable[[bool], None]) -> Callable[[bool], None]:
        """Queues a publish, and returns the function that ends its wait.

        That function takes `is_fresh`, which says whether this node has caught up. `start(is_fresh)` is called once the
        wait has ended and all earlier publishes of the topic have started.
        """
        turn = _Turn(start)
        self.queues.setdefault(topic, deque()).append(turn)
        return partial(self._end_wait, topic, turn)

    def _end_wait(self, topic: str, turn: _Turn, is_fresh: bool) -> None:  # noqa: FBT001
        turn.is_fresh = is_fresh
        while (queue := self.queues.get(topic)) and (is_known := queue[0].is_fresh) is not None:
            first = queue.popleft()
            if not queue:
                del self.queues[topic]
            first.start(is_known)
