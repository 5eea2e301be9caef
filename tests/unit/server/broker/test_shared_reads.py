"""A request that is cancelled changes nothing for the others that share a read."""

import asyncio

from falconq_cluster.server.broker.reads.shared_reads import SharedReads


class Reads:
    """Each read returns its number, once it is allowed to end."""

    def __init__(self):
        self.shared, self.count, self.may_end = SharedReads(), 0, asyncio.Event()

    async def _read(self):
        self.count = number = self.count + 1
        await self.may_end.wait()
        return number

    async def begin(self, key):
        task = asyncio.create_task(self.shared.result(key, self._read))
        await asyncio.sleep(0)
        return task


async def test_requests_get_a_read_that_began_after_them_when_the_reader_is_cancelled():
    reads = Reads()
    reader, *others = [await reads.begin("key") for _ in range(3)]
    reader.cancel()
    reads.may_end.set()
    assert await asyncio.gather(*others) == [2, 2]


async def test_a_request_that_is_cancelled_before_its_turn_leaves_no_key():
    reads = Reads()
    reader, waiting = await reads.begin("first"), await reads.begin("second")
    waiting.cancel()
    reads.may_end.set()
    assert await reader == 1
    assert not reads.shared._next
