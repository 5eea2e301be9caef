"""How cluster versions 12 and 13 keep the jobs that a final job needs, which stored journals still replay (P33).

A final job is due at a deadline, and its steps are kept for twice as long. `DeleteOutcomes` spares the jobs of a flow
whose final job may still run.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.delivery.flows import facts_key, state_of, topic_of
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import FlowState
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, DeadRow, Ending, EndsRow, FactsRow, JobsRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.operations.dead_letters.history import may_have_letter
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import KEEP_MS_MAX
from falconq_cluster.server.machine.transaction import Transaction

_READS_MAX = 32
"""A final job with so many consumers or redrives that it needs more reads than this is taken to be unfinished."""


def outlasting_deadline_ms(states: Iterable[FlowState]) -> int:
    """Returns for how long new steps of these flows are kept at least."""
    return min(2 * max((each.keep_ms for each in states), default=0), KEEP_MS_MAX)


def with_final(tx: Transaction, state: FlowState, final: JobRef) -> FlowState:
    """Returns the state of a flow that has got another outermost final job."""
    is_parallel = state.has_parallel_finals or (state.final is not None and _may_run(tx, state.final))
    return replace(state, final=final, has_parallel_finals=is_parallel)


def in_open_flows(
    tx: Transaction, topic: TopicState, page: tuple[int, int], members: int, *, is_result: bool = False
) -> tuple[int, int]:
    """Returns those of the page's jobs in the bit mask `members` that must stay, and the number of rows read.

    No row tells when a flow with parallel final jobs has ended. So its jobs stay for their whole time, which lets
    callers follow and cancel it, and only results go early.
    """
    if not tx.has_flows or not members:
        return 0, 0
    pages_before = len(tx.job_pages)
    facts = tx.job_pages.read(facts_key(topic, page[0], page[1] << PAGE_BITS), FactsRow)
    flows = [(own, flow) for own, flow in facts.flows if own & members]
    states = [(1 << member, state) for member, state in facts.flow_states]
    states += [(own, state_of(tx, flow.first)) for own, flow in flows]
    spared = 0
    for own, state in states:
        if state.has_parallel_finals and not is_result:
            spared |= own & members
    for own, final in [(own, flow.final) for own, flow in flows] + [(own, state.final) for own, state in states]:
        if own & members & ~spared and final is not None and _may_run(tx, final):
            spared |= own & members
    return spared, len(tx.job_pages) - pages_before


def _may_run(tx: Transaction, final: JobRef) -> bool:
    """Whether the job has not ended for some consumer, or is dead and may be retried."""
    if (topic := topic_of(tx.state, final)) is None:
        return False
    # Without consumers, the job waits for the first one.
    left = [(name, final.log_index, final.number) for name in sorted(topic.consumers) or [""]]
    for _ in range(_READS_MAX):
        if not left:
            return False
        name, log_index, number = left.pop()
        page = topic.number, log_index, number >> PAGE_BITS
        if (job := tx.job_pages.read(keys.job_key(keys.JOBS, *page), JobsRow).job(number)) is None:
            continue
        ends = tx.job_pages.read(keys.job_key(keys.JOB_ENDS, *page, name), EndsRow).ends
        ending = next((end.ending for end in ends if end.members & job.members), None)
        if ending is None and not job.removal:
            return True
        history = keys.job_key(keys.DEAD_JOB, topic.number, log_index, number, name)
        if ending in (Ending.DEAD, Ending.REDRIVEN) and (value := tx.key_store.rows.get(history)) is not None:
            if (copy := (dead := decode_row(value, DeadRow)).copy) is not None:
                left.append((name, copy.log_index, copy.number))
            elif may_have_letter(tx, dead):
                return True
    return True
