"""The connections to one shard.

Rules:
- A request that may change something is written at most once, unless a member replied that it did nothing. If no
  response comes, the outcome is unknown (504). Every other failure means that nothing was done (503).
- Requests go to the shard's leader while it can be reached. Writes of all relaying nodes then share log entries, and
  clients read their own writes as they would on one node without shards.
- A silent member (`silence.py`) loses all its links at once, and gets no request until it has answered a probe. Its
  reads and calls are retried at the next member. A request is also retried there if a member has refused it because
  that member can't serve at present.
- The requests in progress are limited, so a hung shard can't use up the node. Long polls and streams can't fill the
  limit alone, so the publishes that they wait for still get through, and the links of all pools together fit the limit
  of open files.
- A link serves one request after another, so no caller holds it. A caller holds its `PendingRequest`, which has the
  deadline and ends exactly once, whatever happens to the link.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import EVENT_STREAM, PROBLEM_JSON
from falconq_cluster.server.clock import Clock, Timer
from falconq_cluster.server.machine.commands.directory import Member
from falconq_cluster.server.shards.transport.calls import Call, Failure
from falconq_cluster.server.shards.transport.hop import Hop, Placement
from falconq_cluster.server.shards.transport.links import Dialler, Link
from falconq_cluster.server.shards.transport.silence import ANSWER_MS_MIN, SWEEP_MS, SilenceDetector
from falconq_cluster.server.shards.transport.wire import CALL_TYPE, Kind, Relayed, frame

GRACE_MS = 1000
"""The other shard responds by the request's deadline at the latest. This node waits this much longer for it."""
IDLE_MS = 30_000
"""Idle connections are closed, and the probing of unresponsive members ends, this long after the last request."""
AVOID_MS = 10_000
"""After a member has failed, requests go to the next one for at least this long, even if the failed one leads."""
DOWNLOAD_SILENCE_MS = 60_000
"""A download, which has no heartbeats, is cut when its home has sent nothing for this long."""
FOREVER_MS = 1 << 62
_LEADER = re.compile(r"FalconQ-Leader: ([^\r]+)")
_OF_ALL_MEMBERS = (Placement.ELSEWHERE, Placement.FENCED)
RESPONDED, UNAVAILABLE, UNKNOWN, REFUSED = "responded", "unavailable", "unknown", "refused"


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """What a node may spend on the requests that it relays."""

    requests_max: int = 2500
    """The limit of requests in progress for one shard.

    If long polls and streams fill it, other requests may exceed it by 25%.
    """
    waits_max: int = 7500
    """The limit of relayed long polls and streams, for all shards together."""
    links_max: int = 1 << 30
    """The limit of open connections, to all shards together."""
    silence_ms: int = 31_000
    """An event stream ends when its home has sent nothing for this long."""
    answer_ms: int = ANSWER_MS_MIN
    """A member counts as silent if it leaves a probe unanswered this long while another member answers.

    Values below the default are ignored.
    """


class PoolGroup:
    """The pools of one node, which share its limits."""

    def __init__(self, limits: RelayLimits) -> None:
        self.limits = limits
        self.pools: dict[Pool, None] = {}

    def has_room_to_wait(self) -> bool:
        return sum(pool.waits_count for pool in self.pools) < self.limits.waits_max

    def make_room_for_link(self) -> bool:
        """Returns whether another link may be opened. At the limit, idle links are closed for it."""
        for pool in self.pools:
            if self._links_count() < self.limits.links_max:
                return True
            pool.close_idle()
        return self._links_count() < self.limits.links_max

    def _links_count(self) -> int:
        return sum(pool.links_count for pool in self.pools)


class PendingRequest:
    """A request or call that was written to a link."""

    __slots__ = ("_done", "_kind", "_link", "has_lacked_room", "until_ms")

    def __init__(self, link: Link, kind: int, until_ms: int, done: Callable[[Relayed | None], None]) -> None:
        self._link: Link | None = link
        """The request's connection, or None once the request has ended.

        A stream keeps it after the response has begun.
        """
        self._done: Callable[[Relayed | None], None] | None = done
        self._kind = kind
        self.until_ms = until_ms
        """The deadline of the response, or of a stream's next part."""
        self.has_lacked_room = False
        """Whether the response was dropped because there was no room for it."""

    def end(self, response: Relayed | None) -> None:
        """Gives up the link and reports the response, unless the request was cancelled."""
        link, done, self._done = self._link, self._done, None
        if response is None:
            self._link, self.has_lacked_room = None, link is not None and link.has_lacked_room
        elif response.stream is None:
            self._link = None
        if done is not None:
            done(response)

    def cancel(self) -> None:
        """Drops the response, and ends the work on the other side if it still goes on."""
        link, self._link, self._done = self._link, None, None
        if link is None:
            return
        if self._kind == Kind.CALL:
            # Most `AwaitMessages` calls end by being cancelled. Asking for an early response keeps the connection,
            # which is cheaper than opening a new one.
            link.cut_short()
        else:
            link.close()


class Pool:
    """Sends requests and calls to the members of one shard."""

    def __init__(
        self, shard: str, cluster_id: str, *, dialler: Dialler, clock: Clock, group: PoolGroup, first_member: int = 0
    ) -> None:
        """An empty `cluster_id` accepts any group with the shard's name."""
        self.shard, self.cluster_id = shard, cluster_id
        self.counts = dict.fromkeys((RESPONDED, UNAVAILABLE, UNKNOWN, REFUSED), 0)
        """The relayed requests by outcome."""
        self._dialler = dialler
        self._clock = clock
        self._group, self._limits = group, group.limits
        group.pools[self] = None
        self._first_member = first_member
        self._addresses: list[str] = []
        """The members' addresses in the order in which they are tried. Requests go to the first one."""
        self._all_addresses: Sequence[str] = ()
        self._home_line = ""
        self._members: Sequence[Member] = ()
        self._last_lines = ""
        """The header lines of the latest response, which name the leader."""
        self._stay_until_ms = 0
        self._idle: list[Link] = []
        """The idle connections. All of them lead to the first member in `_addresses`."""
        self._busy: dict[Link, PendingRequest] = {}
        self._streams: set[Link] = set()
        """The busy links that carry a stream."""
        self._polls_count = 0
        """The long polls in progress, and the streams that have no response yet."""
        self._downloads: set[Link] = set()
        """The connections that carry a download, which no other member could continue.

        They stay open even if their member is found to be unresponsive.
        """
        self._opening: dict[Link, None] = {}
        self._silence = SilenceDetector(dialler, shard, cluster_id, answer_ms=self._limits.answer_ms)
        self._sweep_until_ms = 0
        self._is_cut_short = False
        self._sweep: Timer | None = None

    @property
    def links_count(self) -> int:
        return len(self._idle) + len(self._busy) + len(self._opening) + len(self._silence.links)

    @property
    def waits_count(self) -> int:
        return self._polls_count + len(self._streams)

    def set_members(self, members: Sequence[Member]) -> None:
        if members != self._members:
            self._members = members
            self._home_line = f"FalconQ-Home: {','.join(member.http_address for member in members)}\r\n"
            self.close_idle()
            self.set_addresses([member.shard_address for member in members])

    def set_addresses(self, addresses: Sequence[str]) -> None:
        if addresses != self._all_addresses:
            self._all_addresses = addresses
            first = self._first_member % max(len(addresses), 1)
            self._addresses = [*addresses[first:], *addresses[:first]]
            self._silence.set_addresses(addresses)
            self._addresses.sort(key=self._silence.is_silent)
            self.close_idle()

    def _turn_to_leader(self) -> None:
        named, self._last_lines = _LEADER.search(self._last_lines), ""
        address = next((each.shard_address for each in self._members if named and each.node == named[1]), None)
        if address is None or address == self._addresses[0] or self._silence.is_silent(address):
            return
        if self._clock.monotonic_ms() >= self._stay_until_ms:
            self._addresses.remove(address)
            self._addresses.insert(0, address)
            self.close_idle()

    def avoid(self, address: str) -> None:
        """If requests currently go to this address, sends further ones to the next member that still responds."""
        if self._addresses[:1] == [address] and len(self._addresses) > 1:
            self._addresses.append(self._addresses.pop(0))
            self._addresses.sort(key=self._silence.is_silent)
            self._stay_until_ms = self._clock.monotonic_ms() + AVOID_MS
            self.close_idle()

    def avoid_current(self) -> None:
        if self._addresses:
            self.avoid(self._addresses[0])

    def close_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def cut_short(self) -> None:
        """Ends all long polls and streams, because this node is stopping."""
        self._is_cut_short = True
        for link in list(self._busy):
            link.cut_short()

    def close(self) -> None:
        self._group.pools.pop(self, None)
        self._silence.set_addresses(())
        self.close_idle()
        for link in list(self._busy):
            link.close()
        if self._sweep is not None:
            self._sweep.cancel()
            self._sweep = None

    def begin(
        self, hop: Hop, request: bytes, done: Callable[[Relayed | FalconQError | None], None]
    ) -> PendingRequest | None:
        """Writes a mutating request to an idle link, or returns None if there is none.

        `done` gets None if the member did nothing, and the request should be passed to `relay`.
        """
        link = None if self._is_full() else self._take_idle()
        if link is None:
            return None
        until_ms = self._clock.monotonic_ms() + hop.remaining_ms + GRACE_MS
        return self._send(link, frame(Kind.REQUEST, hop, request), until_ms, partial(self._end_begun, done))

    def _end_begun(self, done: Callable[[Relayed | FalconQError | None], None], response: Relayed | None) -> None:
        if response is None:
            done(self._unknown())
        elif response.status == HTTPStatus.SERVICE_UNAVAILABLE:
            done(None)
        else:
            self.counts[RESPONDED] += 1
            done(response)

    async def relay(
        self, hop: Hop, request: bytes, *, changes: bool, wait_ms: int, is_stream: bool, check: Callable[[], None]
    ) -> Relayed:
        """Returns the shard's response to an HTTP request, which may wait there for `wait_ms` beyond its deadline.

        `check` is called just before the request is written, and may refuse it with a FalconQError.
        Raises: shard_unavailable, unknown_outcome, overloaded.
        """
        remaining_ms, waited_ms = hop.remaining_ms, hop.waited_ms

        def framed(spent_ms: int) -> bytes:
            """Encodes the request. Time at earlier members counts as waiting, so a long poll ends on time."""
            check()
            hop.waited_ms = waited_ms + min(spent_ms, wait_ms)
            hop.remaining_ms, hop.is_hurried = remaining_ms - max(spent_ms - wait_ms, 0), self._is_cut_short
            return frame(Kind.REQUEST, hop, request)

        try:
            response = await self._exchange(
                framed, remaining_ms + wait_ms, GRACE_MS, changes=changes, waits=is_stream or wait_ms > 0
            )
        except FalconQError as error:
            if error.code.code != "unknown_outcome":
                self.counts[REFUSED if error.code.code == "overloaded" else UNAVAILABLE] += 1
            raise
        self.counts[RESPONDED] += 1
        if response.stream is not None:
            await anext(response.stream)  # A generator closes its link on exit only if it has been started.
        return response

    async def call[T](self, call: Call, result: type[T], within_ms: int) -> T:
        """Makes a call, which must be safe to retry. Raises: FalconQError."""
        response = await self._exchange(
            lambda spent_ms: frame(Kind.CALL, call.resumed(spent_ms)), within_ms, 0, changes=False, waits=call.waits
        )
        if response.status != HTTPStatus.OK:
            failure = msgspec.msgpack.decode(response.body, type=Failure)
            raise FalconQError(
                failure.code, failure.message, details={"shard": self.shard, "position": response.position}
            )
        try:
            return cast(T, msgspec.msgpack.decode(response.body, type=cast(Any, result)))
        except msgspec.ValidationError as error:
            text = f"the response of {self.shard} can't be read ({error}); install this release on all its nodes"
            raise FalconQError("shard_unavailable", text, details={"shard": self.shard}) from error

    async def _exchange(
        self, framed: Callable[[int], bytes], within_ms: int, grace_ms: int, *, changes: bool, waits: bool
    ) -> Relayed:
        if self._is_full(waits=waits):
            raise self._overloaded(
                f"{self._limits.requests_max} requests already wait for {self.shard}; see relay_requests_max"
            )
        if waits and not self._group.has_room_to_wait():
            text = f"this node relays {self._limits.waits_max} long polls and streams"
            raise self._overloaded(f"{text}, as many as requests_max and its limit of open files allow")
        self._polls_count += waits
        try:
            return await self._try_members(framed, within_ms, grace_ms, changes=changes)
        finally:
            self._polls_count -= waits

    async def _try_members(
        self, framed: Callable[[int], bytes], within_ms: int, grace_ms: int, *, changes: bool
    ) -> Relayed:
        """Tries each member at most once. `framed` gets the time that has passed."""
        clock, began_ms = self._clock, self._clock.monotonic_ms()
        deadline_ms = began_ms + within_ms
        reason, refusal = "no member has reported its shard_address", None
        for address in list(self._addresses):
            if clock.monotonic_ms() >= deadline_ms:
                break
            if self._silence.is_silent(address):
                reason = f"{address} does not respond"
                continue
            try:
                response = await self._ask(
                    address, lambda: framed(clock.monotonic_ms() - began_ms), deadline_ms + grace_ms, changes=changes
                )
            except OSError as error:
                reason = f"{address}: {error.strerror or error}"
                self.avoid(address)
                continue
            if response is None and changes:
                raise self._unknown()
            if response is None:
                reason = f"{address} did not respond"
                continue
            if response.status != HTTPStatus.SERVICE_UNAVAILABLE or response.placement in _OF_ALL_MEMBERS:
                return response
            self.avoid(address)
            if response.placement != Placement.UNFIT and response.content_type not in (PROBLEM_JSON, CALL_TYPE):
                return response  # The SQS endpoint also uses 503 for unknown outcomes.
            refusal = response
        if refusal is not None:
            return refusal
        text = f"{self.shard} is not reachable ({reason}); nothing was done"
        raise FalconQError("shard_unavailable", text, details={"shard": self.shard})

    def _is_full(self, *, waits: bool = False) -> bool:
        count, most = len(self._busy) + len(self._opening), self._limits.requests_max
        return count >= most and (waits or count - self.waits_count >= max(most // 4, 1))

    def _overloaded(self, text: str) -> FalconQError:
        return FalconQError("overloaded", text, details={"shard": self.shard})

    def _unknown(self) -> FalconQError:
        self.counts[UNKNOWN] += 1
        text = f"{self.shard} got the request and did not respond; it may have taken effect, so check or retry"
        return FalconQError("unknown_outcome", text, details={"shard": self.shard})

    def _take_idle(self) -> Link | None:
        while self._idle:
            link = self._idle.pop()
            if link.is_open:
                return link
        return None

    async def _link_to(self, address: str) -> Link:
        link = self._take_idle() if self._addresses[:1] == [address] else None
        if link is None:
            if not self._group.make_room_for_link():
                text = f"this node has {self._limits.links_max} connections to other shards"
                raise self._overloaded(f"{text}, as many as its limit of open files allows")
            link = Link(self._silence.contact(address), self._home_line)
            self._opening[link] = None
            self._keep_sweeping()
            try:
                await link.open(self._dialler, self.shard, self.cluster_id)
            finally:
                del self._opening[link]
            if not link.is_open:
                raise ConnectionError("it closed the connection")
        return link

    def _keep_sweeping(self) -> None:
        self._sweep_until_ms = self._clock.monotonic_ms() + IDLE_MS
        if self._sweep is None:
            self._sweep = self._clock.call_later(SWEEP_MS, self._tend)

    async def _ask(self, address: str, framed: Callable[[], bytes], until_ms: int, *, changes: bool) -> Relayed | None:
        """Returns a member's response, or None if none came. Raises: OSError if nothing was sent, overloaded."""
        link = await self._link_to(address)
        try:
            data = framed()
        except FalconQError:
            link.close()
            raise
        link.may_drop = not changes
        future: asyncio.Future[Relayed | None] = asyncio.get_running_loop().create_future()
        pending = self._send(link, data, until_ms, partial(_set_result, future))
        del link, data  # Another request may be using the link by the time this task continues.
        try:
            response = await future
        except asyncio.CancelledError:
            pending.cancel()
            raise
        if pending.has_lacked_room and not changes:
            raise self._dialler.responses.refusal()
        return response

    def _send(self, link: Link, data: bytes, until_ms: int, done: Callable[[Relayed | None], None]) -> PendingRequest:
        pending = self._busy[link] = PendingRequest(link, data[0], until_ms, done)
        if self._sweep is None:
            self._keep_sweeping()
        link.send(data, self._ended)
        return pending

    def _ended(self, link: Link, response: Relayed | None) -> None:
        """Takes a link back from its request, which has a response or has lost its connection."""
        pending = self._busy.pop(link, None)
        if pending is None:
            return  # The request has already been ended, because its deadline has passed.
        if link.is_streaming:
            assert response is not None
            assert response.stream is not None
            self._busy[link], pending.until_ms = pending, FOREVER_MS
            self._streams.add(link)
            silence_ms = self._limits.silence_ms
            if response.content_type != EVENT_STREAM:
                silence_ms = DOWNLOAD_SILENCE_MS
                self._downloads.add(link)
            response = replace(response, stream=self._watched(pending, response.stream, silence_ms))
        elif link.is_open and self._addresses[:1] == [link.address] and link.extra_lines == self._home_line:
            link.idle_until_ms = self._clock.monotonic_ms() + IDLE_MS
            self._idle.append(link)
        else:
            link.close()
        if response is not None:
            self._last_lines = response.lines
        pending.end(response)

    async def _watched(
        self, pending: PendingRequest, parts: AsyncGenerator[bytes], silence_ms: int
    ) -> AsyncGenerator[bytes]:
        """Yields a stream's chunks. Only the time spent waiting for the other shard counts toward `silence_ms`."""
        async with aclosing(parts):
            async for part in parts:
                pending.until_ms = FOREVER_MS
                yield part
                del part  # Don't keep the chunk in memory while waiting for the next one.
                pending.until_ms = self._clock.monotonic_ms() + silence_ms

    def _leave_silent_members(self) -> None:
        links = [link for link in (*self._busy, *self._opening) if link not in self._downloads]
        for address in self._silence.sweep(link.contact for link in links):
            self.avoid(address)
            for link in links:
                if link.address == address:
                    link.close()

    def _tend(self) -> None:
        self._leave_silent_members()
        self._turn_to_leader()
        now_ms = self._clock.monotonic_ms()
        if self._busy or self._opening:
            self._sweep_until_ms = now_ms + IDLE_MS
        elif self._idle:
            self._sweep_until_ms = max(self._sweep_until_ms, self._idle[-1].idle_until_ms)
        over = [(link, each) for link, each in self._busy.items() if each.until_ms <= now_ms or not link.is_open]
        for link, _ in over:
            del self._busy[link]
            self._streams.discard(link)
            self._downloads.discard(link)
            if link.is_open:
                # The member may be hung, so close its idle connections too. A request written to one would have an
                # unknown outcome, while a new connection fails in its handshake, before any request is sent.
                self.close_idle()
                self.avoid(link.address)
                link.close()
        while self._idle and self._idle[0].idle_until_ms <= now_ms:
            self._idle.pop(0).close()
        if now_ms < self._sweep_until_ms:
            self._sweep = self._clock.call_later(SWEEP_MS, self._tend)
        else:
            self._sweep = None
            self._silence.forget()
        for _, pending in over:
            # End the requests last, because their callbacks may send new requests through this pool at once.
            pending.end(None)


def _set_result(future: asyncio.Future[Relayed | None], response: Relayed | None) -> None:
    if not future.done():
        future.set_result(response)
