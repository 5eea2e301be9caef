"""The entry point of every publish, whichever protocol it arrives by.

The publisher checks that the node is not overloaded, reserves the batch's deduplication keys, charges the token's
quotas, and passes the batch to the coalescer. The whole path works with callbacks, so a publish needs no task and the
simulation can run it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from falconq_cluster.broker.api.publish import PublishBatch
from falconq_cluster.broker.engine import BrokerEngine
from falconq_cluster.broker.publish.coalescer import Coalescer, PendingPublish
from falconq_cluster.broker.publish.submission import Done, Wrap
from falconq_cluster.broker.quotas.token_quotas import Account
from falconq_cluster.errors import FalconQError, detached


class Publisher:
    """Admits the publishes of one node."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._outbox = engine.outbox
        self._coalescer = Coalescer(engine)

    def check_room(self, size: int, account: Account | None = None) -> None:
        """Refuses a request of `size` bytes before it is parsed, if possible. Raises: overloaded, quota_exceeded."""
        self._outbox.check_wait()
        self._outbox.check_room(1, size)
        if account is not None and account.usage is not None:
            account.usage.check(0)

    def publish(
        self,
        batch: PublishBatch,
        *,
        account: Account | None = None,
        deadline_ms: int,
        done: Done,
        wrap: Wrap | None = None,
    ) -> PendingPublish:
        """Starts to publish the batch. `done` is called once, never within this call.

        Raises: overloaded, quota_exceeded. Nothing is stored or charged then, and `done` is not called.
        """
        self._outbox.check_wait()
        pending = PendingPublish(batch, deadline_ms, done, wrap)
        if account is None or (account.usage is None and account.token_quota is None):
            self._coalescer.add(pending)  # Fast path: without a token there is nothing to charge.
            return pending
        keys = None if account.token_quota is None else account.token_quota.keys
        if keys is not None and (names := set(batch.dedupe_keys())):
            pending.release = keys.try_reserve(batch.topic, names)
            if pending.release is None:
                keys.reserve_new(batch.topic, names, partial(self._reserved, pending, account))
                return pending
        try:
            self._admit(pending, account)
        except FalconQError:
            pending.cancel()
            raise
        return pending

    def _reserved(
        self, pending: PendingPublish, account: Account | None, release: Callable[[], None] | FalconQError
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

    def _admit(self, pending: PendingPublish, account: Account | None) -> None:
        if account is not None and account.usage is not None:
            size = pending.batch.payload_bytes
            account.usage.check(size)
            account.usage.take(len(pending.batch.records), size)
        self._coalescer.add(pending)
