"""A response over TLS is written record by record, as fast as the connection takes them."""

import asyncio
from contextlib import nullcontext

from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.gateway.http.sender import Sender
from falconq_cluster.server.tls import RECORD_BYTES


class BrieflyPaused:
    """A TLS connection that pauses after each write, and resumes before anybody can wait for it."""

    has_tls = True

    def __init__(self):
        self.transport, self.writing_paused, self.written = self, False, []

    def write(self, data):
        self.written.append(bytes(data))
        self.writing_paused = True
        asyncio.get_running_loop().call_soon(setattr, self, "writing_paused", False)

    async def drained(self):
        await asyncio.sleep(0)

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return 0


async def test_a_response_is_written_whole_although_the_connection_resumes_at_once():
    connection, budget, body = BrieflyPaused(), ResponseBudget(1 << 20), bytes(range(256)) * 400
    work = WorkBudget(LoopClock(asyncio.get_running_loop()), 10)
    await Sender(budget=budget, work=work, stall_ms=60_000, in_progress=nullcontext).write(connection, b"head", body)
    assert b"".join(connection.written) == b"head" + body
    assert max(map(len, connection.written)) == RECORD_BYTES
    assert budget.unread_bytes == 0
