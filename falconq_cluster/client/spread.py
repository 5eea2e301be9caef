"""Spreads one stream of messages over several topics, for a stream that is too busy for one shard.

A key always goes to the same topic, so its messages keep their order. The hash is part of the public interface: other
producers of the stream, in any language and of any release, must choose the same topic.
"""

import asyncio
import hashlib
import itertools
import random
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Self, Unpack

from falconq_cluster.client.calls.messages import Beside, NewMessage, new_message
from falconq_cluster.client.calls.values import Key
from falconq_cluster.client.log import log
from falconq_cluster.client.producers.async_producer import AsyncProducer
from falconq_cluster.client.producers.producer import Producer

TOPICS_MAX = 100
"""One pull can wait on this many topics."""
_JUMP_MULTIPLIER = 2862933555777941757


class Spread:
    """A stream named `name` that is stored in the topics `name-0` to `name-{count - 1}`."""

    def __init__(self, name: str, count: int) -> None:
        """Raises: ValueError."""
        if not 1 <= count <= TOPICS_MAX:
            raise ValueError(f"a stream is spread over 1 to {TOPICS_MAX} topics, not {count}")
        if "." in name and count > 1:
            log.warning(
                "The stream %r has a dot in its name, so its topics are one family and share one shard, unless the "
                "cluster's familyDots allows that dot. Name it %r to spread it.",
                *(name, name.replace(".", "-")),
            )
        self.name = name
        self.topics = tuple(f"{name}-{number}" for number in range(count))

    def __repr__(self) -> str:
        return f"Spread({self.name!r}, {len(self.topics)})"

    def topic_of(self, key: Key) -> str:
        """Returns the topic of a key, by the jump consistent hash of the first eight bytes of its SHA-256 digest.

        When the count grows by one, a key either stays or moves to the new topic.
        """
        state = int.from_bytes(hashlib.sha256(str(key).encode()).digest()[:8], "big")
        number = following = 0
        while following < len(self.topics):
            number = following
            state = (state * _JUMP_MULTIPLIER + 1) % 2**64
            following = int((number + 1) * (2**31 / ((state >> 33) + 1)))
        return self.topics[number]


class _Producers[P]:
    """One producer for each topic of a stream."""

    def __init__(self, spread: Spread, producer_of: Callable[[str], P]) -> None:
        self._spread = spread
        self._producers = {topic: producer_of(topic) for topic in spread.topics}
        # Short-lived producers would otherwise all send their messages without a key to the first topic.
        self._turns = itertools.cycle(random.sample(spread.topics, len(spread.topics)))  # nosec B311

    def _choose(self, new: NewMessage) -> P:
        key = new.unique_key if new.partition_key is None else new.partition_key
        return self._producers[next(self._turns) if key is None else self._spread.topic_of(key)]


class SpreadProducer(_Producers[Producer]):
    """A `Producer` for a `Spread`. Messages without a partition key or unique key go to the topics in turn."""

    def __enter__(self) -> Self:
        for producer in self._producers.values():
            producer.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        stack = ExitStack()
        for producer in self._producers.values():
            stack.push(producer)
        stack.__exit__(kind, error, trace)

    def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Collects a message, with the same options as `Client.publish`. Its result is reported later."""
        new = new_message(message, **beside)
        self._choose(new).publish(new)

    def flush(self) -> None:
        """Sends all collected messages. Raises: ProblemError if one failed and there is no `on_delivery`."""
        with ExitStack() as stack:
            for producer in self._producers.values():
                stack.callback(producer.flush)


class AsyncSpreadProducer(_Producers[AsyncProducer]):
    """An `AsyncProducer` for a `Spread`. Messages without a partition key or unique key go to the topics in turn."""

    async def __aenter__(self) -> Self:
        for producer in self._producers.values():
            await producer.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        ends = (producer.__aexit__(kind, error, trace) for producer in self._producers.values())
        _raise_first(await asyncio.gather(*ends, return_exceptions=True))

    async def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Collects a message, with the same options as `Client.publish`. Its result is reported later."""
        new = new_message(message, **beside)
        await self._choose(new).publish(new)

    async def flush(self) -> None:
        """Waits for all collected messages. Raises: ProblemError if one failed and there is no `on_delivery`."""
        flushes = (producer.flush() for producer in self._producers.values())
        _raise_first(await asyncio.gather(*flushes, return_exceptions=True))


def _raise_first(results: Sequence[BaseException | None]) -> None:
    for result in results:
        if result is not None:
            raise result
