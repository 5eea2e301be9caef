"""A naive model of the unique keys that flows hold, from cluster version 15 on.

It requires this:

- A first job that names a final job or asks takes its key, and never while another flow that has taken it is running.
- A publish during that flow waits behind it. It stays there only while the flow runs, and gets its own times back.
- A job yields only to another holder or to a cancellation by key. Its message then waits, unless it is superseded,
  another job waits, or the holder has asked and either has the same body or the key has a newer job.
- After a cancellation by key, no earlier job takes the key.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.delivery.flow_lives import life_of
from falconq_cluster.server.machine.format.flow_rows import Phase
from tests.unit.server.machine.mixed.flows import NEVER_MS, first_of


@dataclass(eq=False)
class Key:
    holder: object = None
    """The first job of the last flow that has taken it."""
    jobs: list = field(default_factory=list)
    """The jobs that were published with it since cluster version 15."""
    stopped: set = field(default_factory=set)
    """Those of them that came before a cancellation by key."""
    replacing_id: tuple = ()
    """The id of the last job whose publish was to replace."""


class HeldKeys:
    def __init__(self, topics, flows):
        self._topics, self._flows = topics, flows
        self.all = defaultdict(Key)
        """By the topic's state number, the unique key and the partition key."""
        self._of_jobs = {}
        self._behind = {}
        """The jobs that wait for a flow, each with its key, and with its own due time and expiry."""
        self.counts = Counter()

    def key(self, topic, unique_key, partition_key):
        return self.all[topic.state.number, unique_key, partition_key]

    def published(self, tx, key, job, *, replaces):
        self._of_jobs[job] = key
        if tx.has_whole_flows and job not in key.jobs:
            key.jobs.append(job)
        if replaces:
            key.replacing_id = job.message.id

    def is_held(self, tx, key):
        """Whether the key's flow is certain to be running. One that has been in another shard may count as failed."""
        return key.holder is not None and not self._flows.has_shards and self._flows.is_running(tx, key.holder)

    # The job behind a flow.

    def put_behind(self, key, job, due_ms, expires_ms):
        assert key.holder is not None, f"{job.message} waits for a key that no flow has taken"
        job.message.due_ms = NEVER_MS
        self._behind[job] = key, (due_ms, expires_ms)
        self.counts["jobs behind a flow"] += 1

    def release(self, tx, job, part):
        key, times = self._behind.pop(job)
        assert not self.is_held(tx, key), f"{job.message} stops waiting while the flow of {key.holder.message} runs"
        if not tx.state.clock.set_back_ms:
            assert (part.due_ms, part.expires_ms) == times, f"{job.message} has lost its own times {times}"
        self.counts["jobs that a flow has let go"] += 1

    def check_edit(self, job, body):
        """A publish with `keep` replaces only a job behind a flow, and only with a body that is new to both."""
        assert job in self._behind, f"{job.message} was replaced although it was to be kept"
        key, _ = self._behind[job]
        assert body not in (job.message.body, key.holder.message.body), f"a repeat has replaced {job.message}"
        self.counts["edits behind a flow"] += 1

    def follow_entry(self, tx):
        for job, (key, _) in list(self._behind.items()):
            if not self._waits(job):
                del self._behind[job]
            elif not job.is_flow_cancelled:  # Otherwise the leader is about to remove it.
                state = job.topic.state
                life = life_of(tx, JobRef(state.name, state.receipt_number, *key.holder.message.id))
                is_running = life is not None and life.phase is Phase.RUNNING
                assert is_running, f"{job.message} is left behind a flow that has ended"

    def check_none_hangs(self, tx):
        """Requires a reason for each job that still waits when the consumers and the leader have nothing to do."""
        for job, (key, _) in self._behind.items():
            has_reason = not self._waits(job) or self._flows.may_never_end(tx, key.holder)
            assert has_reason, f"{job.message} waits for ever behind {key.holder.message}"

    def _waits(self, job):
        is_there = self._topics.get(job.topic.state.name) is job.topic and job.message.id in job.topic.delayed
        return is_there and job.message.due_ms == NEVER_MS

    # Taking and yielding.

    def take(self, tx, key, first):
        assert first not in key.stopped, f"{first.message} has taken its key after a cancellation by that key"
        if key.holder is not first:
            assert not self.is_held(tx, key), f"{first.message} and {key.holder.message} hold one key"
        key.holder, self._of_jobs[first] = first, key
        self.counts["taken keys"] += 1

    def check_taken(self, job):
        """Checks a job that has just named a final job or asked."""
        published = job.first or job
        key = self._of_jobs.get(published)
        if key is not None and published in key.jobs and published.topic is job.topic:
            assert key.holder is first_of(job), f"{job.message} has begun a flow without its key"

    def check_started_by_hand(self, tx, first):
        key = self._of_jobs.get(first)
        if key is not None and key.holder is not first:
            assert not self.is_held(tx, key), f"{first.message} runs again beside {key.holder.message}"

    def check_yielded(self, key, first, *, has_successor, has_holder_asked):
        self.counts["yielded keys"] += 1
        is_stopped = first in key.stopped or (key.stopped and first not in key.jobs)
        assert is_stopped or key.holder not in (None, first), f"{first.message} has yielded a key that nobody holds"
        is_superseded = first.message.id < key.replacing_id or first not in key.jobs
        is_superseded |= has_holder_asked and any(first.message.id < each.message.id for each in key.jobs)
        assert has_successor or is_stopped or is_superseded, f"{first.message} has yielded, and its message is lost"

    def cancel(self, tx, key, latest):
        key.stopped.update(key.jobs, filter(None, [latest]))
        self.counts["cancelled keys"] += 1
        assert not self.is_held(tx, key), f"the flow of {key.holder.message} has outlived the cancellation of its key"
