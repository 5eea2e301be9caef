"""Long reads that go over all topics, one at a time and shared by the requests that wait for them."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable


class SharedReads[T]:
    """Lets requests share a read. Each gets the result of a read that began after it arrived, so none is stale."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._next: dict[Hashable, list[T]] = {}
        """For each key, an empty list that will receive the result of the next read. Waiting requests share it."""

    async def result(self, key: Hashable, read: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of `read`, which runs once for all waiting requests with the same key.

        If the request that runs it is cancelled, the next one runs it again.
        """
        shared = self._next.setdefault(key, [])
        try:
            async with self._turn:
                if not shared:
                    self._close(key, shared)
                    shared.append(await read())
        finally:
            self._close(key, shared)  # Also after a cancellation, or the entry in `_next` might never be removed.
        return shared[0]

    def _close(self, key: Hashable, shared: list[T]) -> None:
        """Lets no further request join this read. A later read of the key stays open."""
        if self._next.get(key) is shared:
            del self._next[key]
