"""Event streams over a cluster that moves by hand: they go on elsewhere, hold their leases, and end with a reason."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.streams import SeenDelivery, StreamEnd, StreamFull, StreamPart, StreamRequest
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, SetConsumer
from falconq_cluster.server.machine.commands.deliver import Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import DeleteTopic
from falconq_cluster.server.machine.stored_settings import Retry
from tests.unit.server.broker.service_rig import Rig

LEASE_MS = 3_000


class Reader:
    """One stream and what was read of it."""

    def __init__(self, rig: Rig, parts: AsyncGenerator[StreamPart]) -> None:
        self._rig = rig
        self._parts = parts
        self._next: asyncio.Task[StreamPart] | None = None
        self.got: list[str] = []
        self.numbers: list[int] = []
        self.nonce = b""
        self.stream = b""
        self.end: str | None = None
        self.last: SeenDelivery | None = None
        self.fulls: list[StreamFull] = []

    async def read(self, advance_ms: int = 0) -> None:
        """Read what there is after so much time; a heartbeat is nothing."""
        for _ in range(30):
            if self.end is not None:
                return
            if self._next is None:
                self._next = asyncio.ensure_future(anext(self._parts))
            for _ in range(5):
                await asyncio.sleep(0)
                self._rig.cluster.settle()
            if advance_ms:
                self._rig.cluster.advance(advance_ms)
                advance_ms = 0
                continue
            if not self._next.done():
                return
            part, self._next = self._next.result(), None
            if isinstance(part, StreamEnd):
                self.end, self.last = part.reason, part.last
                continue
            if isinstance(part, StreamFull):
                self.fulls.append(part)
                continue
            self.nonce = part.slices[0].nonce if part.slices else self.nonce
            self.stream = part.stream or self.stream
            self.got += [delivery.message.decode() for delivery in part.messages]
            self.numbers += range(part.first_number, part.first_number + part.count)

    async def close(self) -> None:
        if self._next is not None:
            self._next.cancel()
            await asyncio.gather(self._next, return_exceptions=True)
        await self._parts.aclose()


async def opened(rig: Rig, node: str = "n1", **wanted: Any) -> Reader:
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    fields: dict[str, Any] = {"topic": "t", "consumer": "c", "lease_ms": LEASE_MS, "deadline_ms": deadline_ms} | wanted
    request = StreamRequest(**fields)
    parts = await rig.run(rig.services[node].open_stream(request))
    assert parts is not None
    reader = Reader(rig, parts)
    await reader.read()
    return reader


@pytest.mark.rule("P20")
async def test_a_stream_that_broke_goes_on_through_another_node_without_loss_or_repeat():
    rig = Rig("n1", "n2")
    for text in ('"a"', '"b"', '"c"'):
        await rig.publish(text)
    first = await opened(rig, "n1")
    assert (first.got, first.numbers) == (['"a"', '"b"', '"c"'], [1, 2, 3])
    await first.close()
    second = await opened(rig, "n2", seen=SeenDelivery(2, b""))
    assert (second.got, second.numbers) == (['"c"'], [4])
    await rig.publish('"d"')
    await second.read()
    assert (second.got, second.numbers) == (['"c"', '"d"'], [4, 5])
    await second.close()


async def test_the_leases_of_a_stream_last_as_long_as_it_goes_on_and_end_when_it_broke():
    rig = Rig("n1")
    await rig.publish('"a"')
    reader = await opened(rig)
    for _ in range(20):
        await reader.read(advance_ms=LEASE_MS // 4)
    assert reader.got == ['"a"']
    await reader.close()
    rig.cluster.advance(LEASE_MS + Retry().range_ms(1)[1] + 100)
    other = await opened(rig, is_shared=True)
    assert other.got == ['"a"']
    await other.close()


async def test_what_is_acked_while_the_stream_goes_on_is_extended_no_more():
    rig = Rig("n1")
    await rig.publish('"a"')
    reader = await opened(rig)
    rig.cluster["n1"].submit(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, 0, reader.nonce)]))
    for _ in range(8):
        await reader.read(advance_ms=LEASE_MS // 4)
    before = len(rig.cluster.committed)
    for _ in range(8):
        await reader.read(advance_ms=LEASE_MS // 4)
    assert len(rig.cluster.committed) == before
    await reader.close()


async def test_a_stream_ends_as_soon_as_another_takes_its_place_on_any_node():
    rig = Rig("n1", "n2")
    await rig.publish('"a"')
    first = await opened(rig, "n1")
    second = await opened(rig, "n2", seen=SeenDelivery(1, b""))
    await first.read()
    assert first.end == "replaced"
    assert second.end is None
    await second.close()


@pytest.mark.rule("P20")
async def test_a_replaced_stream_that_returns_is_over_for_good_and_what_it_has_seen_is_acknowledged():
    rig = Rig("n1", "n2")
    await rig.publish('"a"')
    await rig.publish('"b"')
    first = await opened(rig, "n1")
    second = await opened(rig, "n2")
    await first.read()
    assert (first.end, first.last) == ("replaced", SeenDelivery(2, first.stream))
    assert second.got == ['"a"', '"b"']
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    back = StreamRequest(topic="t", consumer="c", seen=SeenDelivery(1, first.stream), deadline_ms=deadline_ms)
    assert await rig.run(rig.services["n1"].open_stream(back)) is None
    assert [held.offset for held in rig.cluster["n1"].machine.state.topics["t"].consumers["c"].in_flight] == [1]
    await rig.publish('"c"')
    await second.read()
    assert (second.got[2:], second.end) == (['"c"'], None)
    await second.close()


async def test_a_stream_that_was_replaced_before_its_first_event_is_known_again_too():
    rig = Rig("n1")
    await rig.publish('"a"')
    ordinary = await opened(rig)
    rig.cluster["n1"].submit(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, 0, ordinary.nonce)]))
    first = await opened(rig)
    second = await opened(rig)
    await first.read()
    assert first.last is not None
    back = StreamRequest(topic="t", consumer="c", seen=first.last, deadline_ms=rig.cluster.clock.now_ms + 5_000)
    assert await rig.run(rig.services["n1"].open_stream(back)) is None
    for reader in (ordinary, second):
        await reader.close()


async def test_a_stream_with_too_much_in_flight_says_so_once_and_goes_on_when_a_lease_is_settled():
    rig = Rig("n1")
    for text in ('"a"', '"b"', '"c"', '"d"'):
        await rig.publish(text)
    rig.cluster["n1"].submit(SetConsumer(0, "t", "c", ConsumerSettings(in_flight_max=2)))
    rig.cluster.settle()
    reader = await opened(rig)
    assert (reader.got, reader.fulls) == (['"a"', '"b"'], [StreamFull(2, 2, is_new=True)])
    rig.cluster["n1"].submit(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, 0, reader.nonce)]))
    await reader.read()
    assert reader.got == ['"a"', '"b"', '"c"']
    assert len(reader.fulls) == 1
    await reader.close()


async def test_an_auto_acked_stream_ends_so_that_its_client_resumes_and_acknowledges_what_it_has_seen():
    rig = Rig("n1", "n2")
    await rig.publish('"a"')
    first = await opened(rig, is_auto_acked=True)
    assert (first.got, first.end) == (['"a"'], None)
    await first.read(advance_ms=10_100)
    assert first.end == "resume"
    in_flight = rig.cluster["n1"].machine.state.topics["t"].consumers["c"].in_flight
    assert len(in_flight) == 1
    second = await opened(rig, "n2", is_auto_acked=True, seen=SeenDelivery(1, first.stream))
    assert len(in_flight) == 0
    for _ in range(3):
        await second.read(advance_ms=10_100)
    assert (second.got, second.end) == ([], None)
    await second.close()


async def test_an_auto_acked_stream_is_never_stuck_at_the_limit_of_messages_in_flight():
    rig = Rig("n1")
    await rig.publish('"a"')
    await rig.publish('"b"')
    rig.cluster["n1"].submit(SetConsumer(0, "t", "c", ConsumerSettings(in_flight_max=1)))
    rig.cluster.settle()
    first = await opened(rig, is_auto_acked=True)
    assert (first.got, first.end) == (['"a"'], "resume")
    second = await opened(rig, is_auto_acked=True, seen=SeenDelivery(1, first.stream))
    assert second.got == ['"b"']
    await second.close()


async def test_the_leases_of_a_stream_are_as_long_as_its_consumer_says():
    rig = Rig("n1")
    await rig.publish('"a"')
    rig.cluster["n1"].submit(SetConsumer(0, "t", "c", ConsumerSettings(lease_ms=700)))
    rig.cluster.settle()
    reader = await opened(rig, lease_ms=None)
    (held,) = rig.cluster["n1"].machine.state.topics["t"].consumers["c"].in_flight
    before_ms = held.row.until_ms
    for _ in range(10):
        await reader.read(advance_ms=200)
    (held,) = rig.cluster["n1"].machine.state.topics["t"].consumers["c"].in_flight
    assert (held.row.acquired_count, 1_500 < held.row.until_ms - before_ms < 2_700) == (1, True)
    await reader.close()


async def test_streams_that_share_a_consumer_share_its_messages():
    rig = Rig("n1", "n2")
    await rig.publish('"a"')
    readers = [await opened(rig, node, is_shared=True) for node in ("n1", "n2")]
    for text in ('"b"', '"c"', '"d"'):
        await rig.publish(text)
        for reader in readers:
            await reader.read()
    assert sorted(readers[0].got + readers[1].got) == ['"a"', '"b"', '"c"', '"d"']
    assert all(reader.end is None for reader in readers)
    for reader in readers:
        await reader.close()


async def test_a_stopping_node_and_a_deleted_topic_end_a_stream_with_their_reason():
    rig = Rig("n1", "n2")
    await rig.publish('"a"')
    leaving = await opened(rig, "n1", is_shared=True)
    losing = await opened(rig, "n2", is_shared=True)
    rig.services["n1"].end_waits()
    await leaving.read()
    assert leaving.end == "draining"
    rig.cluster["n2"].submit(DeleteTopic(0, "t", 0))
    await losing.read()
    assert losing.end == "deleted"


async def test_a_stream_says_something_now_and_then():
    rig = Rig("n1")
    await rig.publish('"a"')
    reader = await opened(rig)
    rig.cluster["n1"].submit(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, 0, reader.nonce)]))
    await reader.close()
    deadline_ms = rig.cluster.clock.now_ms + 5_000
    request = StreamRequest(topic="t", consumer="c", lease_ms=LEASE_MS, deadline_ms=deadline_ms)
    parts = await rig.run(rig.services["n1"].open_stream(request))
    assert parts is not None
    part = await rig.run(anext(parts), advance_ms=10_100)
    assert isinstance(part, Deliveries)
    assert not part.messages
    await parts.aclose()


async def test_a_stream_that_can_not_begin_is_refused():
    rig = Rig("n1")
    with pytest.raises(FalconQError) as missing:
        await opened(rig)
    assert missing.value.code.code == "topic_not_found"
    await rig.publish('"a"')
    with pytest.raises(FalconQError) as ahead:
        await opened(rig, seen=SeenDelivery(3, b""))
    assert ahead.value.code.code == "bad_request"


@pytest.mark.rule("P20")
@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_stream_ends_after_a_pull_whose_outcome_is_unknown_so_that_no_later_id_acknowledges_it(
    monkeypatch: pytest.MonkeyPatch, *, is_shared: bool
):
    rig = Rig("n1")
    await rig.publish('"seen"')
    service = rig.services["n1"]
    pull = service.pull

    async def lose_an_answer(request: PullRequest) -> Deliveries:
        taken = await pull(request)
        if (taken.first_number, taken.count) == (2, 1):
            raise FalconQError("unknown_outcome", "the disk hung")
        return taken

    monkeypatch.setattr(service, "pull", lose_an_answer)
    monkeypatch.setattr("falconq_cluster.server.broker.delivery.streams.RETRY_PAUSE_MS", 0)
    reader = await opened(rig, is_shared=is_shared)
    await rig.publish('"unseen"')
    await reader.read()
    await rig.publish('"later"')
    await reader.read()
    assert (reader.got, reader.end) == (['"seen"'], "resume")
    resumed = await opened(rig, is_shared=is_shared, seen=SeenDelivery(1, reader.stream))
    assert sorted(resumed.got) == ['"later"', '"unseen"']
    await resumed.close()
