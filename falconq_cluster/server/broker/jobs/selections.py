"""Acts on a selection of jobs or dead letters: retries, gives up, cancels, redrives or deletes each of them.

A request first catches up with the leader, and finds all its ids in one search. It then proposes its operations a few
at a time, and repeats those that an entry had no room for. Each id succeeds or fails alone. The request as a whole
fails only if nothing was done, and the cause lies outside its ids, as with overload or a missing role.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from itertools import chain, islice, repeat

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.job_lists import ActionResult, FailedJob, Selection
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.consumers import known_consumer
from falconq_cluster.server.broker.dead_letter_queues import dead_letter_queue_of
from falconq_cluster.server.broker.dead_letters import letter_origins, origin_of
from falconq_cluster.server.broker.delivery.results import known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import ProposalResult, accepted, error_of
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.consumers import Redriven
from falconq_cluster.server.machine.commands.deliver import JOBS_MAX, CancelJobs, GiveUpJobs, LeaseSettled, RetryJobs
from falconq_cluster.server.machine.commands.edit import (
    CancelMessage,
    ChangeMessage,
    EditOperation,
    RedriveFromQueue,
    RedriveInOrder,
    RedriveMessage,
    RedriveMessageToFailed,
    RedrivenInOrder,
)
from falconq_cluster.server.machine.commands.topics import Purge, Purged
from falconq_cluster.server.machine.operations.dead_letters.left_behind import left_behind_count
from falconq_cluster.server.machine.operations.leases.job_actions import WRONG_STATE
from falconq_cluster.server.machine.operations.topics import dead_letter_count
from falconq_cluster.server.machine.stored_settings import dead_letter_topic
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.job_states import ENDED, JobState, JobView
from falconq_cluster.server.machine.views.waiting_steps import BLOCKED

EDITS_AT_ONCE = 50
RETRY_MS = 5
STEP_JOBS = 10
"""Other work runs after this many jobs were read, because each may need the read of a large record batch."""
STEP_TOPICS = 5000
OVERLOADED = "overloaded"
_UNKNOWN_JOB = (
    "the job never existed, or has ended and is no longer known; if it is listed as dead, as after a restore of its "
    "topic, redrive its dead letter, as 'falconq job retry' does"
)
_NO_LETTER = (
    "the job is dead, and its id leads to no dead letter; if it is listed as dead, redrive its dead letter, as "
    "'falconq job retry' does"
)

_Proposals = Sequence[tuple[EditOperation | RetryJobs | RedriveInOrder, Sequence[MessageId]]]
"""Operations, each paired with the job ids from the request that it acts on."""
_Positions = Mapping[MessageId, MessagePosition]


class Selections:
    """Serves the actions of one node. Each method raises FalconQError."""

    def __init__(
        self, engine: BrokerEngine, waits: AsyncEngine, confirm_read: Callable[[int], Awaitable[None]]
    ) -> None:
        self._engine, self._waits, self._confirm_read = engine, waits, confirm_read

    async def retry(self, selection: Selection, consumer: str, status: str | None) -> ActionResult:
        """Ends the wait of retrying, delayed and blocked final jobs, and redrives dead ones to this consumer."""
        action = await self._begin(selection)
        states = await action.states(consumer, status)
        held: dict[MessageId, MessagePosition] = {}
        edits: dict[MessageId, EditOperation] = {}
        letters: dict[str, dict[MessageId, MessageId]] = {}
        for job, state in states.items():
            if state.status == "dead" and state.dead_letter is not None:
                letters.setdefault(state.dead_letter[0], {})[job] = MessageId.of(state.dead_letter[1])
            elif state.status == "dead":
                action.fail(job, "message_not_found", _NO_LETTER)
            elif state.status == "cancelled":
                action.fail(job, WRONG_STATE, "the job's status is cancelled, so it can't be retried; publish it again")
            elif state.reason is BLOCKED:
                edits[job] = _due_now(selection.topic, state)
            elif state.status not in ("retrying", "delayed") or state.position is None:
                action.fail(job, WRONG_STATE, f"the job's status is {state.status}, so it has no wait to end")
            elif state.position.offset >= 0:
                held[job] = state.position
            else:
                edits[job] = _due_now(selection.topic, state)
        for holder, ids in letters.items():
            if (refusal := self._why_unreachable(selection.topic, holder)) is None:
                edits |= await action.redrives(holder, ids, RedriveMessageToFailed)
            else:
                for job in ids:
                    action.fail(job, WRONG_STATE, refusal)
        await action.act_on_held(RetryJobs(NO_DEADLINE, selection.topic, action.topic_number, consumer, []), held)
        await action.edit(edits)
        return action.result("the job's dead letter is no longer retained")

    async def give_up(self, selection: Selection, consumer: str, status: str | None, reason: str) -> ActionResult:
        """Makes dead letters of running and retrying jobs."""
        action = await self._begin(selection)
        held: dict[MessageId, MessagePosition] = {}
        for job, state in (await action.states(consumer, status)).items():
            if state.position is None or state.status in ENDED:
                action.fail(job, WRONG_STATE, _has_ended(state, selection))
            elif not state.is_held:
                action.fail(job, WRONG_STATE, "the job has not been delivered yet; cancel it instead")
            else:
                held[job] = state.position
        spares_running = status not in (None, "running")
        operation = GiveUpJobs(NO_DEADLINE, selection.topic, action.topic_number, consumer, [], reason, spares_running)
        await action.act_on_held(operation, held)
        return action.result("the job is no longer retained")

    async def cancel(self, selection: Selection, consumer: str, status: str | None) -> ActionResult:
        """Cancels jobs for this consumer.

        A job's message is removed from the topic if it is delayed, or if a work queue would remove it anyway.
        """
        action = await self._begin(selection)
        spares_running = status not in (None, "running")
        operation = CancelJobs(NO_DEADLINE, selection.topic, action.topic_number, consumer, [], spares_running)
        for _ in range(2):  # Try twice, since a worker may get a job just before its message is removed.
            held: dict[MessageId, MessagePosition] = {}
            edits: dict[MessageId, EditOperation] = {}
            states = await action.states(consumer, status)
            topic = known_consumer(self._engine.views(), selection.topic, consumer)[0]
            # A dead letter must stay stored, so that it can be redriven.
            is_alone = len(topic.consumers) == 1 and not topic.is_dead_letters
            is_alone &= topic.config.retention.acked
            for job, state in states.items():
                if (at := state.position) is None or state.status in ENDED:
                    action.fail(job, WRONG_STATE, _has_ended(state, selection))
                elif at.offset < 0 or (is_alone and not state.is_held):
                    edits[job] = _cancellation(selection.topic, MessageId.of(state.id), at)
                else:
                    held[job] = at
            await action.act_on_held(operation, held)
            await action.edit(edits)
            if not action.forget_errors("already_delivered"):
                break
        result = action.result("the job has just been delivered; send its id again")
        self._engine.metrics.cancelled_count += result.count
        return result

    async def redrive(self, selection: Selection, *, is_to_failed: bool) -> ActionResult:
        """Moves dead letters back, from the dead-letter topic or else from the SQS dead-letter queue."""
        action = await self._begin(selection)
        kind = RedriveMessageToFailed if is_to_failed else RedriveMessage
        queue = dead_letter_queue_of(self._engine.views().state, selection.topic)
        edits: dict[MessageId, EditOperation] = {}
        holders = [each for each in (self._holder(selection.topic), None if queue is None else queue.name) if each]
        for holder in holders:
            edits |= await action.redrives(holder, {each: each for each in action.ids if each not in edits}, kind)
        for holder, letters in (await action.letters_of_jobs(edits)).items():
            edits |= await action.redrives(holder, letters, kind) if holder in holders else {}
        await action.edit({job: edits[job] for job in action.ids if job in edits})
        return action.result(f"topic {selection.topic!r} has no dead letter with this id")

    async def check_origins(self, selection: Selection, *, is_moving: bool) -> None:
        """Checks that the caller may redrive everything in the dead-letter topic, which other topics may share."""
        if (check := selection.check_origin) is None:
            return
        await self._confirm_read(selection.deadline_ms)
        if (holder := self._holder(selection.topic)) is None:
            return
        for other in await self._sharing(selection.topic, holder):
            check(holder, other)
        if is_moving and not selection.may_manage(holder):
            # A topic that no longer shares it may have left dead letters there, which would move into this topic.
            async for origin in letter_origins(
                self._engine, self._waits, selection.topic, holder, selection.deadline_ms
            ):
                check(holder, origin)

    async def delete(self, selection: Selection) -> ActionResult:
        """Deletes dead letters from the dead-letter topic, except those of other topics that share it."""
        action = await self._begin(selection)
        if (holder := self._holder(selection.topic)) is not None:
            edits = await action.deletions(holder, {each: each for each in action.ids})
            edits |= await action.deletions(holder, (await action.letters_of_jobs(edits)).get(holder, {}))
            await action.edit(edits)
        missing = f"topic {selection.topic!r} has no dead letter with this id"
        if dead_letter_queue_of(self._engine.views().state, selection.topic) is not None:
            missing += " in its dead-letter topic; delete those of an SQS dead-letter queue with DeleteMessage"
        return action.result(missing)

    async def delete_all(
        self, topic: str, deadline_ms: int, may_manage: Callable[[str], bool] = lambda _: True
    ) -> ActionResult:
        """Empties the dead-letter topic, unless other topics use it too, or it holds what the caller may not delete."""
        await self._confirm_read(deadline_ms)
        holder = self._holder(topic)
        if holder is not None and await self._sharing(topic, holder):
            text = f"other topics keep their dead letters in {holder!r} too"
            raise FalconQError(WRONG_STATE, f"{text}; delete dead letters by their ids, or purge that topic")
        await self.check_may_empty(topic, deadline_ms, may_manage)
        state = self._engine.views().state
        queue = dead_letter_queue_of(state, topic)
        if holder is None or holder != self._holder(topic):
            if queue is not None:
                text = f"the dead letters of {topic!r} are in the SQS queue {queue.name!r}; purge that queue instead"
                raise FalconQError(WRONG_STATE, text)
            return ActionResult(count=0, failed=(), index=self._engine.raft.applied_index)
        if left_count := left_behind_count(state.topics[holder], topic):
            text = f"{holder!r} also has {left_count} dead letters of a deleted topic of this name"
            advice = "delete this topic's own by their ids, as 'falconq job delete --status dead' does"
            raise FalconQError(WRONG_STATE, f"{text}; {advice}, or purge that topic")
        tombstone_count = state.topics[holder].tombstone_count
        letter_count = dead_letter_count(state, state.topics[topic])
        result = await self._waits.propose(Purge(NO_DEADLINE, holder), deadline_ms)
        # A purge counts tombstones too, but not those that the upkeep has trimmed meanwhile.
        purged_count = accepted(result, Purged).count
        count = max(purged_count - tombstone_count, min(letter_count, purged_count))
        return ActionResult(count=count, failed=(), index=result.index)

    async def check_may_empty(self, topic: str, deadline_ms: int, may_manage: Callable[[str], bool]) -> None:
        """Raises: forbidden if the topic's dead-letter topic has letters that the caller may not delete."""
        holder = self._holder(topic)
        if holder is not None and not may_manage(holder):
            async for origin in letter_origins(self._engine, self._waits, topic, holder, deadline_ms):
                if not may_manage(origin):
                    raise _left_by_another_topic(holder)

    async def _begin(self, selection: Selection) -> _Action:
        await self._confirm_read(selection.deadline_ms)
        return _Action(self._engine, self._waits, selection)

    async def _sharing(self, topic: str, holder: str) -> list[str]:
        """Returns the other topics whose dead letters go to `holder`, which is the dead-letter topic of `topic`."""
        others, names = iter(list(self._engine.views().state.topics.values())), list[str]()
        while step := list(islice(others, STEP_TOPICS)):
            names += (each.name for each in step if dead_letter_topic(each.name, each.config) == holder)
            await self._waits.rest(0)
        return [name for name in names if name not in (topic, holder)]

    def _why_unreachable(self, topic: str, holder: str) -> str | None:
        """Explains why a dead letter in `holder` can't be redriven, if the topic's dead letters now go elsewhere."""
        state = self._engine.views().state
        queue, found = dead_letter_queue_of(state, topic), state.topics.get(holder)
        if found is None or found is queue or holder == self._holder(topic):
            return None
        setting = "deadLetterTopic" if found.is_dead_letters else "RedrivePolicy"
        text = f"the job's dead letter is in {holder!r}, which the topic's {setting} no longer names"
        return f"{text}; to retry the job, name it there again"

    def _holder(self, topic: str) -> str | None:
        """Returns the name of the topic's dead-letter topic, or None if that is missing or is an ordinary topic."""
        views = self._engine.views()
        name = dead_letter_topic(topic, known_topic(views, topic).config)
        found = views.state.topics.get(name)
        return name if found is not None and found.is_dead_letters and name != topic else None


class _Action:
    """One request, with what has become of each of its ids."""

    def __init__(self, engine: BrokerEngine, waits: AsyncEngine, selection: Selection) -> None:
        self._engine, self._waits, self._selection = engine, waits, selection
        self.topic_number = known_topic(engine.views(), selection.topic).receipt_number
        self.ids = list(dict.fromkeys(selection.ids))
        self._errors: dict[MessageId, FalconQError] = {}
        self._done: set[MessageId] = set()
        self._redriven: Redriven | None = None
        self._index = engine.raft.applied_index
        now_ms = engine.clock.monotonic_ms()
        self._search_until_ms = now_ms + (selection.deadline_ms - now_ms) * 2 // 3
        """The search for the ids ends at this time, which leaves time to act on those that were found.

        So a request that is repeated after a timeout makes progress each time.
        """

    def fail(self, job: MessageId, code: str, detail: str) -> None:
        self._errors[job] = FalconQError(code, detail)

    def forget_errors(self, code: str) -> bool:
        """Lets the ids that have failed with this code be tried again, and returns whether there are any."""
        count = len(self._errors)
        self._errors = {job: error for job, error in self._errors.items() if error.code.code != code}
        return len(self._errors) < count

    def result(self, missing: str) -> ActionResult:
        """Returns the request's result. `missing` is the error text for an id that led to no operation.

        Raises: a server error, overloaded or forbidden, if an id has failed with it and no id has succeeded.
        """
        for error in () if self._done else self._errors.values():
            if error.code.status >= HTTPStatus.INTERNAL_SERVER_ERROR or error.code.code in (OVERLOADED, "forbidden"):
                raise error
        unknown = FalconQError("message_not_found", missing)
        failed = [FailedJob(str(each), self._errors.get(each, unknown)) for each in self.ids if each not in self._done]
        result = ActionResult(count=len(self._done), failed=failed, index=self._index)
        if (last := self._redriven) is None:
            return result
        return replace(result, holder=last.dead_letter_topic, destination=last.topic)

    async def locate(self, topic: str, ids: Mapping[MessageId, MessageId]) -> _Positions:
        """Finds messages in `topic`, and returns their positions.

        `ids` maps each id of the request to the id of the message to find. The result is keyed by the request's ids.
        """
        views = self._engine.views()
        if topic not in views.state.topics:
            return {}
        locator, is_complete = views.locator(topic, [(each.log_index, each.number) for each in ids.values()]), True
        for _ in locator.steps():
            await self._waits.rest(0)
            is_in_time = self._engine.clock.monotonic_ms() < self._search_until_ms
            if not is_in_time or not self._engine.views().is_same_as(views):
                is_complete = False
                break
        found = {job: at for job, each in ids.items() if (at := locator.found.get((each.log_index, each.number)))}
        for job in () if is_complete else ids.keys() - found.keys():
            self.fail(job, OVERLOADED, "the id was not found before the deadline; send it again, with fewer others")
        return found

    async def letters_of_jobs(self, found: Collection[MessageId]) -> dict[str, dict[MessageId, MessageId]]:
        """Treats the ids that are not in `found` as ids of dead jobs, and returns their dead letters by topic."""
        letters: dict[str, dict[MessageId, MessageId]] = {}
        async for job, view in self._views([each for each in self.ids if each not in found], None):
            own = [] if view is None else [each.dead_letter for each in view.consumers if each.dead_letter]
            if len(own) > 1:
                text = f"the job has died in {len(own)} consumers; give the id of one of its dead letters, such as"
                self.fail(job, WRONG_STATE, f"{text} {own[0][1]}")
            elif own:
                letters.setdefault(own[0][0], {})[job] = MessageId.of(own[0][1])
        return letters

    async def deletions(self, holder: str, letters: Mapping[MessageId, MessageId]) -> dict[MessageId, EditOperation]:
        """Returns the operations that delete these dead letters.

        `holder` is the dead-letter topic. If other topics share it, the ids of their dead letters are marked as failed.
        """
        own: dict[MessageId, EditOperation] = {}
        found = await self.locate(holder, letters)
        async for letter, name in self._origins(holder, found):
            origin = self._engine.views().state.topics.get(name)
            if (
                origin
                and origin.name != self._selection.topic
                and dead_letter_topic(origin.name, origin.config) == holder
            ):
                whose = _named(origin.name, self._selection)
                self.fail(letter, WRONG_STATE, f"the dead letter is one of {whose}; delete it there")
            elif not self._selection.may_manage(name) and not self._selection.may_manage(holder):
                self._errors[letter] = _left_by_another_topic(holder)
            else:
                own[letter] = _cancellation(holder, letters[letter], found[letter])
        return own

    async def states(self, consumer: str, status: str | None) -> dict[MessageId, JobState]:
        """Returns the states of the known jobs, which must have `status` if it is given. Raises: consumer_not_found."""
        known_consumer(self._engine.views(), self._selection.topic, consumer)
        states: dict[MessageId, JobState] = {}
        async for job, view in self._views(self.ids, consumer):
            if view is None:
                self.fail(job, "message_not_found", _UNKNOWN_JOB)
            elif status not in (None, _listed_status(view.together)):
                self.fail(job, WRONG_STATE, f"the job's status is {_listed_status(view.together)}, not {status}")
            else:
                states[job] = view.together
        return states

    async def _views(
        self, ids: Sequence[MessageId], consumer: str | None
    ) -> AsyncIterator[tuple[MessageId, JobView | None]]:
        """Looks up those of the ids that are neither done nor have failed."""
        topic, ids = (
            self._selection.topic,
            [each for each in ids if each not in self._errors and each not in self._done],
        )
        positions = await self.locate(topic, {each: each for each in ids}) if ids else {}
        for number, job in enumerate((each for each in ids if each not in self._errors), start=1):
            views = self._engine.views().jobs(self._engine.raft.elapsed_ms())
            yield job, views.follow(topic, job.log_index, job.number, positions.get(job), consumer)
            if not number % STEP_JOBS:
                await self._waits.rest(0)

    async def redrives(
        self, holder: str, letters: Mapping[MessageId, MessageId], kind: type[RedriveMessage]
    ) -> dict[MessageId, EditOperation]:
        """Returns the operations that redrive these dead letters of a dead-letter topic or SQS queue."""
        found, topic = await self.locate(holder, letters), self._selection.topic
        queue = dead_letter_queue_of(self._engine.views().state, topic)
        if queue is not None and queue.name == holder:
            kind, topic = RedriveFromQueue, holder
        check = self._selection.check_queue if kind is RedriveFromQueue else self._selection.check_topic
        try:
            if found:
                check(holder)
        except FalconQError as error:
            self._errors |= dict.fromkeys(found, detached(error))
            return {}
        if kind is not RedriveFromQueue:
            found = await self._permitted(holder, found)
        return {
            job: kind(NO_DEADLINE, topic, letters[job].log_index, letters[job].number, at.partition, at.offset)
            for job, at in found.items()
        }

    async def _permitted(self, holder: str, letters: _Positions) -> _Positions:
        """Returns the dead letters that the caller may redrive, by the topics that they came from. The others fail."""
        if (check := self._selection.check_origin) is None:
            return letters
        permitted: dict[MessageId, MessagePosition] = {}
        async for letter, origin in self._origins(holder, letters):
            try:
                check(holder, origin)
                permitted[letter] = letters[letter]
            except FalconQError as error:
                self._errors[letter] = detached(error)
        return permitted

    async def _origins(self, holder: str, letters: _Positions) -> AsyncIterator[tuple[MessageId, str]]:
        """Yields each dead letter with the topic that it came from."""
        for number, (letter, at) in enumerate(letters.items(), start=1):
            views, topic = self._engine.views(), self._selection.topic
            dead_topic = views.state.topics.get(holder)
            is_stored = dead_topic is not None and at.offset >= 0 and at.partition < len(dead_topic.partitions)
            message = views.message_at(holder, at.partition, at.offset) if is_stored else None
            yield letter, topic if message is None else origin_of(message, topic)
            if not number % STEP_JOBS:
                await self._waits.rest(0)

    async def act_on_held(self, operation: RetryJobs, held: _Positions) -> None:
        """Proposes copies of the operation with the positions of the `held` jobs, at most `JOBS_MAX` in each."""

        def proposals(jobs: Sequence[MessageId]) -> _Proposals:
            return [(replace(operation, positions=[(held[job].partition, held[job].offset) for job in jobs]), jobs)]

        await self._in_rounds(held, JOBS_MAX, proposals)

    async def edit(self, operations: Mapping[MessageId, EditOperation]) -> None:
        """Proposes the edits. Redrives keep their order, because it becomes the order of the jobs within each key."""
        groups: dict[str, dict[MessageId, RedriveMessage]] = {}
        for job, each in operations.items():
            if isinstance(each, RedriveMessage):
                groups.setdefault(each.topic, {})[job] = each
        for topic, group in groups.items():
            await self._in_rounds(group, EDITS_AT_ONCE, partial(_in_order, topic, group))
        others = [job for job, each in operations.items() if job not in groups.get(each.topic, ())]
        await self._in_rounds(others, EDITS_AT_ONCE, lambda jobs: [(operations[job], (job,)) for job in jobs])

    async def _in_rounds(
        self, jobs: Collection[MessageId], count: int, proposals: Callable[[Sequence[MessageId]], _Proposals]
    ) -> None:
        """Proposes operations for `count` jobs at a time, in order. Jobs refused as overloaded are retried first."""
        left = list(jobs)
        while left and self._engine.clock.monotonic_ms() < self._selection.deadline_ms:
            part = left[:count]
            proposed = proposals(part)
            results = await self._waits.propose_all([each for each, _ in proposed], self._selection.deadline_ms)
            for (_, its_jobs), result in zip(proposed, results, strict=True):
                self._note(its_jobs, result)
            left[:count] = again = [
                job for job in part if job not in self._done and self._errors[job].code.code == OVERLOADED
            ]
            if len(again) == len(part):
                await self._waits.rest(RETRY_MS)
        for job in left:
            self.fail(job, OVERLOADED, "the cluster had no room for this id before the deadline; send it again")

    def _note(self, jobs: Sequence[MessageId], applied: ProposalResult | FalconQError) -> None:
        result = applied if isinstance(applied, FalconQError) else applied.result
        if isinstance(result, FalconQError | Refused):
            self._errors |= dict.fromkeys(jobs, error_of(result) if isinstance(result, Refused) else result)
            return
        assert isinstance(applied, ProposalResult)
        if isinstance(result, RedrivenInOrder):
            for job, own in zip(
                jobs, chain(result.results, repeat(Refused(OVERLOADED, "it is left for later"))), strict=False
            ):
                self._note((job,), ProposalResult(own, applied.index))
            return
        self._done.update(jobs)
        self._index = max(self._index, applied.index)
        if isinstance(result, Redriven):
            self._redriven = result
        for index, code, detail in result.failed if isinstance(result, LeaseSettled) else ():
            self._done.discard(jobs[index])
            self.fail(jobs[index], code, detail)


def _left_by_another_topic(holder: str) -> FalconQError:
    text = f"the token needs the role 'manage' for the topic {holder!r} to delete what another topic has left there"
    advice = "delete only the dead letters of your own topic, by their ids"
    return FalconQError("forbidden", f"{text}; {advice}", details={"role": "manage", "topic": holder})


def _listed_status(state: JobState) -> str:
    """A blocked final job has ended for its flow, but its message is still listed among the delayed ones."""
    return "delayed" if state.reason is BLOCKED else state.status


def _named(topic: str, selection: Selection) -> str:
    return f"topic {topic!r}" if selection.sees(topic) else "another topic"


def _has_ended(state: JobState, selection: Selection) -> str:
    if state.reason is BLOCKED:
        return "the job is a blocked final job, which runs only after a retry; to end it for good, cancel its flow"
    text = f"the job has ended, and its status is {state.status}"
    if state.forwarded is None or (steps := state.forwarded.steps or state.forwarded.links.final) is None:
        return text
    advice = "name its steps there, or cancel the job together with its steps"
    return f"{text}; it has forwarded its work to {_named(steps.topic, selection)}, so {advice}"


def _due_now(topic: str, state: JobState) -> ChangeMessage:
    current = MessageId.of(state.id)
    return ChangeMessage(NO_DEADLINE, topic, current.log_index, current.number, delay_ms=0)


def _cancellation(topic: str, message: MessageId, at: MessagePosition) -> CancelMessage:
    return CancelMessage(NO_DEADLINE, topic, message.log_index, message.number, at.partition, at.offset)


def _in_order(topic: str, redrives: Mapping[MessageId, RedriveMessage], jobs: Sequence[MessageId]) -> _Proposals:
    return [(RedriveInOrder(NO_DEADLINE, topic, [redrives[job] for job in jobs]), jobs)]
