"""Lets a drain end although some of its jobs find no room.

Such a job counts no failure, so it could return for ever. A drain therefore postpones it twice as long each time, until
a pull is empty. It runs the job again only after another has succeeded, which may have freed room.
"""

from falconq_cluster.client.calls.values import DELAY_MS_MAX
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.outcomes import NO_ROOM_S, NoRoom, Postpone, refusal_for_room


class RefusedJobs:
    """The jobs that have found no room during one drain. `done_count` is the number of its successes so far."""

    def __init__(self) -> None:
        self._jobs: dict[tuple[str | None, str], tuple[float, int]] = {}
        """The next delay of each job, and the `done_count` at its last postponement."""

    def outcome(self, job: Job, error: BaseException, done_count: int) -> BaseException:
        """Returns a postponement if the job has found no room, and otherwise its `error`."""
        if not isinstance(error, NoRoom) and not refusal_for_room(error):
            return error
        delay_s, _ = self._jobs.get((job.topic, job.id), (NO_ROOM_S, 0))
        self._jobs[job.topic, job.id] = min(2 * delay_s, DELAY_MS_MAX / 1000), done_count
        return Postpone(delay_s)

    def __len__(self) -> int:
        return len(self._jobs)

    def may_run(self, job: Job, done_count: int) -> bool:
        return (known := self._jobs.get((job.topic, job.id))) is None or known[1] < done_count
