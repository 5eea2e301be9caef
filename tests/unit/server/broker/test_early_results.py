"""A single publish may get its result before the store has it, but only once it is committed, and without a read."""

from collections.abc import Callable
from typing import Any

import pytest

from falconq_cluster.server.broker.api.publish import Published
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.machine import read_meta
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.publishing import batch_of
from tests.unit.server.broker.service_rig import Rig

pytestmark = pytest.mark.rule("P2")


class Publishing(Rig):
    def __init__(self, node: str = "n1") -> None:
        super().__init__("n1", "n2")
        self.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings()))
        self.cluster.settle()
        self.node, self.member = node, self.cluster[node]

    def publish(self, observe: Callable[[], Any], *, reads_nothing: bool = True, **fields: Any) -> tuple[Any, Any]:
        """Returns the result, and what `observe` has returned at that moment."""
        seen = []
        self.services[self.node].begin_publish(
            batch_of([self.request(**{"message": "1"} | fields)]),
            deadline_ms=self.deadline_ms,
            done=lambda result: seen.append((result.single(), observe())),
            reads_nothing=reads_nothing,
        )
        self.cluster.settle()
        [once] = seen
        return once

    def stored_index(self) -> int:
        return read_meta(self.member.store).applied_index


@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_the_result_comes_after_the_commit_and_before_the_write(node: str) -> None:
    rig = Publishing(node)
    published, indexes = rig.publish(lambda: (rig.member.commit_index, rig.stored_index()))
    assert indexes == (published.index, published.index - 1)
    assert rig.stored_index() == published.index


async def test_a_caller_that_may_read_gets_its_result_after_the_write() -> None:
    rig = Publishing()
    published, stored_index = rig.publish(rig.stored_index, reads_nothing=False)
    assert stored_index == published.index


async def test_a_refusal_comes_after_the_write_so_that_it_can_be_explained() -> None:
    rig = Publishing()
    rig.publish(tuple, idempotency_key="k")
    refusal, _ = rig.publish(rig.member.engine.views, idempotency_key="k", message="2")
    assert refusal.code.code == "key_reused"


async def test_a_read_before_the_write_fails() -> None:
    rig = Publishing()

    def read() -> None:
        with pytest.raises(AssertionError, match="precedes the store's write"):
            rig.member.engine.views()
        with pytest.raises(AssertionError, match="the store lacks an entry"):
            _ = rig.member.engine.machine.reader

    published, _ = rig.publish(read)
    assert isinstance(published, Published)
