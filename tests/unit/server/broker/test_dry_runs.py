"""What a dry run counts in states that are hard to bring about on a real node."""

import asyncio
from types import SimpleNamespace

from falconq_cluster.server.broker.dry_runs import removal_by, try_settings
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, Purge, SetTopic
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, TopicSettings
from tests.unit.server.machine.helpers import Node, append
from tests.unit.server.machine.scans import is_due, trim_now


async def test_an_age_limit_is_tried_on_a_priority_whose_last_batch_was_erased():
    node = Node()
    node.command(append("purged", level=1))
    node.command(Purge(0, "t"))
    while is_due(node.machine, "t", node.now_ms):
        node.command(trim_now(node.machine, ["t"], node.now_ms))
    node.command(append("old"))
    node.now_ms += 2000
    node.command(append("new"))

    given = TopicSettings(retention=Retention(ms=1000), overflow=DROP_OLDEST)
    changed = try_settings(node.machine.state, SetTopic(0, "t", ANY_VERSION, is_change=True, given=given))
    raft = SimpleNamespace(log_time_ms=lambda: node.now_ms)
    engine = SimpleNamespace(raft=raft, views=lambda: node.views, machine=node.machine)
    removal = await removal_by(engine, SimpleNamespace(rest=asyncio.sleep), changed)
    assert (removal.messages, removal.unfinished) == (1, 1)
