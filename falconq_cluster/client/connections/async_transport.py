"""Requests over aiohttp.

Rules:
- The session is opened by the first request, in the loop that makes it, and closed by `close`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeVar

import aiohttp
from yarl import URL

from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.exchange import Broken, Call, Pause, Reply, Send, exchange
from falconq_cluster.client.connections.nodes import Node, Nodes

T = TypeVar("T")

CONNECT_S = 2.0
SILENT_S = 30.0
"""An event stream says something every 10 s."""
FAILED = 400


@dataclass(slots=True)
class OpenStream:
    """An answer whose body is read as it comes."""

    node: Node
    response: aiohttp.ClientResponse

    async def parts(self) -> AsyncIterator[bytes]:
        """Raises: ConnectionError when the connection breaks."""
        try:
            async for part in self.response.content.iter_any():
                yield part
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise ConnectionError(f"the connection to {self.node.url} broke: {error!r}") from error


class AsyncTransport:
    """Connections to all nodes."""

    def __init__(self, nodes: Nodes, credentials: Credentials) -> None:
        self.nodes = nodes
        self.credentials = credentials
        self._session: aiohttp.ClientSession | None = None

    async def ask(self, call: Call[T], timeout_s: float) -> T:
        """The call's result, by whichever node answers. Raises: ProblemError."""
        steps = exchange(call, self.nodes, timeout_s=timeout_s)
        step = next(steps)
        while True:
            result = None
            if isinstance(step, Pause):
                await asyncio.sleep(step.seconds)
            else:
                result = await self._fetch(step)
            try:
                step = steps.send(result)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]  # The generator's result is a T.

    @asynccontextmanager
    async def open(self, call: Call[None], timeout_s: float) -> AsyncIterator[OpenStream]:
        """Opens a stream at whichever node answers. Raises: ProblemError."""
        steps = exchange(call, self.nodes, timeout_s=timeout_s)
        step = next(steps)
        opened: OpenStream | None = None
        try:
            while True:
                reply: Reply | Broken | None = None
                if isinstance(step, Pause):
                    await asyncio.sleep(step.seconds)
                else:
                    reply, response = await self._begin(step)
                    opened = None if response is None else OpenStream(step.node, response)
                try:
                    step = steps.send(reply)
                except StopIteration:
                    break
            assert opened is not None
            yield opened
        finally:
            if opened is not None:
                opened.response.close()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    def _request(self, send: Send, timeout: aiohttp.ClientTimeout) -> aiohttp.client._RequestContextManager:
        if self._session is None:
            # No limit of its own: callers bound what they do at a time. Packing costs nodes more than a near network.
            is_secure = any(node.url.startswith("https") for node in self.nodes.all)
            connector = aiohttp.TCPConnector(limit=0, ssl=self.credentials.tls if is_secure else True)
            headers = {"Accept-Encoding": "identity"}
            self._session = aiohttp.ClientSession(connector=connector, headers=headers)
        url = URL(send.node.url + send.call.target, encoded=True)
        return self._session.request(
            send.call.method,
            url,
            data=send.call.body or None,
            headers={**self.credentials.headers, **send.call.headers},
            timeout=timeout,
        )

    async def _fetch(self, send: Send) -> Reply | Broken:
        timeout = aiohttp.ClientTimeout(total=send.timeout_s, sock_connect=CONNECT_S)
        try:
            async with self._request(send, timeout) as response:
                return Reply(response.status, response.headers, await response.read())
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return _broken(send, error)

    async def _begin(self, send: Send) -> tuple[Reply | Broken, aiohttp.ClientResponse | None]:
        """The head of an answer, with its body only if it is an error."""
        timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_S, sock_read=SILENT_S)
        try:
            async with asyncio.timeout(send.timeout_s):
                response = await self._request(send, timeout)
                if response.status < FAILED:
                    return Reply(response.status, response.headers, b""), response
                return Reply(response.status, response.headers, await response.read()), None
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return _broken(send, error), None


def _broken(send: Send, error: Exception) -> Broken:
    was_sent = not isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
    return Broken(f"{send.node.url} gave no answer to {send.call.method} {send.call.target}: {error!r}", was_sent)
