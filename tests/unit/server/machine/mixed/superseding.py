"""Requires that a consumer never receives a unique job after a newer one of its key that was published to replace it.

The model does not predict how the machine ends the older jobs. It notes what a pull has cancelled, and requires that
the consumer has received a newer job. The deliveries then show if any job was missed.
A pull ends the jobs of cancelled flows in the same way.
"""

from falconq_cluster.server.machine.commands.deliver import LeaseEach, LeasePull, Pull
from falconq_cluster.server.machine.delivery.retries import unsettled
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import DeadRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from tests.unit.server.machine.mixed.flows import first_of


class Superseding:
    def __init__(self, model):
        self._model = model
        self._key_of = {}
        """By unique job, the name of its topic and its key."""
        self._jobs = {}
        """By those two, the jobs in the order of their publishes.

        A topic that is created again shares the list, because a redrive brings it the jobs of the deleted one.
        """
        self._replacing = {}
        """By job that replaces, whether a publish before cluster version 15 has made it so."""
        self._ended = set()
        """The jobs that were ended for a successor, each with its consumer's name. They stay so after a seek."""
        self.count = 0
        """The number of jobs that were ended for a successor."""
        self.has_used_a_turn = False
        """Whether the last operation has ended such a job. That used a turn of its key, which no delivery shows."""

    def published(self, topic, key, job, *, replaces):
        if job not in self._key_of:
            self._key_of[job] = topic.state.name, key
            self._jobs.setdefault(self._key_of[job], []).append(job)
        if replaces:
            self._replacing.setdefault(job, isinstance(key, str))

    def _older(self, job):
        """Returns the jobs that this one replaces."""
        jobs = self._jobs[self._key_of[job]] if job in self._replacing else [job]
        older = [each for each in jobs[: jobs.index(job)] if each.topic is job.topic]
        return [each for each in older if self._replacing[job] or each.message.key == job.message.key]

    def _overtaking_before_v15(self, topic, job):
        """A job that was replaced before cluster version 15 keeps its rule: the partition key does not matter."""
        names = [name for name in self._jobs if name[0] == topic.state.name and isinstance(name[1], tuple)]
        return [each for name in names if name[1][0] == self._key_of[job][1] for each in self._jobs[name]]

    def delivered(self, topic, consumer, message):
        job = topic.jobs[message.id]
        if (job.first or job).topic is not topic:
            return  # The consumers of its dead letter get that whatever has become of the key.
        assert (job.first or job) not in consumer.superseded, f"{message} was delivered after its replacement"
        consumer.superseded.update(self._older(job.first or job))
        consumer.newest.add(job.first or job)

    def follow_pull(self, tx, operation, delivered):
        """`delivered` are the messages of the operation, which the model has not taken in yet."""
        self.has_used_a_turn = False
        topic = self._model.topics.get(operation.topic) if isinstance(operation, Pull | LeasePull | LeaseEach) else None
        if topic is None or (consumer := topic.consumers.get(operation.consumer)) is None:
            return
        if not self._key_of and not topic.state.has_flow_jobs:
            return
        received = consumer.newest | {job.first or job for job in (topic.jobs[each.id] for each in delivered)}
        # Each round of a `LeaseEach` is a pull of its own, so a replacement may follow its old job there (P28).
        is_one_new_pull = not isinstance(operation, LeaseEach) and not getattr(operation, "attempt", "")
        for message in {*delivered} & {*consumer.in_flight} if is_one_new_pull else ():
            job = topic.jobs[message.id]
            if job in self._key_of and job.topic is topic and not consumer.in_flight[message].holds_key:
                beside = (topic.jobs[each.id] for each in delivered if each in consumer.waiting)
                assert not any(job in self._older(each) for each in beside), f"{message} starts beside its replacement"
        for message in [*consumer.waiting, *consumer.in_flight]:
            job = topic.jobs[message.id].first or topic.jobs[message.id]
            is_flow_cancelled = first_of(topic.jobs[message.id]).is_flow_cancelled
            if job not in self._key_of and not is_flow_cancelled:
                continue
            found = unsettled(tx.key_store.rows, topic.state, consumer.state, *message.position)
            key = keys.job_key(keys.DEAD_JOB, topic.state.number, *message.id, consumer.state.name)
            dead = decode_row(value, DeadRow) if (value := tx.key_store.rows.get(key)) else None
            is_ended = dead and dead.consumer_number == consumer.state.number and not dead.is_replayed
            row = found.row if found else dead if is_ended else None
            if row is None or not row.is_cancelled or (found and not row.reason):
                continue
            if row.successor:
                # A job that a move task has brought from another topic counts among this topic's jobs of its key.
                key = self._key_of[job][1]
                # A job from before cluster version 15 is also among the later jobs of its partition key.
                own = self._jobs[topic.state.name, key] + self._jobs.get((topic.state.name, (key, message.key)), [])
                later = [each for each in own if each.message.id > job.message.id]
                is_overtaken = {*later, *self._overtaking_before_v15(topic, job)} & received
                is_overtaken = is_overtaken or (job, consumer.state.name) in self._ended
                assert is_overtaken, f"{message} was cancelled, although nothing has overtaken it"
                self._ended.add((job, consumer.state.name))
                assert {*later} & self._replacing.keys(), f"{message} was cancelled, although nothing has replaced it"
                self.count += 1
            elif not is_flow_cancelled:
                continue
            self.has_used_a_turn |= message in consumer.waiting or not consumer.in_flight[message].is_cancelled
            if consumer.waiting.pop(message, False) is None:
                consumer.received.add(message)
                topic.received.add(message)
            consumer.turns.forget()
            self._model.hold_as_cancelled(consumer, message)
