"""A lone publish saves a loop iteration. The publishes of many clients wait for it, so that more share a command."""

from unittest.mock import patch

from tests.publishing import batch_of
from tests.unit.server.broker.test_early_results import Publishing


async def test_a_publish_hurries_its_command_only_if_the_one_before_it_was_alone():
    rig = Publishing()
    engine = rig.member.engine

    def is_hurried(count):
        results = []
        with patch.object(engine, "expect_operations", wraps=engine.expect_operations) as hurry:
            for _ in range(count):
                batch = batch_of([rig.request(message="1")])
                rig.services["n1"].begin_publish(batch, deadline_ms=rig.deadline_ms, done=results.append)
            rig.cluster.settle()
        assert len(results) == count
        return hurry.called

    assert [is_hurried(count) for count in (1, 1, 3, 3, 1, 1)] == [True, True, True, False, False, True]
