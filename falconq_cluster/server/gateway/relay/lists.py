"""Merges the lists of topics from all shards. If a shard fails, the response is its error, never a shorter list."""

import asyncio
from contextlib import ExitStack
from http import HTTPStatus

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.broker.pacing import paced
from falconq_cluster.server.gateway.declarations import SHARD
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.relay.sending import POSITION, Sending, Variant, moved_position_of
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import next_page
from falconq_cluster.server.gateway.routes.basic import TopicNamesAnswer
from falconq_cluster.server.gateway.routes.topics import LIST, MAX, NAMES, listed_names
from falconq_cluster.server.machine.commands.directory import Shard
from falconq_cluster.server.machine.operations.homes import WRONG_SHARD
from falconq_cluster.server.machine.state.sqs_queues import topic_of
from falconq_cluster.server.shards.directory.inspection import shards_with_prefixes
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import GetQueues, Queues
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.wire import Relayed

QUEUES_MS = 4000


class _Page(msgspec.Struct):
    topics: list[msgspec.Raw]
    next: str | None


class _Named(msgspec.Struct):
    topic: str


class Lists:
    """Requests a list from every shard that may add to it, and merges the responses by name."""

    def __init__(self, local: LocalShard, peers: Peers, sending: Sending, work: WorkBudget) -> None:
        self._local = local
        self._peers = peers
        self._sending = sending
        self._work = work

    async def merged(self, request: Request) -> Response:
        """Returns the merged list of all shards.

        Raises: wrong_shard if topics moved meanwhile and may be missing from the list, and other FalconQErrors.
        """
        position, start = self._local.position, request.query + "&" if request.query else ""
        budget, shards = self._peers.responses, self._peers.serving()
        names = listed_names(request) if request.operation is LIST else None
        if names is not None:
            directory = self._local.directory
            homes = {directory.shards[directory.shard_of(name)] for name in names}
            shards = [each for each in shards if each in homes]

        async def list_of(shard: Shard) -> Response:
            part = Variant(request, query=f"{start}{SHARD.name}={shard.name}")
            # This runs in a task of its own, so it needs its own `paced` to count toward the work budget.
            response = await paced(self._work, request.kind, self._sending.send(shard, part))
            budget.check()
            held.enter_context(budget.holding(len(response.body)))  # It stays in memory until all respond.
            return response

        with ExitStack() as held:
            results = await asyncio.gather(*map(list_of, shards), return_exceptions=True)
        responses = []
        for result in results:
            if isinstance(result, BaseException):
                raise result
            if result.status != HTTPStatus.OK:
                return result
            responses.append(result)
        latest = max((each.position for each in responses if isinstance(each, Relayed)), default=0)
        # A newer directory may give one of the names a home that was not asked.
        may_lack_a_home = names is not None and max(latest, self._local.position) > position
        if may_lack_a_home or any(moved_position_of(response, self._local) > position for response in responses):
            raise _changed(latest)
        bodies = [response.body for response in responses]
        return _merged_page(request, bodies) if request.operation is LIST else _merged_names(bodies)


async def queue_names(local: LocalShard, peers: Peers, prefix: str, after: str) -> list[str] | None:
    """Returns the sorted names of the SQS queues of all shards, or None without shards. Raises: as `Lists.merged`."""
    if not local.has_shards:
        return None
    local.check_available()
    call = GetQueues(prefix=prefix, after=after, position=local.position)
    # Ask only shard 0 and the shards that may have the prefix, by this node's copy of the directory. Shard 0 owns the
    # directory, so its reply shows whether that copy is stale. If it is, ask the other shards too.
    shards = {peers.first(), *shards_with_prefixes(local.directory, [topic_of(prefix)])}
    results = await _ask_for_queues(peers, [each for each in peers.serving() if each in shards], call)
    if any(result.position > call.position for result in results):
        results += await _ask_for_queues(peers, [each for each in peers.serving() if each not in shards], call)
    names: set[str] = set()
    for result in results:
        if result.moved_position > call.position:
            raise _changed(result.position)
        names.update(result.names)
    return sorted(names)


async def _ask_for_queues(peers: Peers, shards: list[Shard], call: GetQueues) -> list[Queues]:
    calls = (peers.call(shard, call, Queues, QUEUES_MS) for shard in shards)
    results = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


def _changed(position: int) -> FalconQError:
    return FalconQError(WRONG_SHARD, "the shards changed during the request; retry", details={POSITION: position})


def _merged_names(bodies: list[bytes]) -> Response:
    names = {name for body in bodies for name in msgspec.json.decode(body, type=TopicNamesAnswer).topics}
    return Response(encode(TopicNamesAnswer(sorted(names))))


def _merged_page(request: Request, bodies: list[bytes]) -> Response:
    limit = request.parameters.number_or_default(MAX)
    pages = [msgspec.json.decode(body, type=_Page) for body in bodies]
    topics = {msgspec.json.decode(raw, type=_Named).topic: raw for page in pages for raw in page.topics}
    names = sorted(topics)[:limit]
    if len(topics) <= limit and all(page.next is None for page in pages):
        return Response(encode(_Page([topics[name] for name in names], None)))
    link = next_page(request, limit, names[-1], NAMES)
    return Response(encode(_Page([topics[name] for name in names], names[-1])), headers=link)
