"""The machine releases a final job only for a walk that has seen the flow as it is now, and forgets flows (P33)."""

import pytest

from falconq_cluster.server.machine.commands.append import AppendManyKept, DedupeId, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.consumers import Expire, Redrive
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.flows import AdvanceFlowLives, AdvanceFlows, ForwardSteps
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import FlowTaskRow
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import OutcomeTotals
from falconq_cluster.server.machine.stored_settings import Retention
from falconq_cluster.server.machine.views.waiting_steps import facts_of
from tests.unit.server.machine.dead_topics import NONCE, lease, node_with, settle
from tests.unit.server.machine.helpers import node_of_version
from tests.unit.server.machine.scans import trim_now

HOUR_MS = 3_600_000


def one_job(topic, keep_ms=0, dedupe_id=None):
    return AppendManyKept(0, topic, [Part(0, 0, 1, pack_record(b"0"))], True, (), dedupe_id, keeps_ms=[keep_ms])


def flow_tasks(node):
    """Returns the tasks of the final jobs."""
    tasks = [decode_row(value, FlowTaskRow) for key, value in node.everything() if key[:1] == keys.FLOW_TASK]
    return [each for each in tasks if each.awaited]


def revision_of(node, task):
    return facts_of(node.machine.state, node.machine.reader, task.first).state_of(task.first.number).revision


@pytest.mark.rule("P33")
def test_a_walk_that_began_before_a_redrive_does_not_release_the_final_job():
    node = node_of_version()
    node.result(one_job("albums", HOUR_MS))
    lease(node, topic="albums")
    step = one_job("photos", dedupe_id=DedupeId("forward", 0, bytes(16)))
    node.result(ForwardSteps(0, "albums", "c", [(0, 0, NONCE)], step, {}, final=one_job("zips")))
    [task] = flow_tasks(node)
    lease(node, topic="photos")
    settle(node, SettleKind.REJECT, 0, topic="photos")
    node.command(Expire([("photos", "c")], []))

    # The leader has now seen the only step end, at revision 0. A redrive overtakes its release.
    assert node.result(Redrive(0, "photos", 0)).count == 1
    node.command(AdvanceFlows([], [(task.job, 0)], []))
    node.command(ReleaseDelayed())
    assert (lease(node, topic="zips"), flow_tasks(node)) == ([], [task])

    assert lease(node, topic="photos") == [(0, 1)]
    settle(node, SettleKind.ACK, 1, topic="photos")
    node.command(AdvanceFlows([], [(task.job, revision_of(node, task))], []))
    node.command(ReleaseDelayed())
    assert (lease(node, topic="zips"), flow_tasks(node)) == ([(0, 0)], [])


@pytest.mark.rule("P33")
@pytest.mark.parametrize("jump_ms", [0, 365 * 24 * HOUR_MS])
def test_a_flow_that_was_open_during_a_jump_of_the_clocks_is_forgotten_after_its_keep_time(jump_ms):
    node = node_with("albums", retention=Retention(acked=True))
    node.result(one_job("albums", HOUR_MS))
    lease(node, topic="albums")
    step = one_job("albums", dedupe_id=DedupeId("forward", 0, bytes(16)))
    node.result(ForwardSteps(0, "albums", "c", [(0, 0, NONCE)], step, {}))
    [task] = [decode_row(value, FlowTaskRow) for key, value in node.everything() if key[:1] == keys.FLOW_TASK]

    def outcomes_three_hours_later():
        for _ in range(3):
            node.now_ms += HOUR_MS
            node.command(trim_now(node.machine, ["albums"], node.now_ms))
        return node.machine.state.topics["albums"].outcomes

    node.step(jump_ms)
    assert outcomes_three_hours_later().size_bytes > 0
    assert lease(node, topic="albums") == [(0, 1)]
    settle(node, SettleKind.ACK, 1, topic="albums")
    node.command(AdvanceFlowLives([], [(task.job, revision_of(node, task))], [], [], [], []))
    assert outcomes_three_hours_later() == OutcomeTotals()
