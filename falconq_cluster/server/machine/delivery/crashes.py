"""The evidence that a job ends its worker's process. It is in the job's row, because nothing else outlives a crash.

Rules (P32):
- A lease that expires is *lost*. Any job of that process may be to blame, so a `WorkerPull` does not count it toward
  `maxDeliveries`. Other pulls count it. So do all pulls with a `maxDeliveries` of 1, which asks for no second run.
- A job is a *suspect* after its second lost lease, after a lost last try, or once a supervisor has reported a crash.
  One lost lease alone proves little, since machines fail too.
- A worker says when it runs a suspect alone. If that lease expires or a crash is reported, the job is to blame.
- It is dead after `maxCrashes` such crashes, unless its topic retries for ever.
- A suspect that has never crashed alone is cleared when its handler fails, which uses up a try. A postponement uses up
  none, and may only mean that the job has found its own lock. So only its 1st, 4th, 16th postponement and so on clear
  the suspect.
- It is also cleared, once, if another job of the crash that a supervisor reported has since crashed alone, so that long
  jobs need not all run alone.
- A worker that is asked to stop withdraws its report that a job runs alone, because a deployment may now kill the
  process through no fault of the job.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.format.consumer_rows import Crashes, InFlightRow
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import CRASHES_VERSION

NO_CRASHES = Crashes()
SUSPECT_AFTER_LOST = 2


def before_delivery(tx: Transaction, topic: TopicState, consumer: ConsumerState, row: InFlightRow) -> Crashes | None:
    """Returns the message's record of crashes, updated for its next delivery.

    No worker may hold the message. If the row still has a lease, that lease has expired and counts as a possible crash.
    """
    known = row.crashes or NO_CRASHES
    if row.nonce and tx.state.cluster.version >= CRASHES_VERSION and not topic.is_queue(consumer.name):
        if known.is_alone:
            return after_crash(tx, topic, consumer, row)
        is_suspect = known.is_suspect or known.is_last_try or known.lost_count + 1 >= SUSPECT_AFTER_LOST
        return replace(known, lost_count=known.lost_count + 1, is_suspect=is_suspect, is_last_try=False)
    if 0 < known.reported_in == consumer.solved_crash:
        return Crashes(known.lost_count, reported_in=-1, postponed_count=known.postponed_count)
    return after_return(row, has_run=False)


def after_crash(tx: Transaction, topic: TopicState, consumer: ConsumerState, row: InFlightRow) -> Crashes:
    known = row.crashes or NO_CRASHES
    if known.is_alone and known.reported_in > 0:
        consumer.solved_crash = known.reported_in
        tx.consumer_changed(topic, consumer)
    reported_in = -1 if known.is_alone or known.reported_in else tx.id_index
    return replace(
        known,
        count=known.count + known.is_alone,
        is_suspect=True,
        is_alone=False,
        is_last_try=False,
        reported_in=reported_in,
    )


def after_return(row: InFlightRow, *, has_run: bool) -> Crashes | None:
    """Returns the message's record of crashes, updated after its worker gave it back. None is an empty record."""
    if (known := row.crashes) is None:
        return None
    is_suspect = known.is_suspect and (known.count > 0 or not has_run)
    after = replace(known, is_suspect=is_suspect, is_alone=False, is_last_try=False)
    return None if after == NO_CRASHES else after


def after_release(row: InFlightRow, *, is_postponed: bool) -> Crashes | None:
    """Returns the message's record of crashes, updated after its worker released or postponed it."""
    known = after_return(row, has_run=False)
    if known is None or not (is_postponed and known.is_suspect):
        return known
    count = known.postponed_count + 1
    is_power_of_four = count.bit_count() == 1 and count.bit_length() % 2 == 1
    return replace(known, postponed_count=count, is_suspect=known.count > 0 or not is_power_of_four)


def is_last_try(row: InFlightRow) -> bool:
    """Returns whether a failure that the worker reports makes the message dead."""
    crashes = row.crashes or NO_CRASHES
    return crashes.is_last_try or (row.is_last and not crashes.is_alone)


def running_alone(topic: TopicState, row: InFlightRow) -> InFlightRow:
    """Returns the lease's row, updated for a job that now runs as the only one in its worker's process.

    If the lease expires, the job is blamed for a crash. If that would reach `maxCrashes`, this is its last delivery.
    """
    crashes = replace(row.crashes or NO_CRASHES, is_alone=True, is_last_try=is_last_try(row))
    most = LATER_TOPIC_DEFAULTS.crashes_max if topic.later.crashes_max is None else topic.later.crashes_max
    is_limited = topic.config.deliveries_max > 0 and not topic.is_dead_letters
    is_last_crash = is_limited and 0 < (most or 0) <= crashes.count + 1
    return replace(row, crashes=crashes, is_last=row.is_cancelled or crashes.is_last_try or is_last_crash)


def stopping(topic: TopicState, row: InFlightRow) -> InFlightRow:
    """Returns the lease's row once its worker is stopping, so that the job is not blamed if the lease expires."""
    if row.crashes is None or not row.crashes.is_alone:
        return row
    is_last = row.is_cancelled or (row.is_last and topic.config.deliveries_max == 1)
    return replace(row, crashes=replace(row.crashes, is_alone=False), is_last=is_last)


def reason_of_crash(row: InFlightRow) -> str:
    """Returns the dead letter's reason if the job dies of its crashes, or "" if it has only used up its tries."""
    crashes = row.crashes or NO_CRASHES
    if not crashes.is_alone or crashes.is_last_try:
        return ""
    times = "once" if crashes.count == 0 else f"{crashes.count + 1} times"
    return f"maxCrashes: the job ended or froze its worker's process {times} while it ran alone"
