"""A naive model of what has become of each job, with which the lookup of any id by any consumer must agree.

`model.py` tells it of every publish, acknowledgement, removal and move. It forgets nothing, and requires this:

- A kept outcome is exact, with its result, for as long as its publisher asked. An entry that ends it wakes its callers.
- Of any other job the lookup tells the truth or says `unknown`, and it knows a dead job while its dead letter is there.
- A kept job also has its key, its times, its worker, its last error, its progress and its steps, however it has ended.
- A job that a consumer has abandoned is no success, and the size of a topic's outcomes is that of their rows.
- An id leads through dead letters and redrives, and a redrive to the failed consumer is for that consumer alone.
"""

import math
from collections import defaultdict
from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, SettleKind
from falconq_cluster.server.machine.events import JobsChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import HISTORY_BYTES, OUTCOME_BYTES, PAGE_BITS, JobsRow
from falconq_cluster.server.machine.format.records import JOB_ID, read_headers
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import CONSUMER, ID
from falconq_cluster.server.machine.versions import (
    FLOW_LIVES_VERSION,
    HISTORY_VERSION,
    JOB_FACTS_VERSION,
    JOBS_VERSION,
    OUTCOME_ROOM_VERSION,
    OWN_TIMES_VERSION,
)
from falconq_cluster.server.machine.views.job_states import ENDED
from tests.unit.server.machine.edits import position_of
from tests.unit.server.machine.mixed.flows import first_of


@dataclass(eq=False)
class End:
    """A consumer has acknowledged a job, or it has died there."""

    status: str
    consumer: object = field(repr=False)
    at_ms: int
    result: bytes = b""
    may_lack_room: bool = False
    letter: Job | None = field(default=None, repr=False)
    copy: Job | None = field(default=None, repr=False)
    """What a redrive has made of the dead letter."""
    progress: bytes = b""
    later_progress: set[bytes] = field(default_factory=set)
    """The progress of a run after a seek, if that was abandoned. A job shows what its last run has reported."""
    steps: tuple[str, int, int, int] | None = None
    """The topic, the first id and the number of the messages that it has forwarded."""
    later: list[Job] = field(default_factory=list, repr=False)
    """Its own steps in the order of the forward, and then its final job."""
    keep_ms: int = 0
    """For how long its result, or its redriven copy, is kept. Another consumer's final job does not prolong that."""
    has_opened_flow: bool = False
    """Whether its later steps have joined its flow, from cluster version 14 on."""
    is_replayed: bool = False
    """Whether the consumer has received the message again since, or is owed an edit of it."""


@dataclass
class Tries:
    """What one consumer's workers have done with a job."""

    started_ms: int = 0
    """The log time of the last delivery, or 0 if that was given back. A worker may report a later start."""
    delivered_ms: int = 0
    """The elapsed time of the last delivery."""
    error_ends_ms: float = math.inf
    """The elapsed time at which a success no longer keeps its error. A replay after that can't bring it back."""
    worker: object = None
    error: str = ""


@dataclass(eq=False)
class Job:
    """One id. Its times are elapsed times."""

    topic: object = field(repr=False)
    message: object
    """The id's latest message, which an edit replaces."""
    keep_ms: int = 0
    published_ms: int = 0
    """This is a log time, and 0 before cluster version 11."""
    first: Job | None = field(default=None, repr=False)
    """The job of the publish, for a dead letter or a redriven message."""
    tries: dict[str, Tries] = field(default_factory=lambda: defaultdict(Tries))
    ends: dict[str, End] = field(default_factory=dict)
    deaths: dict[str, End] = field(default_factory=dict)
    """By consumer, its last death, which is no longer its end if it has acknowledged the job after a seek."""
    acked_by: set[str] = field(default_factory=set)
    first_ended_ms: float = math.inf
    """The log time at which the first consumer has ended it."""
    was_delivered: bool = False
    removal: str = ""
    removed_ms: int = 0
    death: tuple[Job, str] | None = None
    """For a dead letter, the job that died and its consumer."""
    has_moved_on: bool = False
    """Whether a redrive or a move task has taken it to another topic."""
    flow: Job | None = field(default=None, repr=False)
    """The first job of the flow of which it is a step."""
    flow_final: Job | None = field(default=None, repr=False)
    """For a first job, the first final job of its flow."""
    flow_keep_ms: int = 0
    """For a first job, its `keep_ms` at the first final job of its flow."""
    is_flow_cancelled: bool = False
    successor: Job | None = field(default=None, repr=False)
    """The job that stands for it since it has yielded its unique key."""
    outer_final: Job | None = field(default=None, repr=False)
    """The outermost final job that waits for it, which may be itself."""
    is_wrongly_acked: bool = False
    """Whether a pull with `auto_commit` has found it received too often in an SQS queue, and has left its move to the
    leader. The machine notes a success first, which only that move corrects."""
    final: Job | None = field(default=None, repr=False)
    """The final job that was forwarded together with it."""
    is_kept_late: bool = False
    """Whether its outcome is kept only since it has begun a flow."""
    hold_ms: float = math.inf
    """For a first job, how long its flow holds its jobs after its end."""
    held_at_ms: float = -1
    """The last time at which its flow was certainly open and held it. While that lasts, it is in the far future."""
    held_until_ms: float = -1

    def is_held(self, elapsed_ms):
        """Whether its flow keeps it. A deletion of outcomes may still be under way when a flow ends."""
        first = first_of(self)
        if self.held_at_ms < 0 or first.topic.is_deleted:
            return False
        is_deleted = max(self.topic.deleted_ms, first.topic.deleted_ms) >= 0
        return self.held_at_ms > elapsed_ms or (elapsed_ms < self.held_until_ms and not is_deleted)


@dataclass
class Move:
    """A record that the present operation takes from one position to another."""

    level_prefix: bytes
    offset: int
    destination: object
    stored: object = None


class Outcomes:
    def __init__(self, topics, flows, notices):
        self._topics, self.flows, self._notices = topics, flows, notices
        self.is_clock_set_back = False
        self.moves = []
        self.changed = {}
        """The jobs that have changed since the last check."""
        self.due_events = set()
        """The present entry must have these events."""

    def stored(self, tx, topic, message, keep_ms=0):
        """Notes a new id, or the new message of an id that was delayed or edited."""
        job = topic.jobs.setdefault(message.id, Job(topic, message, keep_ms, tx.log_time_ms * tx.keeps_facts))
        for end in job.deaths.values() if job.message is not message else ():
            end.is_replayed = True
        job.message, job.removal = message, ""
        self.changed[job] = None

    def delivered(self, tx, topic, name, message, *, is_first):
        if message.is_gone:
            return
        job = topic.jobs[message.id]
        job.tries[name].started_ms, job.tries[name].worker, job.was_delivered = tx.log_time_ms, None, True
        job.tries[name].delivered_ms = tx.elapsed_ms
        if is_first and name in job.deaths:  # A retry continues a run that may have begun before a redrive.
            job.deaths[name].is_replayed = True

    def ran(self, tx, topic, name, message, ran_ms):
        if not message.is_gone and ran_ms < tx.elapsed_ms - (tries := topic.jobs[message.id].tries[name]).delivered_ms:
            tries.started_ms = tx.log_time_ms - ran_ms

    def given_back(self, topic, name, message):
        if not message.is_gone:
            topic.jobs[message.id].tries[name].started_ms = 0

    def settled(self, tx, topic, name, message, item, worker):
        tries = topic.jobs[message.id].tries[name]
        if message.is_gone:
            return
        tries.worker = worker or tries.worker
        if item.kind is SettleKind.NACK and item.reason:
            tries.error, tries.error_ends_ms = item.reason, math.inf
            self.progressed(topic, name, message, topic.consumers[name].in_flight[message].progress)
        if item.kind is SettleKind.RELEASE and not topic.consumers[name].in_flight[message].is_cancelled:
            self.given_back(topic, name, message)

    def progressed(self, topic, name, message, progress):
        if (end := topic.jobs[message.id].ends.get(name)) is not None:
            end.later_progress.add(progress)

    def cancelled(self, tx, topic, name, message):
        job = topic.jobs[message.id]
        job.ends[name] = job.deaths[name] = End("cancelled", topic.consumers[name], tx.elapsed_ms)
        job.tries[name].error, job.first_ended_ms = "", min(job.first_ended_ms, tx.log_time_ms)
        self._ended(job, is_announced=True)

    def acknowledged(self, tx, topic, name, message, result=b"", progress=b""):
        if not message.is_gone:  # Otherwise callers may have been told of its removal.
            job = topic.jobs[message.id]
            is_limited = topic.state.quotas.stored_bytes > 0 or topic.state.config.retention.bytes > 0
            job.ends[name] = End("acked", topic.consumers[name], tx.elapsed_ms, result, is_limited, progress=progress)
            job.ends[name].keep_ms = job.keep_ms
            job.tries[name].error_ends_ms = min(job.tries[name].error_ends_ms, tx.elapsed_ms + job.keep_ms)
            job.acked_by.add(name)
            job.first_ended_ms = min(job.first_ended_ms, tx.log_time_ms)
            self._ended(job, is_announced=job.keep_ms > 0)

    def deleted(self, tx, topic):
        """The topic's outcomes were deleted, and with them the errors of the jobs that have succeeded."""
        for job in topic.jobs.values():
            for name in job.acked_by:
                job.tries[name].error_ends_ms = min(job.tries[name].error_ends_ms, tx.elapsed_ms)

    def removed(self, tx, topic, message, removal):
        job = topic.jobs[message.id]
        job.removal, job.removed_ms = removal, tx.elapsed_ms
        self._ended(job, is_announced=job.keep_ms > 0 and removal != "purged")

    def _ended(self, job, *, is_announced):
        self.changed[job] = None
        if is_announced:
            log_index, number = job.message.id
            self.due_events.add(JobsChanged(job.topic.state.name, log_index, number >> PAGE_BITS))

    def follow_moves(self, tx, is_to_failed):
        """Links the jobs that the operation has moved. `is_to_failed` says so of a redrive from a topic."""
        by_number = {topic.state.number: topic for topic in self._topics.values()}
        for move in (each for each in self.moves if each.stored is not None):
            topic = by_number[keys.read_topic_number(move.level_prefix)]
            old = topic.jobs[topic.messages[keys.read_partition_key(move.level_prefix)[1], move.offset].id]
            new = by_number[move.destination.number].jobs[move.stored.log_index, move.stored.number]
            assert new.message.body == old.message.body
            assert new.message.position == (move.stored.partition, move.stored.offset)
            headers, only_for = read_headers(new.message.headers), 0
            if headers.get(ID) == "{}.{}".format(*old.message.id):
                name = headers[CONSUMER]
                new.death, old.tries[name].error = (old, name), ""
                old.first_ended_ms = min(old.first_ended_ms, tx.log_time_ms)
                old.ends[name] = old.deaths[name] = End("dead", topic.consumers.get(name), tx.elapsed_ms, letter=new)
                old.ends[name].keep_ms = old.keep_ms
                self._ended(old, is_announced=True)
            elif new.topic is topic and topic.state.is_dead_letters:
                self._put_back(old, new, headers[CONSUMER])
            else:
                self._redriven(old, new)
                only_for = keys.consumer_hash(headers[CONSUMER]) if CONSUMER in headers and is_to_failed(topic) else 0
            new.first = old.first or (old if new.death and new.death[0] is old else None)
            if new.first is not None and new.first.published_ms:
                assert headers[JOB_ID] == "{}.{}".format(*new.first.message.id), f"{new.message} has lost its job's id"
            assert new.message.only_for == only_for, f"{new.message} is for the wrong consumers"
            if new.message.is_retry:
                assert tx.state.cluster.version >= HISTORY_VERSION
                assert new.death is None, f"the dead letter {new.message} is a retry"
            elif new.death is None and old.death is not None and tx.state.cluster.version >= HISTORY_VERSION:
                died = old.death[0]
                is_back = died.topic is new.topic and died.message.partition == new.message.partition
                assert not is_back or JOB_ID not in read_headers(old.message.headers), f"{new.message} is no retry"
        self.moves.clear()

    def _put_back(self, letter, again, name):
        again.death = letter.death
        if letter.death is not None:
            job = letter.death[0]
            may_stay = name not in job.topic.consumers or not self._exists(job)
            assert may_stay, f"{letter.message} was not redriven"
            if job.deaths[name].letter is letter:
                job.deaths[name].letter = again

    def _redriven(self, letter, copy):
        letter.has_moved_on = True
        job, name = letter.death or (None, "")
        if job is None or job.topic is not copy.topic:
            return
        self._notices.may_run_again(job)
        # After a seek the job may have died again, with another letter. After a seek of the dead letters, the same one
        # may be redriven again, and the job's history stays with the first copy.
        if (death := job.deaths[name]).letter is letter and death.copy is None:
            death.copy = copy
            death.is_replayed = False
            copy.keep_ms = death.keep_ms
            # A death from before the job's outcome was kept does not replace a later end that is kept.
            if death.keep_ms or name not in job.ends or not job.ends[name].keep_ms:
                job.ends[name] = death
            self._ended(job, is_announced=True)

    def _exists(self, job):
        return self._topics.get(job.topic.state.name) is job.topic

    def check(self, node, jobs, now_ms, elapsed_ms):
        """Looks the jobs up in this replica. The times are those of the last entry in the model's own replica."""
        views = node.views.jobs(node.machine.elapsed_ms)
        for job in jobs:
            if not self._exists(job) or not (job.keep_ms or job.topic.first_version >= JOBS_VERSION):
                continue
            topic = job.topic.state.name
            position = position_of(node.views, topic, *job.message.id)
            view = views.follow(topic, *job.message.id, position)
            states = {} if view is None else {state.consumer: state for state in view.consumers}
            for name in {*job.topic.consumers, *job.ends}:
                if job.is_wrongly_acked and name == SQS_CONSUMER and name not in job.deaths:
                    continue
                last, end, allowed = self._expected(job, name, now_ms, elapsed_ms)
                status = states[name].status if name in states else "unknown"
                what = f"job {job.message.id} of {topic} is {status} for {name}"
                is_left_out = name not in states and name not in job.topic.consumers and not job.keep_ms
                assert status in allowed or is_left_out, f"{what}, and not {sorted(allowed)}: {last.message}, {end}"
                is_own = status == "acked" and (end is None or states[name].id == "{}.{}".format(*job.message.id))
                if is_own and last.keep_ms and name in job.acked_by:
                    last, end = job, job.ends[name]  # Its own success stands beside another consumer's redrive.
                if status == "acked" and last.keep_ms and not last.has_moved_on:
                    result, why = views.result(states[name])
                    is_held = last.flow is not None and last.is_held(elapsed_ms)
                    is_kept = elapsed_ms < end.at_ms + end.keep_ms or is_held
                    is_kept = is_kept or (self.flows.may_be_flow(first_of(last)) and result is not None)
                    is_refused = result is None and end.may_lack_room and "storedBytes" in why
                    is_refused = is_refused and not last.final
                    is_spared = last.final and self._is_there(last.final) and not last.final.ends
                    is_spared = is_spared and first_of(last).flow_final is last.final
                    is_spared = is_spared if node.machine.cluster.version < FLOW_LIVES_VERSION else is_held
                    is_refused = is_refused or (result is None and end.at_ms <= job.topic.deleted_ms and not is_spared)
                    expected = end.result if end.result and is_kept else None
                    assert result == expected or is_refused, f"{what} with the result {result}, and not {expected}"
                is_blocked = status == "skipped" and last in self.flows.waiting
                if name in states and job.published_ms and status != "unknown" and not is_blocked:
                    self._check_facts(last, name, end, states[name], what, node.machine, elapsed_ms)
            for name in states.keys() - job.topic.consumers.keys() if job.topic.consumers else ():
                assert states[name].status != "waiting", f"job {job.message.id} waits for the deleted consumer {name}"
            if view is not None and view.keep_ms and job.published_ms and not job.is_kept_late:
                assert (view.facts.key, view.facts.published_ms) == (job.message.key, job.published_ms), job.message
            if view is not None and any(state.is_abandoned for state in view.consumers):
                assert view.together.status != "acked", f"{job.message} was abandoned, and counts as a success"

    def _check_facts(self, job, name, end, state, what, machine, elapsed_ms):
        consumer, tries = job.topic.consumers.get(name), job.tries[name]
        if state.id != "{}.{}".format(*job.message.id) or job.has_moved_on:
            return
        if job.is_kept_late:
            return  # Nothing was stored of its tries.
        if consumer is not None and job.message in consumer.in_flight and not job.removal:
            assert state.progress == consumer.in_flight[job.message].progress, f"{what} with {state.progress}"
        if state.status == "skipped" and state.redrive_count and consumer is None:
            return  # The redrive has handed the job of a deleted consumer to the others.
        if state.status == "skipped":
            is_owed = (
                consumer is not None
                and job in consumer.owed
                and job not in (consumer.first.skipped if consumer.first else ())
                and not job.first_ended_ms <= consumer.state.created_ms
                and not 0 < job.message.expires_ms <= consumer.state.created_ms
            )
            assert state.is_abandoned or not is_owed or job.message.has_expired, f"{what}, and was abandoned"
            may_be_owed = job.tries[name].started_ms or state.tries or (consumer is not None and consumer.first)
            assert may_be_owed or not state.is_abandoned, f"{what}, and was never meant for it"
        if not job.keep_ms or state.status not in ENDED or state.is_held or state.position is not None:
            return
        if state.status == "acked":
            stored = state.forwarded and state.forwarded.steps
            steps = stored and (stored.topic, stored.log_index, stored.number, stored.count)
            assert steps == end.steps, f"{what} with {steps}"
            # Texts go when their time is over, and progress is left out while outcomes fill their topic.
            # Like a result, they keep the time that the job had at its end, even if that is lengthened later.
            is_over = end.at_ms + min(end.keep_ms, job.keep_ms) <= elapsed_ms or end.at_ms <= job.topic.deleted_ms
            is_over, is_short = (
                each and machine.cluster.version >= OWN_TIMES_VERSION for each in (is_over, end.may_lack_room)
            )
            progress = {end.progress, *end.later_progress, *[b""] * (is_over or is_short)}
            assert state.progress in progress, f"{what} with {state.progress}"
            was_over = tries.error_ends_ms <= elapsed_ms and machine.cluster.version >= OWN_TIMES_VERSION
            errors = {tries.error, *[""] * (is_over or was_over)}
            assert state.earlier_error in errors or state.redrive_count, f"{what} after {state.earlier_error!r}"
        elif end is None:
            is_over = (
                job.removal
                and job.removed_ms + job.keep_ms <= elapsed_ms
                and machine.cluster.version >= OWN_TIMES_VERSION
            )
            assert state.error in {tries.error, *[""] * bool(is_over)} or state.redrive_count, (
                f"{what} with the error {state.error!r}"
            )
        if state.status == "dead" and state.redrive_count and end is None:
            return  # The consumer has abandoned the redriven message, so the facts are those of the death.
        # After a reset of the clock, a try may seem to have begun after the job's end. It is then left out.
        is_left_out = self.is_clock_set_back and 0 < state.ended_ms < tries.started_ms and not state.started_ms
        if (end is None and not is_left_out) or (state.status == "acked" and state.ended_ms >= tries.started_ms):
            assert state.started_ms == tries.started_ms, f"{what} and began at {state.started_ms}, not as in {tries}"
            assert not tries.started_ms or tries.worker in (None, state.worker), f"{what} by {state.worker}"

    def check_sizes(self, node):
        """Compares the size that each topic shows for its outcomes with the bytes of their pairs, without timers."""
        for topic in (each for each in self._topics.values() if each.first_version >= OUTCOME_ROOM_VERSION):
            ranges = (keys.topic_range(prefix, topic.state.number) for prefix in keys.OF_OUTCOMES)
            pairs = [pair for each in ranges for pair in node.store.scan(*each) if pair[1]]
            stored, shown = sum(len(key) + len(value) for key, value in pairs), topic.state.outcomes.size_bytes
            fixed = OUTCOME_BYTES * sum(job.keep_ms > 0 for job in topic.jobs.values()) + HISTORY_BYTES * len(pairs)
            # A job's fixed size stands for its facts, and for the tries and ends of all consumers too.
            fixed_tables = keys.JOB_FACTS, keys.JOB_TRIES, keys.JOB_ENDS
            least = sum(len(key) + len(value) for key, value in pairs if not key.startswith(fixed_tables))
            if any(decode_row(value, JobsRow).uncounted for key, value in pairs if key.startswith(keys.JOBS)):
                least = 0  # Outcomes that have had their time count with their messages.
            assert least / 2 <= shown <= stored + fixed, f"{topic.state.name} has {stored} bytes, and shows {shown}"

    def _expected(self, job, name, now_ms, elapsed_ms, *, is_redriven=False):
        """Returns the job's last id for this consumer, its end, and the statuses that a lookup may give."""
        message, consumer, end = job.message, job.topic.consumers.get(name), job.ends.get(name)
        has_expired = 0 < message.expires_ms <= now_ms
        if message.id in job.topic.delayed:
            return job, None, {"delayed", "skipped"} if self.flows.may_be_blocked(job) else {"delayed"}
        if consumer is not None and not job.removal:
            if (held := consumer.in_flight.get(message)) is not None:
                is_running = held.nonce and held.until_ms > elapsed_ms
                others = {"cancelled"} if held.is_cancelled else {"retrying", "waiting", "delayed", "dead"}
                others |= {"running"} if held.nonce else set()
                return job, None, {"running"} if is_running else others | ({"expired"} if has_expired else set())
            if message in consumer.waiting and not message.is_expired(now_ms):
                return job, None, {"waiting"}
        last = job
        if end is None:
            allowed = self._without_end(job, consumer, now_ms)
            if message.is_retry and job.removal:
                allowed |= {job.removal}  # Only the removed batch said that a consumer may pass it.
        elif end.copy is not None:
            last, end, allowed = self._after_redrive(end.copy, name, now_ms, elapsed_ms)
        else:
            allowed = {end.status}
        if message.has_expired and not job.removal:
            allowed |= {"waiting"}  # The clock was set back, and the consumer may not have skipped it yet.
        is_letter_there = end is not None and end.letter is not None and self._is_there(end.letter)
        if last is job and job.removal and not is_letter_there and elapsed_ms >= job.removed_ms + job.keep_ms:
            allowed |= {"unknown"}
        had_expired = job.removal == "expired" and message.expires_ms <= job.topic.deleted_at_ms
        if job.removal and not is_letter_there and (job.removed_ms <= job.topic.deleted_ms or had_expired):
            allowed |= {"unknown"} if job.topic.deleted_ms >= 0 else set()
        if job.is_held(elapsed_ms) and last is job:
            allowed -= {"unknown"}
        if not job.keep_ms or job.is_kept_late:
            allowed |= self._without_outcome(job, name, now_ms, elapsed_ms)
        if job.is_kept_late and "unknown" in allowed and (own := job.ends.get(name)) and not own.keep_ms:
            # Nothing was stored of an earlier end that a seek has hidden, or of what has followed a redrive.
            allowed |= {"skipped", own.status}
            if consumer is not None and consumer.seek_count:  # It may have been removed while it was owed again.
                allowed |= self._without_end(job, consumer, now_ms)
        copies = [each.copy for each in job.deaths.values() if each.copy and not each.copy.message.only_for]
        gone = [each.copy for each in job.deaths.values() if each.copy and each.copy.removal]
        if gone and "skipped" in allowed and not job.keep_ms:
            allowed |= {"unknown"}  # Only the removed message said whether its redrive was for this consumer too.
        if copies and "skipped" in allowed and consumer is not None and not is_redriven:
            latest = max(copies, key=lambda copy: copy.message.id)
            last, end, taken_over = self._expected(latest, name, now_ms, elapsed_ms)
            allowed |= taken_over
        return last, end, allowed

    def _after_redrive(self, copy, name, now_ms, elapsed_ms):
        """A job stays dead if its consumer never tries the redriven message, unless others have taken it over."""
        last, end, allowed = self._expected(copy, name, now_ms, elapsed_ms, is_redriven=True)
        consumers = copy.topic.consumers
        untried = {"skipped"} if name in consumers or not consumers else {"skipped", "waiting", "delayed"}
        if last is not copy or not allowed & untried:
            return last, end, allowed
        return last, end, allowed - untried | {"dead" if name in consumers or copy.message.only_for else "skipped"}

    def _is_there(self, job):
        return self._exists(job) and not job.removal

    def _without_end(self, job, consumer, now_ms):
        message = job.message
        removal = job.removal or ("expired" if message.is_expired(now_ms) else "skipped")
        if consumer is None:
            return {removal, "waiting", "skipped"}
        is_doubtful = message.has_expired or job.has_moved_on or message.is_in_gap or consumer.seek_count > 3
        if is_doubtful or removal == "cancelled" or message.offset < 0:
            return {removal, "skipped"}
        had_expired = removal == "expired" and message.expires_ms <= consumer.state.created_ms
        if had_expired and not self.is_clock_set_back:
            return {"skipped"}
        is_skipped = job in consumer.skipped or not message.is_for(consumer.state.name)
        return {"skipped" if is_skipped else removal} | ({"skipped"} if had_expired else set())

    def _without_outcome(self, job, name, now_ms, elapsed_ms):
        """Returns what else may be said of a job whose outcome is not kept. Only cursors and deaths tell of it."""
        consumer, end = job.topic.consumers.get(name), job.ends.get(name)
        allowed, death = {"acked"} if job.has_moved_on else set(), job.deaths.get(name)
        if death is not None and death.copy is not None and not death.is_replayed:
            # It was redriven while a worker had the same message again, so both runs are the job's.
            allowed |= self._after_redrive(death.copy, name, now_ms, elapsed_ms)[2]
        is_same = consumer is not None and (
            end is None or (end.consumer.first or end.consumer) is (consumer.first or consumer)
        )
        if job.topic.first_version >= JOB_FACTS_VERSION and is_same and consumer.seek_count:
            is_known = (
                end is not None and end is death and not end.is_replayed and end.letter and self._is_there(end.letter)
            )
            allowed |= set() if is_known else {"unknown"}
            allowed |= {"acked"} if name in job.acked_by and end.copy else set()
        elif consumer is None or consumer.seek_count or (end is not None and end.consumer is not consumer):
            allowed |= {"acked"} if name in job.acked_by else set()  # Its dead letter may have been redriven since.
            allowed |= {"unknown", *self._without_end(job, consumer, now_ms)}
            if death is not None and (consumer is None or job in consumer.skipped or job.removal):
                allowed |= (
                    {"dead"} if death.copy is None else self._after_redrive(death.copy, name, now_ms, elapsed_ms)[2]
                )
        elif job.message.has_ttl and (end is None or end.status == "acked"):
            allowed |= {"unknown"}
        if consumer is not None and consumer.planted_index == job.message.id[0]:
            allowed |= {"unknown"}  # Nothing says whether the job or the consumer came first.
        if job.removal and (end is None or end.status in ("acked", "cancelled")):
            allowed |= {"unknown"}
        return allowed
