"""A node that may be behind does not deny that a topic exists: clients would give up."""

import asyncio

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.broker.api.settlements import SettleRequest
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.topic_defaults import TopicDefaults
from falconq_cluster.server.machine.commands.topics import DeleteTopic, SetTopic
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import TopicConfig, TopicSettings
from falconq_cluster.server.raft.fitness import LAGGING
from tests.unit.server.broker.lease_rig import Rig as LeaseRig
from tests.unit.server.broker.lease_rig import Worker
from tests.unit.server.broker.loopback import append, settled
from tests.unit.server.broker.service_rig import Rig

LIMITS = BrokerLimits(auto_create=False)
CASES = pytest.mark.parametrize(("leader", "code"), [("n1", "topic_not_found"), (None, "not_ready")])


@CASES
def test_a_pull_is_refused_for_good_only_if_a_leader_confirms_the_state(leader: str | None, code: str) -> None:
    cluster = settled("n1", "n2", leader="n1", limits=LIMITS)
    cluster.elect(leader)
    worker = Worker(Dispatcher(cluster["n2"].engine))
    cluster.advance(LIMITS.no_leader_wait_ms + 300)
    assert worker.code == code


@CASES
async def test_a_settlement_a_cancellation_and_a_read_miss_a_topic_only_if_a_leader_confirms_it(leader, code) -> None:
    rig = Rig("n1", "n2", limits=LIMITS)
    rig.cluster.elect(leader)
    broker = Broker(rig.cluster["n2"].engine, asyncio.get_running_loop())

    async def settle():
        await broker.settle(SettleRequest(topic="t", consumer="c", actions=[], deadline_ms=10**9))

    cancel = broker.cancel_message("t", MessageId(1, 0), deadline_ms=10**9)
    for call in (settle(), cancel, broker.topic("t"), broker.consumer("t", "c"), broker.schedules.get("t", "s")):
        assert await rig.refused(call, advance_ms=LIMITS.no_leader_wait_ms + 300) == code


@CASES
async def test_a_publish_is_refused_for_good_only_if_a_leader_confirms_the_state(leader: str | None, code: str) -> None:
    rig = Rig("n1", "n2", limits=LIMITS)
    rig.cluster.elect(leader)
    with pytest.raises(FalconQError, match="there is no topic") as raised:
        await rig.run(rig.send(rig.request(), "n2"), advance_ms=LIMITS.fresh_wait_ms + 100)
    assert raised.value.code.code == code


async def test_a_batch_is_refused_as_a_whole_after_one_wait() -> None:
    rig = Rig("n1", "n2", limits=LIMITS)
    rig.cluster.elect(None)
    batch = rig.send_all([rig.request()] * 3, "n2")
    assert await rig.refused(asyncio.wait_for(batch, 5), advance_ms=LIMITS.fresh_wait_ms + 100) == "not_ready"


async def test_a_topic_that_arrives_during_the_wait_counts() -> None:
    rig = Rig("n1", "n2", limits=LIMITS)
    rig.cluster.elect(None)
    publishing = asyncio.create_task(rig.send(rig.request(partition=2), "n2"))
    await asyncio.sleep(0)
    rig.cluster.settle()
    rig.add_topic("t", TopicConfig(3))
    rig.cluster.advance(LIMITS.fresh_wait_ms + 100)
    rig.cluster.elect("n1")
    rig.cluster.settle()
    assert (await publishing).partition == 2


def stalled_while_waiting(**options):
    """Returns a cluster and a worker whose wait has ended at n2, which has heard nothing since the wait began."""
    rig = LeaseRig()
    rig.publish("first")
    rig.pull("n2")
    worker = rig.pull("n2", wait_ms=100, **options)
    rig.cluster["n2"].stalls.start()
    rig.cluster.clock.now_ms += 500
    rig.cluster.clock.run_due()
    assert not worker.answers
    return rig, worker


def catch_up(rig, *operations):
    """Commits the operations, and then lets n2 hear of them and of its leader's majority."""
    for operation in operations:
        rig.cluster["n1"].submit(operation)
        rig.cluster["n1"].step()
        rig.cluster.commit()
    rig.cluster.settle()
    rig.cluster.confirm_reads()
    rig.cluster.settle()


@pytest.mark.parametrize("messages", [[], ["job"]])
def test_a_wait_that_ends_after_a_stall_looks_again_once_the_node_is_up_to_date(messages) -> None:
    rig, worker = stalled_while_waiting()
    catch_up(rig, *map(append, messages))
    assert worker.got == messages


@pytest.mark.parametrize("follows_ack", [False, True])
def test_a_node_that_becomes_unfit_refuses_that_pull_unless_this_would_hide_acknowledgements(follows_ack) -> None:
    rig, worker = stalled_while_waiting(follows_ack=follows_ack)
    rig.cluster["n2"].unfit = LAGGING
    rig.cluster["n2"].engine.leadership_changed()
    rig.cluster.settle()
    assert worker.got == [] if follows_ack else worker.code == "not_ready"


def test_a_pull_that_is_cancelled_while_its_node_catches_up_takes_no_message() -> None:
    rig, worker = stalled_while_waiting()
    worker.poll.cancel()
    catch_up(rig, append("job"))
    assert (worker.answers, rig.pull().got) == ([], ["job"])


def test_a_pull_whose_node_catches_up_takes_nothing_from_a_later_topic_of_the_same_name() -> None:
    rig, worker = stalled_while_waiting()
    catch_up(rig, DeleteTopic(0, "t", 0), append("new"))
    assert worker.code == "topic_not_found"


def test_a_pull_that_has_acknowledged_proposes_nothing_when_it_looks_again_and_finds_no_message() -> None:
    rig, worker = stalled_while_waiting(follows_ack=True)
    index = rig.cluster["n1"].applied_index
    catch_up(rig)
    assert (worker.got, rig.cluster["n1"].applied_index) == ([], index)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_publish_that_races_with_a_change_gives_the_defaults_only_to_a_missing_topic(is_deleted: bool) -> None:
    defaults = TopicDefaults(TopicSettings(lease_ms=5000), LaterTopicSettings(), {})
    rig = Rig("n1", "n2", limits=BrokerLimits(topic_defaults=defaults))
    first = SetTopic(0, "t", 0, is_change=False, given=TopicSettings(lease_ms=7000))
    if is_deleted:
        rig.add_topic("t", TopicConfig())
    rig.cluster["n1"].engine.submit(DeleteTopic(0, "t", 0) if is_deleted else first, deadline_ms=10**9, done=id)
    await rig.run(rig.send(rig.request(), "n1"))
    assert rig.cluster["n1"].engine.topic_config("t").lease_ms == (5000 if is_deleted else 7000)
