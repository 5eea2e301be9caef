"""Looks up a job by its id and waits for its end, or looks up unique keys and waits for a publish with one of them.

Rules (P25):
- A lookup writes nothing to the log.
- An acknowledgement is reported from this node's state. Any other end, or an unknown job, is reported only after a
  majority has confirmed that state (P17): a node that is cut off may miss a redrive or the publish itself.
- A quiet cluster writes no entry when a message expires. So a lookup itself counts a message as expired if it expired
  at least `EXPIRY_MARGIN_MS` before that confirmation. The margin allows for entries that were not committed yet.
- When a wait runs out, the state is confirmed too. A node that is cut off then returns an error, and its caller tries
  another node.
"""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from hashlib import blake2b

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.message import JobLookup, KeyMessage, KeysRequest, LookupRequest
from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import check_home, known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.jobs.reports import has_consumer, report
from falconq_cluster.server.broker.jobs.search import Search
from falconq_cluster.server.broker.jobs.waits import JobWait, JobWaits
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS
from falconq_cluster.server.machine.operations.homes import FAMILY_MOVING, misplaced
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.job_states import ENDED, JobView
from falconq_cluster.server.machine.views.jobs import JobViews
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.unique_keys import UniqueKeyViews

EXPIRY_MARGIN_MS = 1000
"""If no log entry has recorded a message's expiry, a lookup reports it only this long after the expiry time."""
VERSION_BYTES = 8


class Lookups:
    """The lookups of one node."""

    def __init__(
        self,
        engine: BrokerEngine,
        service: AsyncEngine,
        search: Search,
        waits: JobWaits,
        responses: ResponseBudget,
        confirm_read: Callable[[int], Awaitable[None]],
    ) -> None:
        self._engine, self._service, self._search, self._waits = engine, service, search, waits
        self._responses, self._confirm_read = responses, confirm_read

    async def look_up(self, request: LookupRequest) -> JobLookup:
        """Returns the job once it has ended, or else when the request's wait is over. Raises: FalconQError."""
        clock = self._engine.clock
        timeout_ms = request.deadline_ms - clock.monotonic_ms()
        wait_ms = request.wait_ms if request.wait is None else request.wait.left_ms(request.wait_ms)
        until_ms = clock.monotonic_ms() + wait_ms
        position = await self._find(request, request.deadline_ms)
        wait: JobWait | None = None
        job = self._follow(request, position, self._passed_ms())
        with ExitStack() as stack:
            while True:
                is_pending = self._is_pending(request, job)
                if not is_pending or not self._may_wait(request, wait):
                    if (found := self._unconfirmed(request, job, has_run_out=is_pending and wait_ms > 0)) is not None:
                        return found
                    passed_ms, deadline_ms = self._passed_ms(), clock.monotonic_ms() + timeout_ms
                    if (found := await self._confirm(request, position, deadline_ms)) is not None:
                        return found
                    position = position or await self._find(request, deadline_ms)
                    job = self._follow(request, position, passed_ms)
                    if not self._is_pending(request, job) or not self._may_wait(request, wait):
                        return self._report(request, job)
                assert job is not None
                wait = wait or stack.enter_context(self._waits.waiting(request, until_ms))
                has_others = len(job.consumers) != 1
                of_one = replace(request, consumer=job.together.consumer or request.consumer) if has_others else request
                job = replace(job, consumers=[])  # The states of all consumers must not stay in memory during the wait.
                job = await self._wait_for_one(of_one, position, job, wait)
                if has_others:
                    job = self._follow(request, position, self._passed_ms())

    async def _wait_for_one(
        self, request: LookupRequest, position: MessagePosition | None, job: JobView | None, wait: JobWait
    ) -> JobView | None:
        """Waits while the job is pending for one consumer, and returns it as it is in this loop iteration.

        Reading only that consumer keeps each wake-up cheap.
        """
        while job is not None:
            log_index, _, number = job.together.id.partition(".")  # After a redrive, this is another id.
            page, is_silent = (int(log_index), int(number) >> PAGE_BITS), not job.keep_ms or job.expires_ms > 0
            await self._service.result_of(partial(self._waits.sleep, wait, (page,), is_silent=is_silent))
            job = self._follow(request, position, self._passed_ms())
            if not self._is_pending(request, job) or not self._may_wait(request, wait):
                break
        return job

    async def look_up_keys(self, request: KeysRequest) -> list[KeyMessage | None]:
        """Returns the keys' messages once one is new to the caller, or else when the wait is over.

        It leaves out the last keys if their messages don't fit into a response. Raises: FalconQError.
        """
        clock = self._engine.clock
        timeout_ms = request.deadline_ms - clock.monotonic_ms()
        wait_ms = request.wait_ms if request.wait is None else request.wait.left_ms(request.wait_ms)
        until_ms, wait = clock.monotonic_ms() + wait_ms, None
        await self._confirm_read(request.deadline_ms)
        with ExitStack() as stack:
            while not _has_news(request, found := self._of_keys(request)) and self._may_wait(request, wait):
                if wait is None and not self._waits.has_spare_room(request):
                    break
                wait = wait or stack.enter_context(self._waits.waiting(request, until_ms))
                del found  # The messages must not stay in memory during the wait.
                await self._service.result_of(partial(self._waits.sleep, wait, {*request.keys}, is_silent=None))
        if wait is not None and not _has_news(request, found) and not self.is_cut_short(request):
            del found
            await self._confirm_read(clock.monotonic_ms() + timeout_ms)
            found = self._of_keys(request)
        self._responses.check()
        return found

    def _of_keys(self, request: KeysRequest) -> list[KeyMessage | None]:
        """Raises: wrong_shard, topic_not_found, ambiguous_key."""
        views, bytes_left = self._engine.views(), self._engine.limits.pull_bytes_max
        check_home(views, request.topic)
        topic, now_ms = known_topic(views, request.topic), self.views().passed_ms
        unique_keys = UniqueKeyViews(self.views(), topic)
        found: list[KeyMessage | None] = []
        for key in request.keys:
            if bytes_left <= 0:
                break
            own = unique_keys.find(key, request.partition_key)
            view = None if own is None else views.messages.of_key(topic, own.row, now_ms)
            message = None if view is None else view.message
            if own is not None and view is None and topic.history_count:
                message = self._moved(request.topic, own.latest)
            if message is None:
                found.append(None)
                continue
            content = b"\n".join((message.id.encode(), message.headers or b"", message.message))
            found.append(KeyMessage(message, blake2b(content, digest_size=VERSION_BYTES).hexdigest()))
            bytes_left -= len(content)
        return found

    def _moved(self, topic: str, latest: tuple[int, int]) -> DeliveredMessage | None:
        """Returns the dead letter or redriven copy of a unique key's latest job, whose original message is gone."""
        jobs = self.views()
        job = jobs.follow(topic, *latest, None, None)
        if job is not None and (job.together.status == "dead" or job.together.status not in ENDED):
            return jobs.body(topic, *latest, None)
        return None

    def follow(self, request: LookupRequest) -> JobView | None:
        """Returns the job as this node has it now, without searching the topic for its message.

        That suffices for a job whose outcome is kept. Raises: wrong_shard.
        """
        return self._follow(request, None, self._passed_ms())

    def views(self) -> JobViews:
        """Returns the views of jobs, which are valid in this loop iteration only."""
        return self._engine.views().jobs(self._engine.raft.elapsed_ms(), self._passed_ms())

    def _passed_ms(self) -> int:
        return self._engine.raft.log_time_ms() - EXPIRY_MARGIN_MS

    def _may_wait(self, request: LookupRequest | KeysRequest, wait: JobWait | None) -> bool:
        is_over = self._engine.raft.unfit is not None or (wait is not None and wait.is_over)
        return request.wait_ms > 0 and not self.is_cut_short(request) and not is_over

    def is_cut_short(self, request: LookupRequest | KeysRequest) -> bool:
        """Whether the wait must end, because this node or the node that relays the request is stopping."""
        return self._waits.is_ending or (request.wait is not None and request.wait.is_cut_short)

    def _is_pending(self, request: LookupRequest, job: JobView | None) -> bool:
        return job is not None and job.together.status not in ENDED and has_consumer(self._engine.views(), request, job)

    async def _find(self, request: LookupRequest, deadline_ms: int) -> MessagePosition | None:
        if request.is_only_kept or self._engine.topic_config(request.topic) is None:
            return None
        return await self._search.find(request.topic, request.id, deadline_ms)

    def _follow(self, request: LookupRequest, position: MessagePosition | None, passed_ms: int) -> JobView | None:
        """Raises: wrong_shard if the topic has moved. The gateway then asks the topic's new home."""
        views = self._engine.views()
        if (refused := misplaced(views.state, request.topic)) is not None and refused.code != FAMILY_MOVING:
            raise FalconQError(refused.code, refused.detail)
        jobs = views.jobs(self._engine.raft.elapsed_ms(), passed_ms)
        job = jobs.follow(request.topic, request.id.log_index, request.id.number, position, request.consumer)
        if job is None or (request.is_only_kept and not job.keep_ms):
            return None
        if request.partition_key is None or job.facts.published_ms:
            return job if request.partition_key in (None, job.facts.key) else None
        body = jobs.body(request.topic, request.id.log_index, request.id.number, job.position)
        return job if body is not None and body.key == request.partition_key else None

    def _unconfirmed(self, request: LookupRequest, job: JobView | None, *, has_run_out: bool) -> JobLookup | None:
        """Returns the response if this node's state suffices, or None if a majority must first confirm that state."""
        if job is None or (has_run_out and not self.is_cut_short(request)):
            return None
        if any(each.status in ENDED and each.status != "acked" for each in (job.together, *job.consumers)):
            return None
        try:
            return self._report(request, job)
        except FalconQError as error:
            if error.code.code not in ("message_not_found", "consumer_not_found"):
                raise
        return None

    async def _confirm(
        self, request: LookupRequest, position: MessagePosition | None, deadline_ms: int
    ) -> JobLookup | None:
        """Confirms this node's state, and returns None. Raises: as `Broker.confirm_read`.

        A lookup that does not wait must work without a leader if this node has the message. If the confirmation fails
        for such a lookup, this returns the job as the applied entries show it.
        """
        has_fallback = not request.wait_ms and position is not None
        if has_fallback:
            deadline_ms = min(deadline_ms, self._engine.clock.monotonic_ms() + self._engine.limits.fresh_wait_ms)
        try:
            await self._confirm_read(deadline_ms)
        except FalconQError:
            if has_fallback:
                with suppress(FalconQError):
                    return self._report(request, self._follow(request, position, 0))
            raise
        return None

    def _report(self, request: LookupRequest, job: JobView | None) -> JobLookup:
        # The new home of a moving topic may already be delivering its messages.
        check_home(self._engine.views(), request.topic)
        self._responses.check()
        return report(self._engine, request, job)


def _has_news(request: KeysRequest, found: list[KeyMessage | None]) -> bool:
    """Whether a message is new to the caller, or may be, because some keys did not fit into the response."""
    return len(found) < len(request.keys) or any(each and each.version not in request.seen for each in found)
