"""A cancellation never leaves a producer's caller waiting for ever."""

import asyncio

import pytest

from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.producers.accumulator import Failures
from falconq_cluster.client.producers.async_producer import AsyncProducer

PATIENCE_S = 5


async def test_a_callback_that_reads_a_cancelled_future_does_not_stop_the_other_messages() -> None:
    reported: list[object] = []

    async def ask(call: Call[Failures]) -> Failures:
        return {}

    def on_delivery(new: object, error: object) -> None:
        reported.append(new)
        raise asyncio.CancelledError

    producer = AsyncProducer(ask, "t", linger_ms=1, memory_bytes_max=999, on_delivery=on_delivery, exactly_once=True)
    async with asyncio.timeout(PATIENCE_S), producer:
        await producer.publish(1)
        await producer.publish(2)
    assert len(reported) == 2


async def test_flush_fails_when_the_sending_task_was_cancelled() -> None:
    async def ask(call: Call[Failures]) -> Failures:
        raise asyncio.CancelledError

    producer = AsyncProducer(ask, "t", linger_ms=1, memory_bytes_max=999, on_delivery=None, exactly_once=True)
    await producer.publish(1)
    with pytest.raises(RuntimeError, match="was cancelled"):
        await asyncio.wait_for(producer.flush(), PATIENCE_S)
