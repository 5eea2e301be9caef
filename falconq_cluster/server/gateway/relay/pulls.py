"""A pull from topics in several shards.

Each shard is first asked whether it has messages, with the call `AwaitMessages`. Messages are then leased from one
topic after another, each within the limits that remain, so a pull never leases more than it may return. A failing
shard blocks no other: its error is the response only if the others have no message by the end of the wait. A shard that
is known to be failing is skipped.

That call does not report messages that are already leased. So a retry with a `Pull-Id` first asks all shards for the
leases of its earlier try.
"""

import asyncio
import random
from collections.abc import Mapping, Sequence
from http import HTTPStatus

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, copied, detached
from falconq_cluster.server.broker.api.deliveries import EMPTY
from falconq_cluster.server.broker.api.pull_budget import PullBudget
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.http.task_waits import wait_for_tasks
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.parsing.workers import WORKER_INFO, read_worker
from falconq_cluster.server.gateway.relay.sending import Sending, Variant
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.consuming.ack import FailedAnswer
from falconq_cluster.server.gateway.routes.consuming.pull import (
    TopicsPullBody,
    check_wait,
    named_consumers,
    named_leases,
    read_pull_id,
    read_topics_pull,
)
from falconq_cluster.server.machine.commands.directory import Shard
from falconq_cluster.server.machine.operations.homes import WRONG_SHARD
from falconq_cluster.server.shards.directory.inspection import shards_with_prefixes
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import AwaitMessages, Match, Seen
from falconq_cluster.server.shards.transport.health import Health
from falconq_cluster.server.shards.transport.peers import Peers

LOOK_MS = 2000
"""The timeout for a shard to report whether it has messages now."""
ORDER_MS = 250
"""Once one shard reports messages, the others get this long to report too, because their topics may be listed first."""

Consumer = tuple[str, str]


class _Taken(msgspec.Struct):
    deliveries: list[msgspec.Raw]
    reasons: dict[str, str]
    failed: list[FailedAnswer] | msgspec.UnsetType = msgspec.UNSET


class _Delivery(msgspec.Struct, rename="camel"):
    message: msgspec.Raw
    headers: msgspec.Raw
    partition_key: str | None


class ShardedPull:
    """One request to /v1/pull."""

    def __init__(self, local: LocalShard, peers: Peers, health: Health, sending: Sending, request: Request) -> None:
        self._local = local
        self._peers = peers
        self._health = health
        self._sending = sending
        self._request = request
        self._worker = read_worker(request.header(WORKER_INFO.name))
        self._words: dict[Consumer, str] = {}
        """The request's name for each (topic, consumer), such as `orders/audit`, in the order of pulling."""
        self._homes: dict[Consumer, Shard] = {}
        self._reasons: dict[Consumer, str] = {}
        self._failed: set[int] = set()
        """The shards that are left out for the rest of this pull."""
        self._failure: FalconQError | Response | None = None

    async def respond(self, limits: GatewayLimits) -> Response:
        """Runs the pull. Raises: wrong_shard if nothing was leased and a topic has moved, and other FalconQErrors."""
        request, clock = self._request, self._local.clock
        body = await read_topics_pull(request, limits.json_depth_max)
        check_wait(body.wait_ms, limits.long_poll_ms_max)
        pull_id, is_retry = read_pull_id(request)
        until_ms = clock.monotonic_ms() + (body.wait_ms if request.wait is None else request.wait.left_ms(body.wait_ms))
        await self._resolve(body)
        shards = list({shard.number: shard for shard in self._homes.values()}.values())
        if len(shards) == 1 and self._failure is None:
            whole = Variant(request, body=encode(replace(body, topics=list(self._words.values()))))
            return await self._sending.send(shards[0], whole)
        text = "the topics are in several shards, so acknowledge this lease with a request of its own"
        leases = named_leases(body, self._words).values()
        failed = [FailedAnswer(each, WRONG_SHARD, text) for ids in leases for each in ids] or msgspec.UNSET
        body = replace(body, ack=msgspec.UNSET)
        self._leave_out_failing(shards)
        request.deadline_ms += body.wait_ms
        if is_retry and (deliveries := await self._take(body, await self._find_first_try(pull_id, body.count))):
            return Response(encode(_Taken(deliveries, {}, failed)))
        while not self._is_unsure():
            found = await self._watch(0)
            if found and (deliveries := await self._take(body, dict.fromkeys(found))):
                return Response(encode(_Taken(deliveries, {}, failed)))
            left_ms = until_ms - clock.monotonic_ms()
            if left_ms <= 0 or self._peers.is_stopping or not self._may_wait() or not await self._watch(left_ms):
                break
        if isinstance(self._failure, FalconQError):
            raise copied(self._failure)
        reasons = {word: self._reasons.get(consumer, EMPTY) for consumer, word in self._words.items()}
        return self._failure or Response(encode(_Taken([], reasons, failed)))

    async def _resolve(self, body: TopicsPullBody) -> None:
        """Finds the topics that the request names, and their homes."""
        prefixes = tuple(word[:-1] for word in body.topics if word.endswith("*"))
        names = await self._matching(prefixes) if prefixes else []
        try:
            words = named_consumers(body, self._request.caller, lambda start: [n for n in names if n.startswith(start)])
        except FalconQError as error:
            if error.code.code == "topic_not_found" and isinstance(self._failure, FalconQError):
                raise copied(self._failure) from error
            raise
        consumers = list(words)
        if body.order == "fair":
            random.shuffle(consumers)
        directory = self._local.directory
        self._words = {consumer: words[consumer] for consumer in consumers}
        self._homes = {consumer: directory.shards[directory.shard_of(consumer[0])] for consumer in consumers}

    async def _matching(self, prefixes: tuple[str, ...]) -> list[str]:
        """Asks every shard that may have a topic with one of the prefixes."""
        shards = self._leave_out_failing(shards_with_prefixes(self._local.directory, prefixes))
        match = Match(prefixes=prefixes, position=self._local.position)
        calls = (self._peers.call(shard, match, list[str], LOOK_MS) for shard in shards)
        names: set[str] = set()
        for shard, result in zip(shards, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            if isinstance(result, FalconQError):
                self._fail(shard, result)
            elif isinstance(result, BaseException):
                raise result
            else:
                names.update(result)
        return sorted(names)

    def _leave_out_failing(self, shards: Sequence[Shard]) -> list[Shard]:
        """Excludes the shards that are known to be failing from this pull, and returns the others."""
        for shard in shards:
            if (failure := self._health.failure(shard)) is not None:
                self._fail(shard, failure)
        return [shard for shard in shards if shard.number not in self._failed]

    def _fail(self, shard: Shard, failure: FalconQError | Response) -> None:
        if isinstance(failure, FalconQError):
            detached(failure)
            if failure.code.code == "shard_unavailable":
                self._health.suspect(shard, failure)
        self._failed.add(shard.number)
        if self._failure is None or _status_of(failure) < HTTPStatus.TOO_MANY_REQUESTS or _is_misplaced(failure):
            self._failure = failure

    def _may_wait(self) -> bool:
        """Whether waiting can help. It can't if the request is invalid, a topic has moved, or this node is cut off."""
        failure = self._failure
        if failure is None:
            return True
        is_passing = _status_of(failure) in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
        return is_passing and not _is_misplaced(failure) and self._local.raft.unfit is None

    def _is_unsure(self) -> bool:
        """Whether a shard's outcome is unknown (504), so that it may have leased messages that never arrived here."""
        return self._failure is not None and _status_of(self._failure) == HTTPStatus.GATEWAY_TIMEOUT

    def _groups(self) -> list[list[Consumer]]:
        """Returns the consumers of each shard that is not left out."""
        groups: dict[int, list[Consumer]] = {}
        for consumer, shard in self._homes.items():
            if shard.number not in self._failed:
                groups.setdefault(shard.number, []).append(consumer)
        return list(groups.values())

    async def _find_first_try(self, pull_id: str, count: int) -> dict[Consumer, int]:
        """Returns, for each consumer, how many messages an earlier request with this `Pull-Id` has leased."""
        watches = (
            AwaitMessages(consumers=tuple(group), wait_ms=0, pull_id=pull_id, count=count) for group in self._groups()
        )
        results = await asyncio.gather(*map(self._call, watches))
        return {
            (each.topic, each.consumer): each.held_count for seen in results for each in seen or () if each.held_count
        }

    async def _watch(self, wait_ms: int) -> set[Consumer]:
        """Returns the consumers that may have messages. With a wait, it returns as soon as one shard has a result."""
        found: set[Consumer] = set()
        tasks = {asyncio.create_task(self._watch_shard(group, wait_ms, found)): group for group in self._groups()}
        pending = set(tasks)
        try:
            while pending:
                timeout_s = ORDER_MS / 1000 if found else None
                done, pending = await wait_for_tasks(pending, timeout_s=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                has_result = any([task.result() for task in done])  # noqa: C419 (every exception is retrieved)
                if not done:
                    for task in filter(pending.__contains__, tasks):
                        self._health.suspect(self._homes[tasks[task][0]])
                    break
                if wait_ms and (has_result or not self._may_wait()):
                    break
        finally:
            for task in tasks:
                task.cancel()
        return found

    async def _watch_shard(self, consumers: Sequence[Consumer], wait_ms: int, found: set[Consumer]) -> bool:
        """Adds those consumers of one shard that may have messages to `found`. Returns whether the shard responded."""
        seen = await self._call(AwaitMessages(consumers=tuple(consumers), wait_ms=wait_ms))
        if seen is None:
            return False
        for each in seen:
            if each.reason is None:
                found.add((each.topic, each.consumer))
            else:
                self._reasons[each.topic, each.consumer] = each.reason
        return True

    async def _call(self, watch: AwaitMessages) -> list[Seen] | None:
        """Sends the watch to the home of its consumers. Returns None if that shard fails."""
        shard = self._homes[watch.consumers[0]]
        watch = replace(watch, worker=self._worker, position=self._local.position)
        try:
            return await self._peers.call(shard, watch, list[Seen], watch.wait_ms + LOOK_MS)
        except FalconQError as error:
            self._fail(shard, error)
            return None

    async def _take(self, body: TopicsPullBody, found: Mapping[Consumer, int | None]) -> list[msgspec.Raw]:
        """Leases from the topics in turn, as long as there is room in the response.

        `found` maps a consumer to the number of leases that an earlier try holds, or to None for a new pull. Such
        leases have fitted into one response before, so their size is not checked again. Each topic gets its own
        request. In a shared one, a topic's messages would make the response a success even if the outcome for another
        topic were unknown.
        """
        deliveries: list[msgspec.Raw] = []
        budget = PullBudget(body.count, body.bytes_max, node_bytes_max=self._local.pull_bytes_max)
        unavailable: set[int] = set()
        for consumer, shard in self._homes.items():
            if consumer not in found or shard.number in unavailable:
                continue
            if (held_count := found[consumer]) is None and budget.has_room:
                part = replace(body, count=budget.count_left, bytes_max=budget.bytes_left)
            elif held_count is not None and budget.count_left > 0:
                part = replace(body, count=min(held_count, budget.count_left))
            else:
                break
            with self._peers.responses.holding(sum(map(len, deliveries))):
                taken = await self._take_from(shard, consumer, part)
            if isinstance(taken, list):
                deliveries += taken
                budget.take(len(taken), sum(map(_size_of, taken)))
                continue
            if _status_of(taken) == HTTPStatus.GATEWAY_TIMEOUT:
                self._failure = taken
                break  # The outcome is unknown, so this request may have leased all that the pull's limits allow.
            if _status_of(taken) == HTTPStatus.SERVICE_UNAVAILABLE:
                unavailable.add(shard.number)
            self._fail(shard, taken)
        return deliveries

    async def _take_from(
        self, shard: Shard, consumer: Consumer, part: TopicsPullBody
    ) -> list[msgspec.Raw] | FalconQError | Response:
        body = encode(replace(part, topics=[self._words[consumer]], order="listed", wait_ms=0))
        try:
            response = await self._sending.send(shard, Variant(self._request, body=body))
        except FalconQError as error:
            return detached(error)
        if response.status != HTTPStatus.OK:
            return response
        return msgspec.json.decode(response.body, type=_Taken).deliveries


def _size_of(text: msgspec.Raw) -> int:
    """Returns the bytes of a delivery's body, key and headers. A binary body counts with its size in base64."""
    delivery = msgspec.json.decode(text, type=_Delivery)
    headers = 0 if delivery.headers == msgspec.Raw(b"null") else len(delivery.headers)
    return len(delivery.message) + headers + len((delivery.partition_key or "").encode())


def _status_of(failure: FalconQError | Response) -> int:
    return failure.code.status if isinstance(failure, FalconQError) else failure.status


def _is_misplaced(failure: FalconQError | Response) -> bool:
    return isinstance(failure, FalconQError) and failure.code.code == WRONG_SHARD
