"""One message through any node: where it stands, its change and its cancellation."""

import asyncio
from collections.abc import Coroutine
from copy import deepcopy
from typing import Any

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.message import ChangeRequest, JobLookup, LookupRequest, MessageId
from falconq_cluster.server.broker.api.publish import Published
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.machine.stored_settings import TopicConfig, TopicSettings
from falconq_cluster.server.machine.views import locating
from tests.unit.server.broker.loopback import pull
from tests.unit.server.broker.service_rig import Rig


def id_of(published: Published) -> MessageId:
    log_index, number = str(published.id).split(".")
    return MessageId(int(log_index), int(number))


class MessageRig(Rig):
    """Asks about messages, however many steps that takes."""

    async def until_done[T](self, work: Coroutine[Any, Any, T]) -> T:
        task = asyncio.ensure_future(work)
        async with asyncio.timeout(60):
            while not task.done():
                await asyncio.sleep(0)
                self.cluster.settle()
                self.cluster.confirm_reads()
        return task.result()

    async def code_of(self, work: Coroutine[Any, Any, object]) -> str:
        with pytest.raises(FalconQError) as caught:
            await self.until_done(work)
        return caught.value.code.code

    @property
    def deadline_ms(self) -> int:
        return self.cluster.clock.now_ms + 5_000

    def explaining(self, message: MessageId, node: str = "n1", **given: Any) -> Coroutine[Any, Any, JobLookup]:
        request = LookupRequest(topic="t", id=message, deadline_ms=self.deadline_ms, **given)
        return self.services[node].look_up_job(request)

    def changing(self, message: MessageId, node: str = "n1", **given: Any) -> Coroutine[Any, Any, JobLookup]:
        request = ChangeRequest(topic="t", id=message, deadline_ms=self.deadline_ms, **given)
        return self.services[node].change_message(request)

    def cancelling(self, message: MessageId, node: str = "n1") -> Coroutine[Any, Any, int]:
        return self.services[node].cancel_message("t", message, deadline_ms=self.deadline_ms)

    async def explain(self, message: MessageId, node: str = "n1", **given: Any) -> JobLookup:
        return await self.until_done(self.explaining(message, node, **given))

    async def consume(self, count: int = 10, consumer: str = "c") -> list[str]:
        batch = await self.until_done(self.services["n1"].pull(consume(consumer, count)))
        return [message.message.decode() for message in batch.messages]


async def as_coroutine[T](task: asyncio.Task[T]) -> T:
    return await task


def consume(consumer: str, count: int = 10, *, deadline_ms: int = 1 << 40) -> PullRequest:
    return PullRequest(is_consume=True, topic="t", consumer=consumer, count=count, deadline_ms=deadline_ms)


async def test_a_delayed_message_is_explained_by_a_node_that_did_not_take_it():
    rig = MessageRig("n1", "n2")
    published = await rig.publish(node="n2", delay_ms=1_000, priority="high", headers=b'{"h":1}', partition_key="k")
    for node in ("n1", "n2"):
        shown = await rig.explain(id_of(published), node)
        assert (shown.id, shown.message, shown.headers, shown.partition_key) == (published.id, b'"a"', b'{"h":1}', "k")
        assert (shown.delivery.state, shown.offset, shown.timestamp_ms, shown.delivery.wait.ahead) == (
            "delayed",
            None,
            None,
            None,
        )
        assert (shown.priority, shown.delivery.due_ms) == ("high", published.due_ms)
        assert (shown.consumers, shown.has_more, shown.delivery.deliveries) == ([], False, 0)
        assert shown.index == rig.cluster[node].engine.raft.applied_index


async def test_a_delayed_message_is_changed_through_any_node_and_shown_at_the_index_of_the_change():
    rig = MessageRig("n1", "n2")
    published = await rig.publish(delay_ms=1_000)
    before = rig.cluster["n1"].engine.raft.applied_index
    shown = await rig.until_done(rig.changing(id_of(published), "n2", priority="high", delay_ms=60_000))
    assert (shown.delivery.state, shown.priority, shown.index) == ("delayed", "high", before + 1)
    assert published.due_ms is not None
    assert shown.delivery.due_ms >= published.due_ms + 59_000
    assert [node.engine.metrics.changed_count for node in rig.cluster.nodes.values()] == [0, 1]
    again = await rig.until_done(rig.changing(id_of(published), "n1", due_ms=shown.delivery.due_ms))
    assert (again.delivery.due_ms, again.priority) == (shown.delivery.due_ms, "high")


async def test_a_cancelled_message_is_gone_for_everybody_and_cancelling_it_again_says_so():
    rig = MessageRig("n1", "n2")
    published = await rig.publish(delay_ms=1_000)
    index = await rig.until_done(rig.cancelling(id_of(published), "n2"))
    assert index == rig.cluster["n1"].engine.raft.applied_index
    assert [node.engine.metrics.cancelled_count for node in rig.cluster.nodes.values()] == [0, 1]
    for node in ("n1", "n2"):
        assert await rig.code_of(rig.cancelling(id_of(published), node)) == "message_not_found"
        assert await rig.code_of(rig.explaining(id_of(published), node)) == "message_not_found"
        assert await rig.code_of(rig.changing(id_of(published), node, delay_ms=1)) == "message_not_found"


async def test_a_message_is_shown_with_each_consumer_and_with_all_of_them_together():
    rig = MessageRig("n1")
    published = [await rig.publish(f"{number}") for number in range(3)]
    ids = [id_of(each) for each in published]
    assert (await rig.explain(ids[2])).delivery.state == "ready"
    assert await rig.consume(1, "b") == ["0"]
    assert await rig.consume(2, "a") == ["0", "1"]
    shown = await rig.explain(ids[1])
    assert [(job.state.consumer, each.state, each.wait.ahead) for job, each in shown.consumers] == [
        ("a", "acked", None),
        ("b", "ready", 0),
    ]
    assert (shown.delivery.state, shown.delivery.wait.ahead, shown.offset, shown.delivery.due_ms) == ("ready", 0, 1, 0)
    assert shown.timestamp_ms == published[1].timestamp_ms
    last = await rig.explain(ids[2])
    assert [(job.state.consumer, each.wait.ahead) for job, each in last.consumers] == [("a", 0), ("b", 1)]
    assert (last.delivery.state, last.delivery.wait.ahead) == ("ready", 0)
    assert (await rig.explain(ids[0])).delivery.state == "acked"
    ((job, only),) = (await rig.explain(ids[1], consumer="a")).consumers
    assert (job.state.consumer, only.state) == ("a", "acked")
    assert (await rig.explain(ids[1], consumer="a")).delivery.state == "acked"
    assert await rig.code_of(rig.explaining(ids[1], consumer="nobody")) == "consumer_not_found"


async def test_consumers_are_shown_page_by_page_and_together_as_if_on_one_page():
    rig = MessageRig("n1")
    message = id_of(await rig.publish())
    for name in ("a", "b", "c"):
        await rig.consume(1, name)
    await rig.publish()
    first = await rig.explain(message, limit=2)
    assert ([job.state.consumer for job, _ in first.consumers], first.has_more) == (["a", "b"], True)
    rest = await rig.explain(message, limit=2, after="b")
    assert ([job.state.consumer for job, _ in rest.consumers], rest.has_more) == (["c"], False)
    assert (first.delivery.state, rest.delivery.state) == ("acked", "acked")


async def test_what_a_node_does_not_have_yet_it_makes_sure_of_first():
    rig = MessageRig("n1", "n2")
    published = await rig.publish(delay_ms=1_000)
    cluster = rig.cluster
    behind = cluster["n2"].engine.raft.applied_index
    late = asyncio.ensure_future(rig.send(rig.request(delay_ms=1_000)))
    await asyncio.sleep(0)
    cluster.clock.run_due()
    assert cluster.lead.step()
    cluster.commit()
    cluster["n1"].apply()
    assert cluster["n2"].engine.raft.applied_index == behind
    message = id_of(await late)
    assert (await rig.explain(message, "n2")).delivery.state == "delayed"
    assert cluster["n2"].engine.raft.applied_index > behind
    rounds = cluster["n2"].engine.metrics.fresh_round_count
    assert (await rig.explain(id_of(published), "n2")).delivery.state == "delayed"
    assert cluster["n2"].engine.metrics.fresh_round_count == rounds


async def test_what_is_not_there_is_refused_with_what_it_is():
    rig = MessageRig("n1", "n2")
    nothing = MessageId(5, 0)
    assert await rig.code_of(rig.explaining(nothing, "n2")) == "topic_not_found"
    assert await rig.code_of(rig.changing(nothing, "n2", delay_ms=1)) == "topic_not_found"
    assert await rig.code_of(rig.cancelling(nothing, "n2")) == "topic_not_found"
    published = await rig.publish(delay_ms=1_000)
    most = 2**63 - 1
    for message in (MessageId(most, 0), MessageId(id_of(published).log_index, most), MessageId(0, 0)):
        assert await rig.code_of(rig.explaining(message, "n2")) == "message_not_found"
        assert await rig.code_of(rig.cancelling(message, "n2")) == "message_not_found"
    assert await rig.code_of(rig.changing(id_of(published), priority="urgent")) == "unknown_priority"
    assert await rig.code_of(rig.changing(id_of(published), due_ms=1 << 60)) == "bad_request"


@pytest.fixture
def far_away(monkeypatch):
    """Provides a function that publishes a message whose search takes forty steps."""
    monkeypatch.setattr(locating, "STEP_COST", 1)

    async def publish(rig):
        rig.add_topic("t", TopicConfig(40))
        return [await rig.publish(partition=number) for number in range(40)][-1]

    return publish


async def test_a_search_lets_others_work_and_its_answer_is_of_one_index(far_away):
    rig = MessageRig("n1")
    published = await far_away(rig)
    task = asyncio.ensure_future(rig.explaining(id_of(published)))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not task.done()
    assert await rig.run(rig.services["n1"].pull(consume("c", 40))) is not None
    assert not task.done()
    shown = await rig.until_done(as_coroutine(task))
    assert [(job.state.consumer, each.state) for job, each in shown.consumers] == [("c", "acked")]
    assert shown.index == rig.cluster["n1"].engine.raft.applied_index > published.index


async def test_a_search_goes_on_in_the_state_that_a_snapshot_brought(far_away):
    rig = MessageRig("n1")
    message = id_of(await far_away(rig))
    task = asyncio.ensure_future(rig.explaining(message))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    node = rig.cluster["n1"]
    views = node.engine.views()
    node.machine, node.store = deepcopy(node.machine), deepcopy(node.store)
    assert not node.engine.views().is_same_as(views)
    assert (await rig.until_done(as_coroutine(task))).delivery.state == "ready"


async def test_a_search_that_has_no_time_left_is_given_up(far_away):
    rig = MessageRig("n1")
    message = id_of(await far_away(rig))
    task = asyncio.ensure_future(rig.explaining(message))
    await asyncio.sleep(0)
    rig.cluster.advance(5_000)
    assert await rig.code_of(as_coroutine(task)) == "overloaded"
    assert (await rig.explain(message)).delivery.state == "ready"


async def test_how_many_look_for_messages_is_bounded_and_one_who_leaves_makes_room(far_away):
    rig = MessageRig("n1", limits=BrokerLimits(searches_max=2))
    message = id_of(await far_away(rig))
    one, two = (asyncio.ensure_future(rig.explaining(message)) for _ in range(2))
    await asyncio.sleep(0)
    assert await rig.code_of(rig.explaining(message)) == "overloaded"
    one.cancel()
    await asyncio.sleep(0)
    three = asyncio.ensure_future(rig.explaining(message))
    for task in (two, three):
        assert (await rig.until_done(as_coroutine(task))).delivery.state == "ready"


async def test_a_level_that_another_node_added_is_known_to_a_change():
    rig = MessageRig("n1", "n2")
    published = await rig.publish(delay_ms=1_000)
    setting = TopicRequest(
        topic="t", is_change=True, given=TopicSettings(levels=("low", "high", "urgent")), deadline_ms=rig.deadline_ms
    )
    task = asyncio.ensure_future(rig.services["n1"].set_topic(setting))
    await asyncio.sleep(0)
    assert rig.cluster.lead.step()
    rig.cluster.commit()
    rig.cluster["n1"].apply()
    await task
    assert (await rig.until_done(rig.changing(id_of(published), "n2", priority="urgent"))).priority == "urgent"


async def test_a_message_in_its_level_is_changed_and_cancelled_until_somebody_was_handed_it():
    rig = MessageRig("n1", "n2")
    first, second, third = [id_of(await rig.publish(f"{number}")) for number in range(3)]
    raised = await rig.until_done(rig.changing(third, "n2", priority="high"))
    assert (raised.delivery.state, raised.priority, raised.offset, raised.delivery.wait.ahead) == (
        "ready",
        "high",
        3,
        0,
    )
    assert (await rig.explain(first)).delivery.wait.ahead == 1
    later = await rig.until_done(rig.changing(second, "n1", delay_ms=500))
    assert (later.delivery.state, later.offset, later.timestamp_ms) == ("delayed", None, None)
    assert await rig.consume(1) == ["2"]
    assert await rig.code_of(rig.cancelling(third, "n2")) == "already_delivered"
    assert await rig.code_of(rig.changing(third, "n1", priority="low")) == "already_delivered"
    await rig.until_done(rig.cancelling(first, "n2"))
    assert await rig.code_of(rig.explaining(first)) == "message_not_found"
    rig.cluster.advance(600)
    assert await rig.consume() == ["1"]
    counts = [
        (node.engine.metrics.changed_count, node.engine.metrics.cancelled_count) for node in rig.cluster.nodes.values()
    ]
    assert counts == [(1, 0), (1, 1)]


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_message_may_enter_its_level_while_its_change_is_on_its_way(is_cancelled: bool):
    rig = MessageRig("n1", "n2")
    message = id_of(await rig.publish(delay_ms=1_000))
    cluster = rig.cluster
    cluster.cut.add(frozenset(("n1", "n2")))
    work = rig.cancelling(message, "n2") if is_cancelled else rig.changing(message, "n2", priority="high")
    task = asyncio.ensure_future(work)
    for _ in range(3):
        await asyncio.sleep(0)
    assert cluster["n2"].engine.proposer.waiting_count == 1
    cluster.advance(1_100)
    assert not task.done()
    assert (await rig.explain(message, "n1")).delivery.state == "ready"
    cluster.cut.clear()
    cluster.reconnect("n2")
    answer = await rig.until_done(as_coroutine(task))
    if isinstance(answer, JobLookup):
        assert (answer.delivery.state, answer.priority, answer.offset) == ("ready", "high", 1)
    else:
        assert await rig.code_of(rig.explaining(message)) == "message_not_found"
    assert await rig.consume() == ([] if is_cancelled else ['"a"'])


async def test_a_change_that_is_made_already_changes_nothing_more():
    rig = MessageRig("n1", "n2")
    message = id_of(await rig.publish())
    dedupe_id, again = [await rig.until_done(rig.changing(message, node, priority="high")) for node in ("n1", "n2")]
    assert (dedupe_id.offset, dedupe_id.priority) == (again.offset, again.priority) == (1, "high")
    assert again.index > dedupe_id.index


async def test_a_message_may_have_another_place_since_its_change_was_proposed():
    rig = MessageRig("n1", "n2")
    message = id_of(await rig.publish())
    cluster = rig.cluster
    cluster.cut.add(frozenset(("n1", "n2")))
    task = asyncio.ensure_future(rig.cancelling(message, "n2"))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert cluster["n2"].engine.proposer.waiting_count == 1
    assert (await rig.until_done(rig.changing(message, "n1", priority="high"))).offset == 1
    cluster.cut.clear()
    cluster.reconnect("n2")
    assert await rig.until_done(as_coroutine(task)) > 0
    assert await rig.consume() == []


async def test_a_snapshot_wakes_the_lookups_whose_jobs_it_has_ended():
    rig = MessageRig("n1", "n2")
    message = id_of(await rig.publish(keep_outcome_ms=60_000))
    lookup = asyncio.create_task(rig.explaining(message, "n2", wait_ms=20_000))
    await asyncio.sleep(0)
    assert rig.services["n2"].job_waits.count == 1
    rig.cluster.lead.submit(pull())
    rig.cluster.clock.run_due()
    rig.cluster.lead.step()
    rig.cluster.commit()
    rig.cluster["n2"].jump(len(rig.cluster.committed))
    assert (await rig.until_done(as_coroutine(lookup))).job.state.status == "acked"
