"""The entry point of every publish, whichever protocol it arrives by.

The publisher checks that the node is not overloaded, reserves the batch's deduplication keys, charges the token's
quotas, and passes the batch to the coalescer. The whole path works with callbacks, so a publish needs no task and the
simulation can run it.
"""

from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, copied, detached
from falconq_cluster.server.broker.api.publish import PublishBatch, PublishResult
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.publish.coalescer import Coalescer
from falconq_cluster.server.broker.publish.planner import Plan, Planner
from falconq_cluster.server.broker.publish.submission import Done, Submission, Wrap
from falconq_cluster.server.broker.publish.trace_context import stored_records
from falconq_cluster.server.broker.quotas.token_quotas import Account
from falconq_cluster.server.broker.room.claims import claim_of_batch
from falconq_cluster.server.broker.room.disclosure import for_writer
from falconq_cluster.server.broker.room.passes import AwaitedWrites, Passes
from falconq_cluster.server.machine.commands.append import AppendMany
from falconq_cluster.server.machine.operations.homes import is_foreign
from falconq_cluster.server.machine.room.rule import Claim


class Publisher:
    """Admits the publishes of one node."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine, self._proposer = engine, engine.proposer
        self._planner = Planner(engine.limits, engine.views)
        self._coalescer, self._awaited = Coalescer(engine, self._planner), AwaitedWrites(engine)

    def check_room(self, size: int, account: Account | None = None) -> None:
        """Refuses a request of `size` bytes before it is parsed, if possible. Raises: overloaded, quota_exceeded."""
        self._proposer.check_wait()
        self._proposer.check_room(1, size)
        if account is not None and account.usage is not None:
            account.usage.check_rates()

    def publish(
        self,
        batch: PublishBatch,
        *,
        account: Account | None = None,
        deadline_ms: int,
        done: Done,
        wrap: Wrap | None = None,
        reads_nothing: bool = False,
    ) -> Submission:
        """Starts to publish the batch. `done` is called once, never within this call.

        With `reads_nothing`, the caller promises that `done` does not read the state after a success. A single message
        then gets its result as soon as it is committed, before the store has it.

        Raises: overloaded, quota_exceeded. Nothing is stored or charged then, and `done` is not called.
        """
        self._proposer.check_wait()
        if account is not None and account.usage is not None:
            done = partial(_disclose, account, done)
        if batch.uses_reserve:
            batch.claim, passes = self._claim_of(batch, account)
            done = partial(self._note_result, batch, passes, done)
        pending = Submission(self._engine, self._planner, batch, deadline_ms, done, wrap)
        pending.may_precede_write = reads_nothing and len(batch.records) == 1 and not batch.uses_reserve
        if account is None or (account.usage is None and account.token_quota is None):
            self._coalescer.add(pending)  # Fast path: without a token there is nothing to charge.
            return pending
        keys = None if account.token_quota is None else account.token_quota.keys
        if keys is not None and (names := set(batch.dedupe_keys())):
            pending.release = keys.try_reserve(batch.topic, names, batch.claim)
            if pending.release is None:
                keys.reserve_new(batch.topic, names, batch.claim, partial(self._reserved, pending, account))
                return pending
        try:
            self._admit(pending, account)
        except FalconQError as error:
            pending.cancel()
            if batch.uses_reserve:
                self._note_wait(batch, [error])
            raise
        return pending

    def plan_final(self, batch: PublishBatch) -> AppendMany:
        """Plans the final job of a forward, which travels in the operation of its steps. Raises: FalconQError.

        Nothing is charged here, because a worker repeats a refused forward, and would so use up its token's quotas.
        """
        topic = self._engine.topic_row(batch.topic)
        plan = Plan(self._planner, batch, stored_records(batch), range(len(batch.records)), topic)
        if plan.errors:
            raise copied(plan.errors[0])
        self._engine.limiters.check(batch.topic)
        [(append, _)] = plan.operations()
        assert isinstance(append, AppendMany)
        return replace(append, routed_by=0)  # With `routed_by=0`, the append stays valid if the topic gains partitions.

    def _claim_of(self, batch: PublishBatch, account: Account | None) -> tuple[Claim, Passes | None]:
        engine, (source, consumer) = self._engine, batch.source or ("", "")
        held_up = engine.room_waits.held_up_by(source)
        is_awaited, passes = self._awaited.judge(batch, held_up, None if account is None else account.usage)
        percent, is_circular = engine.limits.reserve_percent, engine.room_waits.closes_circle(source, batch.topic)
        return Claim(percent, source, is_circular, is_awaited=is_awaited, consumer=consumer), passes

    def _note_result(
        self, batch: PublishBatch, passes: Passes | None, done: Done, result: PublishResult | FalconQError
    ) -> None:
        """Hands the result of a publish that may use the reserve, such as a forward, to `done`.

        A refusal for lack of room is first recorded in `room_waits`, because the sender will wait and try again.
        """
        if errors := [result] if isinstance(result, FalconQError) else list(result.errors.values()):
            self._note_wait(batch, errors)
        elif passes is not None:
            passes.use(len(batch.leases))
        done(result)

    def _note_wait(self, batch: PublishBatch, errors: Sequence[FalconQError]) -> None:
        views, waits, source = self._engine.views(), self._engine.room_waits, batch.source
        if source is not None and is_foreign(views.state, source[0]):
            waits.note_foreign(batch.topic, errors, source)
        else:
            waits.note(batch.topic, errors[0], source if source and views.consumer_exists(*source) else None)

    def _reserved(
        self, pending: Submission, account: Account | None, release: Callable[[], None] | FalconQError
    ) -> None:
        if isinstance(release, FalconQError):
            pending.finish(release)
        elif pending.done is None:
            release()
        else:
            pending.release = release
            try:
                self._admit(pending, account)
            except FalconQError as error:
                pending.finish(detached(error))

    def _admit(self, pending: Submission, account: Account | None) -> None:
        self._charge(pending.batch, account)
        self._coalescer.add(pending)

    def _charge(self, batch: PublishBatch, account: Account | None) -> None:
        if account is not None and (usage := account.usage) is not None:
            usage.check_rates()
            if batch.is_divisible:
                usage.refuse_excess(batch)
            if not usage.has_room(size := batch.payload_bytes):
                views = self._engine.views()
                usage.check_claim(batch, claim_of_batch(views, batch), views.sizes)
            usage.take(len(batch.records) - len(batch.errors), size)


def _disclose(account: Account, done: Done, result: PublishResult | FalconQError) -> None:
    """Hands the result to `done`, without what its refusals say of topics that the token may not see."""
    if isinstance(result, FalconQError):
        result = for_writer(result, account.sees)
    elif result.errors:
        shown = {error: for_writer(error, account.sees) for error in set(result.errors.values())}
        result = replace(result, errors={index: shown[error] for index, error in result.errors.items()})
    done(result)
