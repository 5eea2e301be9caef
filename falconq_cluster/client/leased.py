"""Pulled messages, which settle their own leases through the client that pulled them.

Rules:
- Each method sends one request, and a second if a result is refused. `Client.settle` settles up to 400 leases in one.
- A method that returns has taken effect. It raises `LeaseLost` if the lease has ended or was settled before.
"""

import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import astuple, force_setattr

from falconq_cluster.client.answers import Lease, Message
from falconq_cluster.client.calls.settlements import (
    Completion,
    Extend,
    Nack,
    PauseScope,
    Postponement,
    Progress,
    Reject,
    keep_one,
    settle_one,
)
from falconq_cluster.client.calls.values import Duration
from falconq_cluster.client.connections.exchange import Call

EXTENSION_S_MIN = 30.0


class _Leased(Message, frozen=True):
    """The base of `LeasedMessage` and `AsyncLeasedMessage`.

    Its `__dict__` holds the client's `ask` and the time of the pull.
    """

    if TYPE_CHECKING:
        lease: Lease = msgspec.field(default=Lease("", ""))

    @property
    def is_cancelled(self) -> bool:
        """Whether `extend` or `set_progress` has learned that the job was cancelled. Then stop, and `release` it."""
        return bool(vars(self).get("is_cancelled"))

    def _settle(self, action: str, entry: Callable[[str], object], build: Callable[..., Call[Any]] = settle_one) -> Any:
        ask: Callable[[Call[Any]], Any] | None = vars(self).get("ask")
        if ask is None:
            raise TypeError(f"message {self.id} is a copy, which has no client; pass its lease id to Client.settle")
        assert self.topic is not None
        assert self.consumer is not None
        return ask(build(self.topic, self.consumer, action, entry(self.lease.id)))

    def _ack(self, result: Any) -> Any:
        if result is msgspec.UNSET or not self.keeps_outcome:
            return self._settle("ack", str)
        return self._settle("complete", lambda lease_id: Completion(lease_id, result))

    def _extension(self, lease_id: str, lease_ms: Duration | None) -> Extend:
        if lease_ms is None:
            first_s = datetime.fromisoformat(self.lease.expires_at).timestamp() - vars(self)["pulled_at"]
            lease_ms = int(max(first_s, EXTENSION_S_MIN)) * 1000
        return Extend(lease_id, lease_ms)


class LeasedMessage(_Leased, frozen=True):
    """A message that `Client.pull` or `Client.pull_topics` returned."""

    def ack(self, result: Any = msgspec.UNSET) -> None:
        """Marks the message as processed, and stores the `result` if it `keeps_outcome`. It is not delivered again."""
        self._ack(result)

    def nack(
        self,
        delay_ms: Duration | None = None,
        *,
        priority: str | int | None = None,
        error: str | BaseException | None = None,
    ) -> None:
        """Marks the delivery as failed. The message returns after `delay_ms`, or as the topic's `retry` says.

        `error` tells what went wrong. The dead letter shows the last one.
        """
        self._settle("nack", lambda lease_id: Nack(lease_id, delay_ms, priority, error))

    def reject(self, reason: str | None = None) -> None:
        """Moves the message to the dead letters."""
        self._settle("reject", lambda lease_id: Reject(lease_id, reason))

    def release(self) -> None:
        """Returns the message at once, without counting a failed delivery."""
        self._settle("release", str)

    def postpone(self, delay_ms: Duration, *, pause: PauseScope | None = None, reason: str | None = None) -> None:
        """Returns the message after `delay_ms`, without counting a failed delivery. `pause` is as for `Postpone`."""
        self._settle("postpone", lambda lease_id: Postponement(lease_id, delay_ms, pause, reason))

    def extend(self, lease_ms: Duration | None = None) -> None:
        """Lets the lease end `lease_ms` from now. The default is its first duration, and at least 30 seconds."""
        vars(self)["is_cancelled"] = self._settle("extend", partial(self._extension, lease_ms=lease_ms), keep_one)

    def set_progress(self, value: Any) -> None:
        """Stores how far the job is, for its lookups and its next delivery. This does not extend the lease."""
        vars(self)["is_cancelled"] = self._settle("progress", partial(Progress, progress=value), keep_one)
        force_setattr(self, "progress", value)


class AsyncLeasedMessage(_Leased, frozen=True):
    """A message that `AsyncClient.pull` or `AsyncClient.pull_topics` returned."""

    async def ack(self, result: Any = msgspec.UNSET) -> None:
        """Marks the message as processed, and stores the `result` if it `keeps_outcome`. It is not delivered again."""
        await self._ack(result)

    async def nack(
        self,
        delay_ms: Duration | None = None,
        *,
        priority: str | int | None = None,
        error: str | BaseException | None = None,
    ) -> None:
        """Marks the delivery as failed. The message returns after `delay_ms`, or as the topic's `retry` says.

        `error` tells what went wrong. The dead letter shows the last one.
        """
        await self._settle("nack", lambda lease_id: Nack(lease_id, delay_ms, priority, error))

    async def reject(self, reason: str | None = None) -> None:
        """Moves the message to the dead letters."""
        await self._settle("reject", lambda lease_id: Reject(lease_id, reason))

    async def release(self) -> None:
        """Returns the message at once, without counting a failed delivery."""
        await self._settle("release", str)

    async def postpone(self, delay_ms: Duration, *, pause: PauseScope | None = None, reason: str | None = None) -> None:
        """Returns the message after `delay_ms`, without counting a failed delivery. `pause` is as for `Postpone`."""
        await self._settle("postpone", lambda lease_id: Postponement(lease_id, delay_ms, pause, reason))

    async def extend(self, lease_ms: Duration | None = None) -> None:
        """Lets the lease end `lease_ms` from now. The default is its first duration, and at least 30 seconds."""
        vars(self)["is_cancelled"] = await self._settle("extend", partial(self._extension, lease_ms=lease_ms), keep_one)

    async def set_progress(self, value: Any) -> None:
        """Stores how far the job is, for its lookups and its next delivery. This does not extend the lease."""
        vars(self)["is_cancelled"] = await self._settle("progress", partial(Progress, progress=value), keep_one)
        force_setattr(self, "progress", value)


def leased[Leased: _Leased](
    kind: type[Leased], messages: list[Message], ask: Callable[[Call[None]], Any]
) -> list[Leased]:
    """Returns the messages as `kind`, which settles through `ask`."""
    pulled_at = time.time()
    found = []
    for message in messages:
        bound = kind(*astuple(message))
        vars(bound).update(vars(message), ask=ask, pulled_at=pulled_at)
        found.append(bound)
    return found
