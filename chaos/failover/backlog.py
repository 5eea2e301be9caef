"""Follows one worker's queue, and finds the times in which the worker had room for a waiting job but began none."""


class Backlog:
    """The jobs of one worker. Times are nanoseconds, and the worker's events come in their order."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._waiting: dict[int, int] = {}
        """Maps each job that has not begun to the time when its publish was acknowledged."""
        self._begun: set[int] = set()
        self._running_count = 0
        self._idle_since = 0
        """When the last job began, or when the worker had room again, whichever is later."""
        self.finished: set[int] = set()
        self.repeat_count = 0
        """The number of runs of jobs that had already finished."""
        self.stranded_count = 0
        """The number of jobs whose first run was not their first delivery."""

    @property
    def is_empty(self) -> bool:
        return not self._waiting and not self._running_count

    def published(self, job: int, t: int) -> None:
        if job not in self._begun:  # A job can reach the worker before its publisher gets the response.
            self._waiting.setdefault(job, t)

    def began(self, job: int, t: int, delivery_count: int = 1) -> int:
        """Returns the length of the pause that this ends."""
        pause = self.pause_until(t)
        self.repeat_count += job in self.finished
        self.stranded_count += delivery_count > 1 and job not in self._begun
        self._waiting.pop(job, None)
        self._begun.add(job)
        self._running_count += 1
        self._idle_since = t
        return pause

    def ended(self, job: int, t: int) -> None:
        if self._running_count >= self._concurrency:
            self._idle_since = t
        self._running_count -= 1
        self.finished.add(job)

    def pause_until(self, t: int) -> int:
        """Returns for how long the worker has had both room and a waiting job."""
        return max(0, t - max(self._idle_since, min(self._waiting.values(), default=t)))
