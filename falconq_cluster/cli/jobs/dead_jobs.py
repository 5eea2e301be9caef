"""Retries and deletes a consumer's dead jobs, by way of their dead letters.

A dead letter can outlast all that the cluster knows of its job, as when its topic was deleted and created again. The
list of dead jobs is read from the dead letters, so it leads from a job's id to its dead letter in that case too.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.answers import Changed, FailedJob, Redriven
    from falconq_cluster.client.job_info import DeadLetterId

NOT_FOUND = "message_not_found"


class DeadJobs:
    """The dead jobs of one consumer that match the filters. They are listed once, when they are first needed."""

    def __init__(self, client: Client, topic: str, consumer: str, key: str | None, error: str | None) -> None:
        self._client, self._topic, self._consumer = client, topic, consumer
        self._key, self._error = key, error
        self._letters: dict[DeadLetterId, str] | None = None
        """The listed id of each dead letter's job, oldest first."""
        self._by_id: dict[str, list[DeadLetterId]] = {}
        """The dead letters by their job's listed id, and by the id of its publish."""

    def all(self) -> dict[DeadLetterId, str]:
        """Returns the dead letters, each with its job's id."""
        if self._letters is None:
            self._letters = {}
            for job in self._client.jobs(
                self._topic, self._consumer, "dead", partition_key=self._key, error=self._error
            ):
                assert job.dead_letter is not None
                self._letters[job.dead_letter] = job.id
                for name in {job.id, job.job_id}:
                    self._by_id.setdefault(name, []).append(job.dead_letter)
        return self._letters

    def named(self, ids: Sequence[str]) -> dict[DeadLetterId, str]:
        """Returns the dead letters of these jobs, each with the id that was given."""
        self.all()
        return {letter: name for name in ids for letter in self._by_id.get(name, ())}

    def retry_unknown(self, changed: Changed) -> Changed:
        """Completes a retry: it redrives the dead letters of the jobs that the cluster no longer knows."""
        from falconq_cluster.client.answers import Changed
        from falconq_cluster.client.errors import Forbidden

        unknown = [each.id for each in changed.failed if each.code == NOT_FOUND]
        try:
            letters = self.named(unknown) if unknown else {}
        except Forbidden:  # A token that only manages the topic may retry jobs, but not list them.
            return changed
        if not letters:
            return changed
        ids, found = [each.id for each in letters], set(letters.values())
        redriven = redrive_by_ids(self._client, self._topic, ids, "failed")
        others = [each for each in changed.failed if each.id not in found]
        return Changed(changed.count + redriven.count, others + _of_jobs(redriven.failed, letters))

    def delete(self, letters: Mapping[DeadLetterId, str], ids: Sequence[str]) -> Changed:
        """Deletes the dead letters. Those of `ids` that name no dead job are reported as failed."""
        from falconq_cluster.client.answers import Changed, FailedJob

        client = self._client
        queue = client.dead_letters(self._topic, count=1).dead_letter_queue
        parts = [client.delete_dead_letters(self._topic, [each.id for each in letters if each.topic != queue])]
        if queue is not None:  # The messages of an SQS dead-letter queue are unfinished jobs of that queue.
            parts.append(client.cancel_jobs(queue, "sqs", [each.id for each in letters if each.topic == queue]))
        missing = [each for each in ids if each not in self._by_id]
        failed = [FailedJob(each, NOT_FOUND, "it is not a dead job of this consumer") for each in missing]
        failed += _of_jobs([each for part in parts for each in part.failed], letters)
        return Changed(sum(part.count for part in parts), failed)


def redrive_by_ids(client: Client, topic: str, ids: list[str], to: str) -> Redriven:
    """Redrives one or more dead letters, with as many requests as that takes."""
    from falconq_cluster.client.calls.jobs import in_parts

    parts = [client.redrive(topic, to=to, ids=part) for part in in_parts(ids)]
    failed = [each for part in parts for each in part.failed]
    return replace(parts[0], count=sum(part.count for part in parts), failed=failed)


def _of_jobs(failed: Sequence[FailedJob], letters: Mapping[DeadLetterId, str]) -> list[FailedJob]:
    """Returns the failures of dead letters under the ids of their jobs."""
    names = {letter.id: name for letter, name in letters.items()} if failed else {}
    return [replace(each, id=names[each.id]) for each in failed]
