"""Decides which jobs share a call of a batch handler, and when a worker lets more of them gather.

A batch is the jobs of one partition key from one pull. No job is leased while a batch fills. Instead, a worker that has
caught up rests before its next pull, and the jobs gather in the topic, where any worker can take them.

A pull is for one batch, since its jobs may have many keys, or be retries, and then need many calls. Only behind a
backlog that has just filled all batches of a pull is the next one for all free calls, and for those that a quick
handler will make next (`leasing/ahead.py`).

With the consumer's `batchSize`, each pull is the turn of one key. A short batch then says nothing about the other keys,
so the worker has caught up only when a key comes round again with no full batch in between.
"""

import time
from collections import defaultdict
from collections.abc import Sequence

from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.pulls import Pulled
from falconq_cluster.client.workers.options import Batching

POLL_S_MIN = 0.05
"""An idle worker pulls after each rest. If its rests are shorter than this, it uses long polls instead."""
SHORT_KEYS_MAX = 1000


def batches_of(jobs: Sequence[Job], batching: Batching) -> list[list[Job]]:
    groups: defaultdict[object, list[Job]] = defaultdict(list)
    for job in jobs:
        groups[None if batching.mixes_keys else (job.topic, job.partition_key)].append(job)
    return [batch for group in groups.values() for batch in _divided(group, batching.size)]


def _divided(jobs: Sequence[Job], size: int) -> list[list[Job]]:
    batches: list[list[Job]] = []
    most = 0
    for job in jobs:
        own_most = _batch_max(job, size)
        most = min(most, own_most)
        if not batches or len(batches[-1]) >= most:
            batches.append([])
            most = own_most
        batches[-1].append(job)
    return batches


def _batch_max(job: Job, size: int) -> int:
    """A batch halves with each failed try, and a last try is alone, so that a bad job kills no other.

    The node has the same rule for a consumer with `batchSize`, whose pulls therefore stay whole.
    """
    failed_count = job.delivery_count - 1
    if failed_count < 1:
        return size
    return 1 if job.is_last_try else max(size >> failed_count, 1)


class Filling:
    """The rests of one worker with a batch handler."""

    def __init__(self, batching: Batching) -> None:
        self._size, self._fill_s, self._rests_until = batching.size, batching.fill_s, 0.0
        self._is_behind = False
        self._short_keys: set[object] = set()
        """The keys that have had a short batch since the last rest or full batch."""

    @property
    def rest_left_s(self) -> float:
        return self._rests_until - time.monotonic()

    @property
    def may_wait(self) -> bool:
        """Whether the next pull may be a long poll. At an empty topic, that would return the first job alone."""
        return self._is_behind or self._fill_s < POLL_S_MIN

    def record(self, pulled: Pulled, full_count: int) -> None:
        """Takes the response to a pull that could have had `full_count` jobs."""
        keys = {(job.topic, job.partition_key) for job in pulled.jobs}
        self._is_behind = len(pulled.jobs) >= full_count or pulled.is_rate_limited
        if self._is_behind or len(pulled.jobs) >= self._size:  # A limit on bytes may have cut a larger pull short.
            self._short_keys.clear()
        elif len(keys) == 1 and not keys <= self._short_keys and len(self._short_keys) < SHORT_KEYS_MAX:
            self._short_keys |= keys
        else:
            self._short_keys.clear()
            self._rests_until = time.monotonic() + self._fill_s
