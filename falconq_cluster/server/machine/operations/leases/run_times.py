"""Takes a worker's report of how long its handlers ran, just before it settles their jobs.

A worker that prefetches holds a job for a while before it starts it. Only that worker knows for how long.

Rules:
- A report changes no lease, and one for a lease that has ended is ignored.
- A kept job's try then counts from the handler's start, which is never before its delivery.
"""

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.deliver import JOBS_MAX, ReportRuns
from falconq_cluster.server.machine.delivery.facts import note_try
from falconq_cluster.server.machine.events import JobRan
from falconq_cluster.server.machine.operations.preamble import refused_early
from falconq_cluster.server.machine.transaction import Transaction


def report_runs(tx: Transaction, operation: ReportRuns) -> Done | Refused:
    topic = tx.state.topics.get(operation.topic)
    if topic is None or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    if len(operation.runs) > JOBS_MAX:
        return Refused("bad_request", f"one report has at most {JOBS_MAX} runs")
    consumer = topic.consumers.get(operation.consumer)
    if consumer is None:
        return Done()
    for partition, offset, nonce, ran_ms in operation.runs:
        held = consumer.in_flight.get(partition, offset)
        if held is None or not nonce or held.row.nonce != nonce or held.row.until_ms <= tx.elapsed_ms:
            continue
        if held.row.received is None or not 0 <= ran_ms < tx.elapsed_ms - held.row.received[1]:
            continue
        if not topic.partitions[partition].levels[held.row.level].is_trimmed(offset):
            note_try(tx, topic, consumer.name, (partition, offset, 1), held.row.try_count, nonce, ran_ms=ran_ms)
        tx.events.append(JobRan(topic.name, consumer.name, partition, offset, ran_ms))
    return Done()
