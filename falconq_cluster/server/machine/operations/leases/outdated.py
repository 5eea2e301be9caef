"""A pull cancels the jobs that must no longer start: superseded unique jobs, and the jobs of cancelled flows."""

from collections.abc import Iterator

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.delivery.flows import facts_key, is_in_cancelled_flow, note_awaited_job, state_of
from falconq_cluster.server.machine.delivery.outcomes import pages_of, runs_at
from falconq_cluster.server.machine.delivery.queue import Taken
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.format.job_rows import PAGE_SIZE, FactsRow
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import CANCELLED, DeadLettering
from falconq_cluster.server.machine.operations.leases.returning import dead_letter
from falconq_cluster.server.machine.operations.superseding import superseded_in
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

Outdated = list[tuple[Range, str]]
"""Each job has the range of its one message, and the id of the newer job if it is superseded."""


def take_outdated(tx: Transaction, topic: TopicState, consumer: ConsumerState, taken: Taken) -> Outdated:
    """Removes the outdated jobs from `taken`, and returns them."""
    outdated: Outdated = []
    # These go first, because a replacement that is not delivered must supersede nothing.
    if topic.has_flow_jobs and not topic.is_dead_letters:
        outdated += _take_out(taken, dict.fromkeys(_in_cancelled_flows(tx, topic, taken), ""))
    if topic.superseded_count:
        outdated += _take_out(taken, superseded_in(tx, topic, consumer, taken))
    return outdated


def _in_cancelled_flows(tx: Transaction, topic: TopicState, taken: Taken) -> Iterator[tuple[int, int]]:
    for each in taken.ranges:
        for run, skipped, count in runs_at(tx, topic, each.partition, each.offset, each.count):
            for _, first, own_count in pages_of(run.number + skipped, count):
                facts = tx.job_pages.read(facts_key(topic, run.log_index, first), FactsRow)
                members = (1 << own_count) - 1 << first % PAGE_SIZE
                if tx.keeps_flows:
                    _renew_awaited(tx, topic, facts, members)
                if not _may_have_cancelled(tx, facts, members):
                    continue
                for number in range(first, first + own_count):
                    if is_in_cancelled_flow(tx, topic, run.log_index, number):
                        yield each.partition, run.offset + number - run.number


def _renew_awaited(tx: Transaction, topic: TopicState, facts: FactsRow, members: int) -> None:
    """A step may wait for longer than its forward has marked the topic as awaited, so its delivery renews that mark."""
    for own, flow in facts.flows:
        if own & members and flow.final is not None and not topic.is_awaited(tx.elapsed_ms + flow.keep_ms):
            note_awaited_job(tx, topic, flow)


def _may_have_cancelled(tx: Transaction, facts: FactsRow, members: int) -> bool:
    """A quick check for all these jobs of a page at once, since few flows are ever cancelled."""
    if facts.job_ids or any(state.is_cancelled for _, state in facts.flow_states):
        return True
    flows = (flow for own, flow in facts.flows if own & members)
    return any(flow.is_cancelled or state_of(tx, flow.first).is_cancelled for flow in flows)


def _take_out(taken: Taken, successors: dict[tuple[int, int], str]) -> Outdated:
    if not successors:
        return []
    taken.split()
    found = [(each, successors.get((each.partition, each.offset))) for each in taken.ranges]
    taken.ranges = [each for each, successor in found if successor is None]
    taken.is_cut_short = True  # Other messages may be waiting behind them.
    return [(each, successor) for each, successor in found if successor is not None]


def cancel_outdated(tx: Transaction, topic: TopicState, consumer: ConsumerState, outdated: Outdated) -> None:
    """Cancels these jobs. The pull has just leased them for this purpose, and no worker receives them."""
    dead_lettering = DeadLettering(tx, topic, consumer)
    for each, successor in outdated:
        if (held := consumer.in_flight.get(each.partition, each.offset)) is not None:
            row = replace(held.row, nonce=b"", until_ms=tx.elapsed_ms, acquired_count=held.row.acquired_count - 1)
            row = replace(row, reason=CANCELLED, is_cancelled=True, is_last=True, successor=successor)
            dead_letter(tx, topic, consumer, (each.partition, each.offset), row, dead_lettering, is_first_free=True)
    dead_lettering.close()
    if consumer.in_flight.first_dead() is not None:
        tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))
